"""How the console says things: sizes, rates and durations with their units, and sentences."""

import re
from collections.abc import Mapping, Sequence

import humanize

from hetertrain_cloud.text.labels import label as label
from hetertrain_core.base.text import duration as duration
from hetertrain_core.base.text import many as many
from hetertrain_core.base.text import size as size
from hetertrain_core.learning.tiers import TIERS

_OPENING = re.compile(
    r"(?:it|there|this|that|you"
    r"|(?:the|an?|no|not|none|nothing|nobody|its|your|these|another|all|each|every|most|only|too"
    r"|after|at|for|in|now|log|use|write|give|waiting|continues|rolled|failed:"
    r"|version|nodes|vehicles|median)"
    r"(?! (?:is|was|has) )) "
)
"""Our own first words. Before a verb, as in "a is running", such a word is somebody's name."""


def rate(bits_per_second: float | None) -> str:
    """Write a link's rate."""
    return humanize.metric(bits_per_second, "bit/s") if bits_per_second else "not measured yet"


def percent(share: float) -> str:
    """Write a share of vehicles. Rounding hides neither the first of them nor the last."""
    return "<1 %" if 0 < share < 0.01 else ">99 %" if 0.99 < share < 1 else f"{100 * share:.0f} %"


def tier(name: str) -> str:
    """Write a bandwidth class with the rate of its links."""
    known = TIERS.get(name)
    return name if known is None else f"{name}: {rate(known.rate_bits_per_second)}"


def actor(name: str) -> str:
    """Write who made a change. The audit trail stores an enrolment token as ``claim ID``."""
    return re.sub(r"^claim ", f"{label('claim')} ", name)


def malformed(errors: Sequence[tuple[str, str]]) -> str:
    """Say what is wrong where in a request; empty: nothing is."""
    return "; ".join(f"{_field(at)}: {said}" for at, said in errors)


def _field(at: str) -> str:
    """Name the field at a place in a request. Users choose the keys of labels and parameters."""
    chosen = re.search(r"(?:labels|parameters)\.(.+)", at)
    return chosen[1] if chosen else label(at.rpartition(".")[2]).capitalize()


def sentence(text: str, *, is_ours: bool = False) -> str:
    """Write a text as a sentence of its own.

    Many texts begin with the name of a job, a node or a metric, which must keep its spelling. So
    the first word gets a capital only if it is a common one, or if the caller knows it ``is_ours``.
    """
    if is_ours or _OPENING.match(text):
        text = text[:1].upper() + text[1:]
    return text + ("" if text.endswith((".", "!", "?")) else ".")


def label_texts(labels: Mapping[str, object]) -> list[str]:
    """Write labels for people, and for a field that has one a line."""
    return [f"{key}={value}" for key, value in labels.items()]


def read_labels(text: str) -> dict[str, str]:
    """Read labels, one a line.

    Raises:
        ValueError: a line is not KEY=VALUE.
    """
    labels = {}
    for line in filter(None, (line.strip() for line in text.splitlines())):
        key, sign, value = line.partition("=")
        if not sign or not key.strip():
            raise ValueError(f"write KEY=VALUE, not {line!r}")
        labels[key.strip()] = value.strip()
    return labels
