"""The rule and the stages of a release whose creator has left them out.

A release inherits what a person chose for its *predecessor*, the release in use for its name and
audience. Everything else follows afresh from what applications report, because scores and fleets
change. ``choose`` is pure, and ``situation_of`` reads what it needs.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from statistics import median
from typing import NamedTuple

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.origin import RecordedHeadline
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.releases.create.lineage import line_of
from hetertrain_cloud.control.releases.released_versions import in_use
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet
from hetertrain_cloud.decisions.default_rule import REPORTS, REPORTS_MIN, default_rule
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_core.base.text import first_of
from hetertrain_core.evaluation.names import Direction, direction_of, has_no_mean, words
from hetertrain_core.releases.canary.detections import COSTS, COUNTS, Detections
from hetertrain_core.releases.canary.production_error import FRESH_SECONDS
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import DISAGREEMENT, WATCH_CHARACTERS_MAX, WatchRule
from hetertrain_core.releases.standing import Standing

FIRST_SHARES, LATER_SHARES = (0.01, 0.02, 0.05, 0.1, 0.25, 0.5), (0.25, 1.0)
STAGE_VEHICLES_MIN = 12
"""A first stage has this many vehicles that can judge, so two broken sensors cannot fail it."""
STAGE_SECONDS = 3 * 86_400.0
"""A rule asks for no more reports than the median vehicle has made in this time."""
UNBOUNDED_ERROR_SHARE = 0.1
"""A score without an upper end, such as a PSNR, is taken to lose this share at twice the error."""
_UNBOUNDED = frozenset({"psnr", "snr", "sdr", "reward", "return", "likelihood"})
_NAMED_MAX = 3


class Choices(NamedTuple):
    """What a person has chosen for a release. None leaves a term to the defaults."""

    watch: str | None = None
    reports: int | None = None
    share: float | None = None
    vehicles: int | None = None


class Reported(NamedTuple):
    """What one vehicle's application reports: the means of ``num`` reports in ``seconds``."""

    metrics: Mapping[str, float]
    num: int
    seconds: float
    is_sound: bool = True
    """False if its only means are those of a release that was rolled back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What is known of a new release's audience."""

    inherited: Choices
    reported: Sequence[Reported]
    num_disclosing: int
    """The vehicles that have said what became of an earlier release."""
    is_hidden: bool = False
    """Only vehicles that disclose no result have had the predecessor."""
    headline: RecordedHeadline | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Safeguards:
    """A release's rule and stages, and whether nobody has chosen them."""

    watch: str
    reports: int
    shares: list[float]
    vehicles: int
    has_default_rule: bool
    has_default_stages: bool


def choose(given: Choices, situation: Situation) -> Safeguards:
    """Complete a person's choices.

    Raises:
        ProblemError: 409, no reported metric has a known direction.
    """
    inherited = Choices() if given.watch == "" else situation.inherited
    watch, reports, num_judging = given.watch, REPORTS, situation.num_disclosing
    if watch is None and inherited.watch and _still_applies(inherited.watch, situation):
        watch, reports = inherited.watch, inherited.reports or REPORTS
    is_derived = watch is None
    if watch is None:
        watch, reports, num_judging = _derive(situation)
    share = given.share or inherited.share
    # Without a rule, a stage would only delay the release.
    shares = shares_from(share or (first_share(num_judging) if watch else 1.0))
    return Safeguards(
        watch=watch,
        reports=given.reports or reports,
        shares=shares,
        vehicles=given.vehicles or inherited.vehicles or 1,
        has_default_rule=is_derived and bool(watch),
        has_default_stages=share is None and len(shares) > 1,
    )


def first_share(num_judging: int) -> float:
    """Return the first stage's share for so many vehicles; a small fleet has a single stage."""
    return next((each for each in FIRST_SHARES if each * num_judging >= STAGE_VEHICLES_MIN), 1.0)


def shares_from(first: float) -> list[float]:
    """Return the shares of all stages."""
    return [first, *(share for share in LATER_SHARES if share > first)]


def _still_applies(watch: str, situation: Situation) -> bool:
    """Tell whether applications report a rule's metric, or may do so unseen.

    A limit on the disagreement suits the change of one release only, so it never carries over.
    """
    metric = WatchRule.parse(watch).metric
    if situation.is_hidden:
        return metric != DISAGREEMENT
    return metric in _common_metrics(situation.reported)


def _common_metrics(reported: Sequence[Reported]) -> list[str]:
    """Return the metrics in their reported order, without those of a minority of the vehicles."""
    counts = Counter(name for each in reported for name in _values(each))
    most = max(counts.values(), default=0)
    return [name for name, num in counts.items() if 2 * num >= most]


def _values(reported: Reported) -> dict[str, float]:
    """Return a vehicle's means. A detector's scores follow from its counts."""
    counted = {name: Detections.of(name, reported.metrics) for name in COSTS}
    return {**reported.metrics} | {name: each.score for name, each in counted.items() if each}


def _derive(situation: Situation) -> tuple[str, int, int]:
    """Return the default rule or none, its reports, and how many vehicles report its metric."""
    names = [name for name in _common_metrics(situation.reported) if name != DISAGREEMENT]
    if not names:
        return "", REPORTS, 0
    metric, direction = _metric(names, situation.headline)
    own = [each for each in situation.reported if metric in _values(each)]
    sound = [each for each in own if each.is_sound]
    watch = default_rule(metric, direction, _error_share(metric, sound or own))
    usual = median(each.num * STAGE_SECONDS / max(each.seconds, STAGE_SECONDS) for each in own)
    return watch, min(max(int(usual), REPORTS_MIN), REPORTS), len(own)


def _metric(names: Sequence[str], headline: RecordedHeadline | None) -> tuple[str, Direction]:
    """Choose the headline metric, or else the first one, among those that a rule judges well."""
    directions = {name: direction_of(name) for name in names if _fits_a_rule(name)}
    if headline and headline.name in directions and headline.direction in ("min", "max"):
        directions[headline.name] = "min" if headline.direction == "min" else "max"
    has_counts = set(COUNTS) <= set(names)
    known = [(name, each) for name, each in directions.items() if each and name not in COUNTS]
    if not known:
        example = default_rule(next(iter(directions), "METRIC"), "min")
        raise conflict(
            "watch_needed",
            f"applications report {first_of(names, _NAMED_MAX)}, and it is unknown whether less or "
            f"more is better. Give a rule, such as --watch '{example}', which later releases "
            "inherit, or --watch none",
        )

    def rank(name: str) -> tuple[bool, bool, bool]:
        misleads = has_no_mean(name) or (name in COSTS and not has_counts)
        is_one_sided = name in COSTS and not all(COSTS[name])
        return misleads, headline is None or name != headline.name, is_one_sided

    return min(known, key=lambda each: rank(each[0]))


def _fits_a_rule(name: str) -> bool:
    longest = default_rule(name, "max", 0.0)
    with suppress(ValueError):
        return len(longest) <= WATCH_CHARACTERS_MAX and WatchRule.parse(longest).metric == name
    return False


def _error_share(metric: str, reported: Sequence[Reported]) -> float:
    """Return the distance of a score from the best value, as a share of the score."""
    score = median(_values(each)[metric] for each in reported)
    counts = [(Detections.of(metric, each.metrics), each.num) for each in reported]
    if counted := [(each, num) for each, num in counts if each]:
        pooled = Detections()
        for each, num in counted:
            pooled = pooled.plus(each, num)
        score = (pooled.hits + 1) / (pooled.size + 2)  # Laplace's rule, because events are rare.
    if score > 100 or words(metric) & _UNBOUNDED:
        return UNBOUNDED_ERROR_SHARE
    score = score / 100 if score > 1 else score
    # A few reports without a mistake do not show that the model makes none.
    error = max(1 - score, 1 / max(1, sum(each.num for each in reported)))
    return error / score if score > error else 1.0


def situation_of(transaction: Transaction, new: Release, fleet: Fleet, now: datetime) -> Situation:
    """Read the earlier releases under a new release's name, and its vehicles' records of them."""
    line = [each for each in line_of(transaction, new.model) if each.name != new.name]
    offered = {each.name: each for each in line if each.state in OFFERED}
    audience = {node for node, labels in fleet.items() if new.labels.items() <= labels.items()}
    # A rolled-back release shows what applications report, unless none is left to compare with.
    back = {r.name: r for r in line if offered and r.state == Phase.TAKEN_BACK and r.frame}
    earlier = offered | back
    records = [
        (earlier[name], node, each)
        for name, node, each in verdicts.read(transaction, ReleaseVerdict.release.in_(earlier))
        if node in audience and (name in offered or each.metrics)
    ]
    records.sort(key=lambda row: (row[0].number, row[1]))
    disclosing = {node for _, node, each in records if each.state != Standing.UNDISCLOSED}
    # A release that was just installed has no reports yet, so an earlier one's stand in.
    newest = {node: (release, each) for release, node, each in records if each.metrics}
    sound = {node: (r, each) for r, node, each in records if each.metrics and r.name in offered}
    seen = {row.name: row.seen_at for row in transaction.execute(select(Node.name, Node.seen_at))}
    reported = (_combined(each, sound.get(node), seen[node], now) for node, each in newest.items())
    covering = (r for r in in_use(line, new.labels) if r.labels.items() <= new.labels.items())
    situation = Situation(
        inherited=Choices(),
        reported=[each for each in reported if each],
        num_disclosing=len(disclosing),
        is_hidden=not newest and any(each.state == Standing.UNDISCLOSED for *_, each in records),
        headline=new.origin.headline,
    )
    if (predecessor := next(covering, None)) is None:
        return situation
    return replace(situation, inherited=_chosen_for(predecessor, new.labels.items()))


def _combined(
    newest: tuple[Release, ReleaseRecord],
    sound: tuple[Release, ReleaseRecord] | None,
    seen_at: datetime | None,
    now: datetime,
) -> Reported | None:
    """Return what a vehicle reports, by its newest release and its newest one that still stands.

    Either shows which metrics arrive, but the means of the sound one come first, however old.
    """
    found = [each for pair in (newest, sound) if pair and (each := _reported(*pair, seen_at, now))]
    if not found:
        return None
    means = {**newest[1].metrics, **(sound[1].metrics if sound else {})}
    metrics = {name: means[name] for each in found for name in each.metrics}
    longest = max(found, key=lambda each: each.num)
    return longest._replace(metrics=metrics, is_sound=sound is not None)


def _reported(
    release: Release, record: ReleaseRecord, seen_at: datetime | None, now: datetime
) -> Reported | None:
    """Return what a vehicle still reports. Its means remain after a metric's last report."""
    if seen_at is not None and seen_at.timestamp() - record.heard_at > FRESH_SECONDS:
        return None
    metrics = dict(record.metrics)
    has_stopped = record.recent_at and record.heard_at - record.recent_at > FRESH_SECONDS
    if has_stopped and len(metrics) > 1:  # Other metrics arrive, but the window stands still.
        tracked = WatchRule.parse(release.watch).metric if release.watch else next(iter(metrics))
        metrics.pop(tracked, None)
    return Reported(metrics, record.reports, (now - release.created_at).total_seconds())


def _chosen_for(predecessor: Release, labels: Collection[tuple[str, str]]) -> Choices:
    """Return what a successor with these labels inherits.

    A single stage is no choice of stages, and a share of a larger audience may be too few vehicles.
    """
    origin, chosen = predecessor.origin, Choices()
    if predecessor.watch and not origin.has_default_rule:
        chosen = Choices(predecessor.watch, predecessor.reports_min)
    if len(labels) > len(predecessor.labels):
        return chosen
    is_staged = len(predecessor.shares) > 1 and not origin.has_default_stages
    share = predecessor.shares[0] if is_staged else None
    return chosen._replace(share=share, vehicles=predecessor.vehicles_min)
