"""Where a release is less protected than its creator may think."""

from collections.abc import Sequence

from sqlalchemy import func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain._export import GRAPH
from hetertrain_cloud.control.db.tables import Job, Participation, Release, ReleaseVerdict
from hetertrain_cloud.control.nodes.job_news import ON_PURPOSE
from hetertrain_cloud.control.releases.disagreements import MISFIT, is_misfit
from hetertrain_cloud.control.releases.releases import (
    active_vehicles,
    earlier_records,
    input_of,
    rollout_of,
    to_supersede,
)
from hetertrain_cloud.control.releases.rollout.rollout import measured_vehicles
from hetertrain_cloud.control.releases.verdicts import IS_UNFIT, has_code, read
from hetertrain_cloud.decisions.lifecycle import ENDED, UNDER_WAY, Phase
from hetertrain_core.base.text import many
from hetertrain_core.evaluation.names import has_no_mean
from hetertrain_core.protocol.signals.declaration import TARGET_METRICS, SignalInput
from hetertrain_core.releases.canary.detections import COSTS, COUNTS
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import DISAGREEMENT, Manifest, WatchRule
from hetertrain_core.releases.standing import ReasonCode, Standing

REASONS_SHOWN = 3


def warnings(transaction: Transaction, release: Release) -> list[str]:
    """Say where a release is less protected than its creator may think."""
    found: list[str] = []
    if release.state not in ENDED and release.tally is None:
        found += _left_out(transaction, release)
        if (declared := input_of(release)) is not None:
            found += _beyond_predictions(release, declared)
        found += _held_back(transaction, release, has_signals=declared is not None)
    if release.state in UNDER_WAY:
        found += map(_superseding, to_supersede(transaction, release))
        fits = rollout_of(release).fits
        nodes = {node for node, labels in active_vehicles(transaction).items() if fits(labels)}
        found += _of_rule(transaction, release, nodes) if release.watch else []
        if not (num := len(nodes)):
            found.append("no active vehicle has its labels, so it waits for one")
        elif num < release.vehicles_min:
            found.append(
                f"--vehicles is {release.vehicles_min}, but it is for {many(num, 'vehicle')}: "
                "each stage waits for all of them instead"
            )
        is_staged = release.stage + 1 < len(release.shares)
        is_staged &= not release.origin.has_default_stages  # These allow for such vehicles.
        if is_staged and (who := _undisclosed(transaction, release, nodes)):
            found.append(
                f"{who}: a stage stalls if too few of its vehicles report a result. If most are "
                "pinned, release with --share 100%"
            )
    return found


def _superseding(older: Release) -> str:
    """Say what becomes of a release under way when a later one begins."""
    text = f"it supersedes {older.name} when it begins"
    if older.state == Phase.UNSIGNED:
        return f"{text}. That was never signed: to use it, run hetertrain release sign {older.name}"
    if older.state == Phase.ROLLING_OUT:
        return (
            f"{text}. Vehicles that run {older.name} keep it until this release reaches them. To "
            f"withdraw it at once, run hetertrain release rollback {older.name} REASON"
        )
    return text


def _of_rule(transaction: Transaction, release: Release, nodes: set[str]) -> list[str]:
    """Warn of what a release's rule cannot see."""
    rule, found = WatchRule.parse(release.watch), []
    if is_misfit(rule):
        found.append(f"its --watch rule needs the application's own {DISAGREEMENT}: else {MISFIT}")
    elif rule.bounds_disagreement and rule.allows(1.0, 0):
        found.append(
            f"the default {DISAGREEMENT} is at most 1, so only a measure of the application's own "
            "can break its --watch rule"
        )
    if has_no_mean(rule.metric):
        found.append(
            f"its --watch rule averages the reports of {rule.metric}, so it cannot see false "
            "alarms on vehicles without events: if events are rare, watch f1 or a mean error"
        )
    if rule.limit is None or rule.metric in COSTS:
        earlier = [each for each in earlier_records(transaction, release) if each[0] in nodes]
        found += _without_counts(transaction, release, earlier) if rule.metric in COSTS else []
        if rule.limit is None and not release.origin.has_default_rule:
            found += _unchecked(transaction, release, nodes, earlier)
    return found


def _without_counts(
    transaction: Transaction, release: Release, earlier: Sequence[tuple[str, ReleaseRecord]]
) -> list[str]:
    """Warn of the vehicles that have reported a detector's score, but never its counts."""
    metric = WatchRule.parse(release.watch).metric
    own = (each[1:] for each in read(transaction, ReleaseVerdict.release == release.name))
    said = [(node, each.metrics) for node, each in (*earlier, *own) if metric in each.metrics]
    counting = {node for node, metrics in said if metrics.keys() >= set(COUNTS)}
    if not (num := len({node for node, _ in said} - counting)):
        return []
    return [
        f"{many(num, 'vehicle')} reported {metric} without the counts {', '.join(COUNTS)}: its "
        "--watch rule needs them, because a mean of scores misleads when events are rare"
    ]


def _unchecked(
    transaction: Transaction,
    release: Release,
    nodes: set[str],
    earlier: Sequence[tuple[str, ReleaseRecord]],
) -> list[str]:
    """Warn of the vehicles in which the rule's ``current`` may have no value."""
    able = measured_vehicles(rollout_of(release), earlier)
    able |= {n for n, each in earlier if each.state == Standing.UNDISCLOSED}  # Nobody can tell.
    has_compared = ReleaseVerdict.release == release.name, ReleaseVerdict.paired.is_not(None)
    able.update(transaction.scalars(select(ReleaseVerdict.node).where(*has_compared)))
    if not (num := len(nodes - able)):
        return []
    ending = "whatever its error"
    if any(node not in able and each.has_tried for node, each in earlier):
        ending = "unless the application runs the previous model too, as hetertrain.runner does"
    return [
        f"its --watch rule compares with current, but {num:,} of its {many(len(nodes), 'vehicle')} "
        f"reported no {WatchRule.parse(release.watch).metric} under an earlier release of "
        f"{release.model}: these keep it unchecked, {ending}"
    ]


def _beyond_predictions(release: Release, declared: SignalInput) -> list[str]:
    """Warn of what ``hetertrain.predictions`` does not do for a release."""
    if GRAPH not in Manifest.model_validate_json(release.manifest).files:
        return [f"it has no {GRAPH}, so hetertrain.predictions cannot run it"]
    if release.origin.has_default_rule:
        return []  # Its metric is one that applications report.
    if release.watch and WatchRule.parse(release.watch).bounds_disagreement:
        return []
    reported = () if declared.target is None else TARGET_METRICS
    if release.origin.is_shadow and release.frame is None and not reported:
        return [
            "its task declares no target, so hetertrain.predictions measures only the shadow's "
            "disagreement: for its error, the application must run it through hetertrain.runner "
            "or Released.shadow"
        ]
    if not release.watch or (metric := WatchRule.parse(release.watch).metric) in reported:
        return []
    own = f"only {' and '.join(reported)}" if reported else "no metric without a target"
    return [
        f"its --watch rule needs {metric}, but hetertrain.predictions reports {own}: vehicles "
        f"cannot pass or fail it unless the application reports {metric}"
    ]


def _held_back(transaction: Transaction, release: Release, *, has_signals: bool) -> list[str]:
    """Give the most frequent reasons why vehicles do not use a release, as a missing signal."""
    why, count, state = ReleaseVerdict.why, func.count(), ReleaseVerdict.state
    lacks_signal = (state == Standing.IN_USE) & has_code(ReasonCode.LACKS_SIGNAL)
    is_held_back = state.in_((Standing.WAITING, Standing.REFUSED)) | lacks_signal
    query = select(why, count, func.min(ReleaseVerdict.node)).where(
        ReleaseVerdict.release == release.name,
        IS_UNFIT | is_held_back if has_signals else IS_UNFIT,
        why != "",
    )
    rows = transaction.execute(query.group_by(why).order_by(count.desc(), why)).all()
    found = [
        f"it does not run on {node}{f' and {num - 1:,} more' * (num > 1)}: {reworded(text)}"
        for text, num, node in rows[:REASONS_SHOWN]
    ]
    if rest := sum(num for _, num, _ in rows[REASONS_SHOWN:]):
        found.append(f"it does not run on {many(rest, 'more vehicle')}, for other reasons")
    return found


def _left_out(transaction: Transaction, release: Release) -> list[str]:
    """Warn of vehicles that get the model although they were deliberately left out of its job."""
    query = select(Participation.node).filter_by(job=release.job)
    nodes = set(transaction.scalars(query.where(Participation.part.in_(ON_PURPOSE))))
    nodes.update(transaction.scalar(select(Job.excluded).filter_by(name=release.job)) or ())
    if not nodes:
        return []
    fits = rollout_of(release).fits
    reached = {node for node, labels in active_vehicles(transaction).items() if fits(labels)}
    if not (num := len(nodes & reached)):
        return []
    return [
        f"the model does not cover {num:,} of its {many(len(reached), 'vehicle')}, which were "
        "deliberately left out of its job, and may be far worse there. "
        "--to limits a release by label"
    ]


def _undisclosed(transaction: Transaction, release: Release, nodes: set[str]) -> str:
    """Describe the vehicles that may withhold their verdicts; empty: none is expected to.

    Heartbeats do not show a pinned key holder, so the count comes from past verdict records.
    """
    query = (
        select(ReleaseVerdict.node).where(ReleaseVerdict.state == Standing.UNDISCLOSED).distinct()
    )
    if num := len(nodes.intersection(transaction.scalars(query))):
        return (
            f"{num} of its {many(len(nodes), 'vehicle')} did not disclose the result of an earlier "
            "release"
        )
    if release.origin.privacy:
        return "vehicles that have pinned a key holder disclose no result without share_verdicts"
    return ""
