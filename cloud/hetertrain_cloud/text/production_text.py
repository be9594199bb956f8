"""A release's production error in words, for alerts, the command line and the console."""

import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING

from hetertrain_cloud.text.figure_text import number
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.text import first_of, many
from hetertrain_core.protocol.rules.comparison import holds

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.production_error import FieldStatus


NO_WINDOWS = (
    "no vehicle has sent a recent measurement: a vehicle starts measuring once the release has "
    "passed on it, if it has true values and shares its results"
)
ONLY_MEANS = "there is no recent figure, but only each vehicle's mean since its activation"
IF_RETRAINING_FAILS = (
    "If training does not help, old recordings may contradict the new ones: let the task leave "
    "them out. After that or any other change of code, release once without --if-better."
)
_MEANINGS = {
    "holds": "the rule is met",
    "uncertain": "that breaks the rule, but is within the noise",
    "decayed": "the release has degraded",
    "unknown": "too few vehicles report to judge it",
    "unwatched": "no rule sets a limit for it",
}


def value_text(value: float | None) -> str:
    """Write a recent value, where None means that it is not finite."""
    return "not finite" if value is None else number(value)


def state(code: str) -> str:
    """Write the state of a release's production error for a table's cell."""
    return {"holds": "rule met", "unwatched": "no rule"}.get(code) or label(code)


def brief(field: FieldStatus) -> str:
    """Write the fleet's recent value for a table's cell; empty if there is none."""
    return f"{field.metric} {value_text(field.value)}".strip() if field.vehicles else ""


def figure(field: FieldStatus) -> str:
    """Say what the fleet's recent error is, and what the rule allows."""
    num = field.vehicles
    what = "median " * (num > 1) + (field.metric or "error")
    text = f"{what} is {value_text(field.value)} ({many(num, 'vehicle')})"
    if field.limit is None:
        return text
    is_within = field.value is not None and holds(field.value, field.sign, (field.limit,))
    if is_within and _is_mostly_broken(field):  # The two medians are of different vehicles.
        return f"{text}, and {field.breaking:,} of them break their own limits"
    return f"{text}, and the rule requires {field.sign} {number(field.limit)}"


def _is_mostly_broken(field: FieldStatus) -> bool:
    return 2 * field.breaking > field.vehicles


def summary(field: FieldStatus) -> str:
    """Describe a release's state in production in one sentence; empty if the release has ended."""
    if field.state == "ended":
        return ""
    if not field.vehicles:
        if field.state == "decayed":
            return "it had degraded when vehicles last reported"
        return ONLY_MEANS if field.shortfall else NO_WINDOWS
    silent = f" ({field.silent:,} more not reporting)" if field.silent else ""
    meaning = _MEANINGS[field.state]
    if field.state == "holds" and field.breaking:  # The median may be just beyond the limit.
        meaning += f" on {field.vehicles - field.breaking:,} of them"
    if field.state == "decayed" and not _is_mostly_broken(field):
        meaning = "it had degraded, and too few vehicles report to judge it again"
    if field.shortfall and field.state in ("holds", "unwatched"):
        but = f"{meaning}, but " * (field.state == "holds")
        meaning = f"{but}some vehicles are far worse than the held-out result"
    return f"{figure(field)}: {meaning}{silent}"


def outliers(field: FieldStatus, num_named: int = 3) -> str:
    """Name the first outliers with their values; empty if there are none."""
    return _first(field.outliers, field.num_outliers, num_named)


def _first(values: Mapping[str, float | None], total: int, num_named: int = 3) -> str:
    named = list(values.items())[:num_named]
    text = ", ".join(f"{node} ({value_text(value)})" for node, value in named)
    more = total - len(named)
    return f"{text} and {more:,} more" if named and more > 0 else text


def shortfall(field: FieldStatus) -> str:
    """Say where a release is far worse than on its held-out data; empty if it is not."""
    if not (found := field.shortfall):
        return ""
    how = "not finite"
    if found.held_out is not None:
        how = f"far worse than the held-out {number(found.held_out)}"
    where = f"{found.vehicles:,} of {many(found.reporting, 'reporting vehicle')}"
    named = _first(found.worst, found.vehicles)
    return f"{found.metric or 'the error'} is {how} on {where}" + f": {named}" * bool(named)


def ungrouped(field: FieldStatus) -> str:
    """Name the labels that have no groups; empty: there are none."""
    names = first_of(field.ungrouped, 10)
    return names and f"These labels have too many values to be listed: {names}."


def successor_command(
    job: str, labels: Mapping[str, str], eligible: Mapping[str, str], *, is_comparable: bool = True
) -> str:
    """Write the command that replaces a release by a better one, for the same vehicles.

    The release has the ``labels``, and its job the ``eligible`` ones. Its successor inherits the
    rule and the stages.
    ``is_comparable`` is false if the job's code has changed, because ``--if-better`` then fails.
    """
    words = ["hetertrain", "release", "create", job, *["--if-better", "3%"] * is_comparable]
    is_wider = not eligible.keys() <= labels.keys()
    words += ["--to", "all"] * is_wider
    for key, value in labels.items():
        words += ["--to", f"label:{key}={value}"] * (is_wider or eligible.get(key) != value)
    return shlex.join(words)
