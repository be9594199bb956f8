"""What versions measured on their nodes' own data, by the nodes' labels: a mean may hide that a
model is bad in one region, or for one type of vehicle.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.origin import RecordedHeadline
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job, Node, VersionGroups
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_core.evaluation.sample import place_of
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.rules.comparison import Comparison, holds, split_ending
from hetertrain_core.releases.release import WatchRule

VALUES_MAX = 50
"""A label with more values than that tells nodes apart, and no groups."""
Groups = dict[str, dict[str, Any]]


def read_groups(database: Database, history: JobHistory, job: str, version: int) -> Groups:
    """Summarise a version's results by the nodes' present labels, as region=north. A group whose
    nodes take part and have not answered is there too, without metrics.
    """
    results = {result.node: result for result in history.results(version)}
    record = history.evaluations([version], "nodes").get(version)
    left_out = set(() if record is None else record.left_out)
    with database.read() as transaction:
        if not results:
            mine = (VersionGroups.job == job) & (VersionGroups.version == version)
            older = transaction.scalars(select(VersionGroups.groups).where(mine)).first()
            return {} if older is None or history.evaluations([version]) else older
        nodes = transaction.execute(select(Node.name, Node.labels, Node.state)).all()
    roster, is_own = history.roster(), bool(summarise(results.values()).differing)
    by_label: defaultdict[str, dict[str, list[Result]]] = defaultdict(dict)
    for name, labels, state in nodes:
        if name in left_out:
            continue
        result = results.get(name)
        if result is not None and result.differing and not is_own:
            result = replace(result, metrics={})  # As in the fleet's figure.
        if result is not None or (name in roster and state == "active"):
            for key, value in labels.items():
                by_label[key].setdefault(value, []).extend([result] if result else [])
    return {
        f"{key}={value}": _group(found)
        for key, values in sorted(by_label.items())
        if len(values) <= VALUES_MAX
        for value, found in sorted(values.items())
    }


def group_places(transaction: Transaction, job: Job) -> tuple[tuple[int, ...], ...]:
    """Return the places of each group's vehicles, so that no sample of a job misses a group."""
    query = select(Node.name, Node.labels).where(Node.state == "active", Node.role != GATEWAY_ROLE)
    by_label: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
    for name, labels in transaction.execute(query):
        if not job.missing(labels):
            for key, value in labels.items():
                by_label[key].setdefault(value, []).append(place_of(name))
    kept = (values for values in by_label.values() if len(values) <= VALUES_MAX)
    return tuple(sorted({tuple(sorted(each)) for values in kept for each in values.values()}))


def _group(results: list[Result]) -> dict[str, Any]:
    summary = summarise(results)
    return {
        "nodes": summary.answered,
        "metrics": summary.metrics,
        "basis": {name: summary.basis(name) for name in summary.figures},
        "problems": summary.problems,
    }


def parse_worst(rule: str) -> tuple[Comparison, str]:
    """Read ``METRIC >= NUMBER by LABEL``; return the comparison and the label's key. In place of
    the number, the rule may have ``current`` or ``FACTOR * current``.

    Raises:
        ValueError: it is not of this form.
    """
    compared, key = split_ending(rule, "by")
    with suppress(ValueError):
        if len(key.split()) == 1:
            found = Comparison.parse(compared)
            return (found if _relative(rule) else found.checked(numbers_only=True)), key
    raise ValueError(
        "write METRIC >= NUMBER by LABEL, as 'r2 >= 0.8 by region' or 'mae <= 1.02 * current by "
        "region'"
    )


def _relative(rule: str) -> WatchRule | None:
    """Return a rule's comparison if it is with ``current``; raises ``ValueError`` if malformed."""
    compared = split_ending(rule, "by")[0]
    return WatchRule.parse(f"{compared} for 0s") if re.search(r"current\s*$", compared) else None


def valid_worst(rule: str) -> str:
    """Return a rule that ``parse_worst`` can read, as it is; for validated fields."""
    parse_worst(rule)
    return rule


def worse_groups(
    groups: Groups, current: Groups, headline: RecordedHeadline | None
) -> Iterator[tuple[str, float, float]]:
    """Yield each label whose headline metric is worse than in ``current``, with both values. A
    difference that four significant digits do not show is none.
    """
    if headline is None:
        return
    name, sign = headline.name, -1 if headline.direction == "max" else 1
    for label, group in groups.items():
        new, old = group["metrics"].get(name), _value(current, label, name)
        if None not in (new, old) and sign * (new - old) > 0 and f"{new:.4g}" != f"{old:.4g}":
            yield label, new, old


def _value(groups: Groups, label: str, metric: str) -> Any:
    return groups[label]["metrics"].get(metric) if label in groups else None


def check_worst(groups: Groups, rule: str, current: Groups | None = None) -> None:
    """Insist that the worst group is good enough, as ``r2 >= 0.8 by region``.

    Args:
        groups: those of the version.
        rule: see ``parse_worst``.
        current: those of the released model; None if there is none.

    Raises:
        ProblemError: 409, naming the group; or a group has no value of the metric.
    """
    compared, key = parse_worst(rule)
    metric = compared.name
    found = {label: each for label, each in groups.items() if label.startswith(f"{key}=")}
    values = [
        (n, each["metrics"][metric]) for n, each in found.items() if metric in each["metrics"]
    ]
    if not values:
        text = f"nodes have not measured {metric} by {key} for this version: choose another one"
        raise conflict("groups_unknown", text)
    if relative := _relative(rule):
        _check_relative(dict(values), current or {}, relative, rule)
    elif failing := [each for each in values if not compared.holds(each[1])]:
        worst = min if compared.sign.startswith(">") else max
        label, value = worst(failing, key=lambda each: each[1])
        raise conflict("group_too_bad", f"{metric} is {value:.4g} where {label}: {rule}")
    if lacking := sorted(found.keys() - dict(values).keys()):
        text = (
            f"no node has a value of {metric} where {', '.join(lacking)}, so {rule} cannot be "
            "checked"
        )
        raise conflict("groups_unknown", text)


def _check_relative(values: dict[str, float], current: Groups, rule: WatchRule, text: str) -> None:
    olds = {label: _value(current, label, rule.metric) for label in values}
    limits = {label: rule.limit_for(old) for label, old in olds.items() if old is not None}
    if failing := [n for n, limit in limits.items() if not holds(values[n], rule.sign, (limit,))]:
        label = max(failing, key=lambda n: abs(values[n] - limits[n]) / (abs(limits[n]) or 1.0))
        both = f"{values[label]:.4g} where {label}, and {olds[label]:.4g} with the released model"
        raise conflict("group_too_bad", f"{rule.metric} is {both}: {text}")
    if lacking := sorted(values.keys() - limits.keys()):
        where = f"{rule.metric} where {', '.join(lacking)}"
        raise conflict("groups_unknown", f"no released model has a value of {where} for current")
    # Without positives, an F1 is 0 for any number of false alarms.
    zero = [label for label, value in values.items() if value == olds[label] == 0]
    zero = [
        n for n in zero if current[n].get("basis", {}).get(rule.metric, "").startswith("pooled")
    ]
    if zero and rule.sign.startswith(">"):
        where = f"{rule.metric} is 0 where {', '.join(zero)}"
        raise conflict("groups_unknown", f"{where} with both models, so they cannot be compared")
