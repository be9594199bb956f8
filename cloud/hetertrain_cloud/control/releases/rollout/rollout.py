"""How a signed release spreads through a fleet: a pure state machine.

::

    [shadow] -> rolling_out (stage 0, 1, ...) -> complete
        '------------'------------------------------'-> taken_back

Its state is a ``Rollout`` for each release and a ``ReleaseRecord`` for each release and vehicle.
The driver stores what ``hear`` and ``step`` return before it sends the orders
(``assigned_releases``).

A stage is a share of the vehicles, always the same ones of a release and more with each stage. It
ends when enough of them have passed the release, and their comparison meets the rule. If too many
fail it (``stage_tally``), or the comparison breaks the rule (``canary``), the release goes back
everywhere, unless ``why_keep`` has a reason against that. Vehicles that disclose no verdict are not
waited for, and never count as good. One whose owner declines the release leaves its place in a
stage to another. An *unchecked* vehicle, which has nothing to compare the release with, counts only
while hardly any vehicle can compare.

A vehicle whose application cannot run the release leaves its place too. A stage can thus reach the
whole fleet, and ``admitted`` then keeps updated vehicles from all activating the release.

Nobody has chosen a default rule or stage, so such a stage does not wait for vehicles that have
never reported the rule's metric, nor long for those that send no news. But no last stage ends on
too little evidence (``canary.missing_evidence``).

A shadow reaches the first stage's vehicles, and stays until a user promotes it or takes it back.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from hetertrain_cloud.control.releases.rollout.rollout_state import (
    LAST_PLACE,
    Fleet,
    Rollout,
    place_of,
)
from hetertrain_cloud.control.releases.rollout.stage_tally import GOOD_SHARE, RolloutStage
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.text.labels import label
from hetertrain_core.evaluation.influence import speak_for
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.disagreement import FAULTY_VEHICLES, FLEET_MIN
from hetertrain_core.releases.canary.production_error import FRESH_SECONDS, Window
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import ReleaseRecord, after_heartbeat
from hetertrain_core.releases.standing import GONE, PRESENT, Standing

STALL_SECONDS = 86_400.0
ABSENT_SECONDS = 3 * STALL_SECONDS
"""A default stage waits this long for news of a vehicle, as of one behind an offline depot."""
KEPT = 5
"""How many of a job's releases are kept of each kind: complete ones for each set of labels, those
that were superseded or taken back, and discarded shadows."""
EARLY_PASSES = 6
"""Vehicles that wait for their applications lower a stage's required passes to no fewer than this.
Otherwise the first updated vehicle would end all stages. More would block the next release."""
INTERFACES_MAX = 3
"""For so many of a job's latest interfaces, the latest complete release is kept and offered."""
UNPROVEN = "passed without finite metrics"
UNSTAGE = "undisclosed vehicles report no result: roll it back, and release with --share 100%"


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """What becomes of a rollout."""

    rollout: Rollout
    ends_stage: bool = False
    reason: str = ""
    """Why it is taken back, or what its stage waits for."""
    is_stalled: bool = False
    why_kept: str = ""
    """Why a complete release stays although too many vehicles have failed it."""


def hear(
    records: Mapping[str, ReleaseRecord],
    states: Sequence[ReleaseState],
    rollouts: Mapping[str, Rollout],
    now: float,
    *,
    is_online: bool,
) -> dict[str, ReleaseRecord]:
    """Return a vehicle's records after a heartbeat; they and ``rollouts`` are by digest.

    A last will is as old as its connection, so only a new verdict in it counts.
    """
    after = dict(records)
    named = {said.release: said for said in states if said.release in rollouts}
    for digest, said in named.items():
        old = records.get(digest)
        job = rollouts[digest].job
        is_first = not any(rollouts[d].job == job for d in {*records, *named} - {digest})
        new = after_heartbeat(old, said, rollouts[digest].rule, now, is_first=is_first)
        # A will cannot tell of a retry, and one from before a retry tells of an ended trial.
        is_outdated = old is not None and (old.is_good is False or old.is_retried > new.is_retried)
        if is_online or (new.is_good != (old.is_good if old else None) and not is_outdated):
            after[digest] = new
    settled = {
        rollouts[digest].job for digest, said in named.items() if said.state == Standing.IN_USE
    }
    for digest in records.keys() - named.keys() if is_online else ():
        old, rollout = records[digest], rollouts[digest]
        is_back = rollout.state == Phase.TAKEN_BACK or old.is_against
        is_over = rollout.job in settled or (is_back and old.state not in PRESENT)
        if is_over and old.state not in GONE:
            after[digest] = replace(
                old, state=Standing.TAKEN_BACK if is_back else Standing.REPLACED
            )
    return {d: r for d, r in after.items() if r.state in PRESENT or not rollouts[d].is_retired}


def fresh_windows(
    rollout: Rollout, fleet: Fleet, records: Mapping[str, ReleaseRecord], now: float
) -> dict[str, Window]:
    """Return the recent windows of the active vehicles that use a release, by vehicle."""
    return {
        node: window
        for node, record in records.items()
        if record.state == Standing.IN_USE and node in fleet and rollout.state in OFFERED
        if record.recent_at is not None and now - record.recent_at <= FRESH_SECONDS
        if (window := Window.from_bytes(record.recent)) is not None
    }


def without_fallback(rollout: Rollout, others: Iterable[Rollout], fleet: Fleet) -> list[str]:
    """Name a release's vehicles that no complete release of its job among ``others`` is for."""
    kept = [
        each
        for each in others
        if each.job == rollout.job and each.state == Phase.COMPLETE and not each.is_retired
    ]
    return [
        node
        for node, labels in fleet.items()
        if rollout.fits(labels) and not any(each.fits(labels) for each in kept)
    ]


def fill_stage(
    rollout: Rollout, fleet: Fleet, declining: Collection[str] = (), num_late: int = 0
) -> Rollout:
    """Give the stage its share of the fleet as that is now, less the vehicles that are
    ``declining``. ``num_late`` of those will take part later, and do not make the stage smaller.
    No vehicle drops out of it.
    """
    place_by_node = {n: place_of(rollout.name, n) for n, own in fleet.items() if rollout.fits(own)}
    places = sorted(place for node, place in place_by_node.items() if node not in declining)
    share = rollout.shares[rollout.stage]
    num = min(_stage_size(rollout, len(places) + num_late), len(places))
    # Only the last stage is open to all that enrol later.
    last = LAST_PLACE if share >= 1 else max([rollout.place_max, *places[:num]])
    num_vehicles = sum(place <= last for place in place_by_node.values())
    return replace(rollout, place_max=last, num_vehicles=num_vehicles)


def admitted(rollout: Rollout, fleet: Fleet, records: Mapping[str, ReleaseRecord]) -> set[str]:
    """Name the late vehicles that may activate a release before its last stage.

    These are the stage's original vehicles, and those that have become ready while it lacks others.
    """
    if not any(each.is_late for each in records.values()):
        return set()
    own = [node for node, labels in fleet.items() if rollout.fits(labels)]
    size = _stage_size(rollout, len(own))
    nodes = sorted(filter(rollout.reaches, own), key=partial(place_of, rollout.name))
    late = [node for node in nodes if node in records and records[node].is_late]
    ready = [node for node in late if not records[node].awaits_application]
    num_taking_part = sum(node not in records or not records[node].is_declined for node in nodes)
    return {*ready[: max(0, size - num_taking_part)], *set(late).intersection(nodes[:size])}


def _stage_size(rollout: Rollout, num_fleet: int) -> int:
    return max(math.ceil(rollout.shares[rollout.stage] * num_fleet), rollout.vehicles_min)


def step(
    rollout: Rollout,
    fleet: Fleet,
    records: Mapping[str, ReleaseRecord],
    now: float,
    why_keep: Callable[[], str] = str,
    measured: Collection[str] = (),
) -> RolloutStep:
    """Advance a rollout, take it back, or say what it waits for.

    Args:
        rollout: the release.
        fleet: the active vehicles; it is read only while the release is rolling out.
        records: the release's, by vehicle.
        now: in seconds.
        why_keep: is called when too many vehicles have failed a release that is in its last stage
            or complete. It returns the reason to keep it (see ``why_keep``), or an empty text.
        measured: the vehicles that will have a value for the rule's ``current``; see
            ``measured_vehicles``.
    """
    if rollout.state == Phase.SHADOW:
        unwilling = {node for node, record in records.items() if record.state == Standing.NO_SHADOW}
        return RolloutStep(fill_stage(rollout, fleet, unwilling))
    if rollout.state not in OFFERED or rollout.is_retired:
        return RolloutStep(rollout)
    records = {
        n: each
        for n, each in records.items()
        if each.state not in (Standing.SHADOW, Standing.NO_SHADOW)
    }
    expected = {n for n in measured if n in fleet and rollout.fits(fleet[n]) and rollout.reaches(n)}
    unchecked = _outranked(records, expected)
    if rollout.has_default_rule and expected:
        unchecked |= _mute(rollout, fleet, records) - set(measured)
    return _step_offered(rollout, fleet, records, unchecked, now, why_keep)


def _step_offered(
    rollout: Rollout,
    fleet: Fleet,
    records: Mapping[str, ReleaseRecord],
    unchecked: set[str],
    now: float,
    why_keep: Callable[[], str],
) -> RolloutStep:
    is_open = rollout.state == Phase.ROLLING_OUT
    if is_open:
        suspects = _suspects(rollout, fleet, records)
        unchecked = unchecked | suspects
        rollout = fill_stage(
            rollout, fleet, _replaced(rollout, fleet, records) | suspects, _num_late(fleet, records)
        )
        # A vehicle that has left ends no stage. What it found against the release stays true.
        records = {
            node: record
            for node, record in records.items()
            if record.is_against or (node in fleet and rollout.fits(fleet[node]))
        }
    stage = RolloutStage(rollout, records, unchecked)
    if failed := stage.failure():
        if stage.recalling:  # Somebody has taken it back already, and only the database forgot.
            return RolloutStep(replace(rollout, state=Phase.TAKEN_BACK, since=now), True, failed)
        return _on_failure(stage, failed, why_keep, now)
    if not is_open:
        return RolloutStep(rollout)
    if not rollout.num_vehicles:
        return RolloutStep(rollout, reason="no active vehicle has its labels", is_stalled=True)
    if not stage.num_willing and any(r.is_late > r.awaits_application for r in records.values()):
        return RolloutStep(rollout, reason="the first vehicles whose applications are ready")
    if not stage.num_willing:
        return RolloutStep(rollout, reason=_why_none_takes_part(records), is_stalled=True)
    return _step_stage(stage, fleet, why_keep, now)


def _step_stage(
    stage: RolloutStage, fleet: Fleet, why_keep: Callable[[], str], now: float
) -> RolloutStep:
    """Step a stage in which not too many vehicles have failed."""
    rollout, records = stage.rollout, stage.records
    num_absent, num_fleet = _num_absent(stage, fleet, now), sum(map(rollout.fits, fleet.values()))
    needed = stage.verdicts_needed(num_absent)
    if num_late := _num_late(fleet, records):
        size = min(_stage_size(rollout, num_fleet), stage.num_able - num_absent + num_late)
        needed = max(needed, min(int(GOOD_SHARE * size), EARLY_PASSES) - stage.num_passed)
    found = stage.compare(num_fleet, is_due=needed <= 0)
    if found.is_good is False:
        return _on_failure(stage, found.why, why_keep, now)
    if needed > 0:
        able = {node: labels for node, labels in fleet.items() if node not in stage.unchecked}
        waiting = _wait(stage, able, needed, now)
        if num := stage.num_unproven:
            return replace(waiting, reason=f"{waiting.reason.rstrip('; ')}; {num} {UNPROVEN}")
        return waiting
    if found.is_good is None:
        return RolloutStep(rollout, reason=found.why, is_stalled=_is_idle(rollout, records, now))
    rollout = replace(rollout, since=now, num_judged=stage.num_judged)
    if rollout.is_last_stage:
        return RolloutStep(replace(rollout, state=Phase.COMPLETE), True)
    declining = {node for node, record in records.items() if record.is_declined}
    return RolloutStep(
        fill_stage(
            replace(rollout, stage=rollout.stage + 1), fleet, declining, _num_late(fleet, records)
        ),
        True,
    )


def _num_late(fleet: Fleet, records: Mapping[str, ReleaseRecord]) -> int:
    return sum(each.is_late and each.is_declined for n, each in records.items() if n in fleet)


def _mute(rollout: Rollout, fleet: Fleet, records: Mapping[str, ReleaseRecord]) -> set[str]:
    """Return a release's vehicles that have sent neither a comparison nor a failure."""
    return {
        node
        for node, labels in fleet.items()
        if rollout.fits(labels)
        if (own := records.get(node)) is None or not (own.paired or own.is_against)
    }


def _num_absent(stage: RolloutStage, fleet: Fleet, now: float) -> int:
    """Count the vehicles without a verdict for which a default stage has waited long enough."""
    rollout, since = stage.rollout, now - ABSENT_SECONDS
    if not (rollout.has_default_rule or rollout.has_default_stages) or rollout.since > since:
        return 0
    awaited = (n for n, own in fleet.items() if rollout.fits(own) and n not in stage.unchecked)
    return sum(
        each is None
        or (
            each.heard_at < since
            and each.is_good is None
            and not (each.is_against or each.is_declined or each.cannot_judge)
        )
        for each in map(stage.records.get, filter(rollout.reaches, awaited))
    )


def measured_vehicles(rollout: Rollout, earlier: Iterable[tuple[str, ReleaseRecord]]) -> set[str]:
    """Name the vehicles that have reported the metric of a rule with ``current``.

    ``earlier`` has the vehicles' records of the other releases under its name. For the
    disagreement, any earlier model counts.
    """
    if (rule := rollout.rule) and rule.bounds_disagreement:
        return {node for node, record in earlier if record.has_tried and not record.is_against}
    if rule is None or rule.limit is not None:
        return set()
    return {
        node
        for node, each in earlier
        if each.reports
        and (rule.metric in each.metrics or Detections.of(rule.metric, each.metrics))
    }


def _outranked(records: Mapping[str, ReleaseRecord], expected: Iterable[str]) -> set[str]:
    """Return the vehicles that keep a release unchecked, if others are checking it or are
    ``expected`` to, and those are more than exceptions.
    """
    checking = {
        node
        for node in expected
        if (own := records.get(node)) is None
        or not (own.is_unchecked or own.is_declined or own.is_failing or own.cannot_judge)
    }
    checking.update(
        node
        for node, each in records.items()
        if not each.is_unchecked
        and (each.is_good is not None or (each.state == Standing.IN_USE and not each.is_failing))
    )
    if not speak_for(len(checking), len(checking | records.keys())):
        return set()
    kept = (node for node, each in records.items() if each.is_good and not each.is_against)
    return {node for node in kept if records[node].is_unchecked}


def _on_failure(
    stage: RolloutStage, reason: str, why_keep: Callable[[], str], now: float
) -> RolloutStep:
    """Take a failed release back, unless all vehicles have it and there is a reason to keep it."""
    rollout = stage.rollout
    is_complete = rollout.state == Phase.COMPLETE
    if not ((is_complete or rollout.is_last_stage) and (why_kept := why_keep())):
        return RolloutStep(replace(rollout, state=Phase.TAKEN_BACK, since=now), True, reason)
    if rollout.state != Phase.ROLLING_OUT:
        return RolloutStep(rollout, reason=reason.partition("; ")[0], why_kept=why_kept)
    # All vehicles have the offer, and nothing is left to decide.
    ended = replace(rollout, state=Phase.COMPLETE, since=now, num_judged=stage.num_judged)
    return RolloutStep(ended, True)


def why_keep(
    rollout: Rollout, earlier: Iterable[Rollout], fleet: Fleet, *, has_decayed: bool
) -> str:
    """Say why late failures must not take a release back; empty if they may.

    A complete release stays if it has decayed, or if vehicles have nothing to fall back to. One
    that is still rolling out stays only if both are true.

    Args:
        rollout: the release.
        earlier: the releases created before it. A later one is no fallback, because the vehicles
            that fail or decline that one depend on this one.
        fleet: the active vehicles.
        has_decayed: whether the vehicles that passed it break its rule now, or have done so.
    """
    is_complete = rollout.state == Phase.COMPLETE
    if is_complete and has_decayed:
        return "its error has also risen in the vehicles that passed it, so the data has changed"
    if (is_complete or has_decayed) and (num := len(without_fallback(rollout, earlier, fleet))):
        return f"there is no earlier release for {num:,} of its vehicles to fall back to"
    return ""


def _suspects(rollout: Rollout, fleet: Fleet, records: Mapping[str, ReleaseRecord]) -> set[str]:
    """Return the vehicles that have failed an early stage for their disagreement, if broken sensors
    can explain so few. Others take their places, and a further failure makes all of them count.
    """
    against = {node: each for node, each in records.items() if each.is_against}
    if rollout.is_last_stage or not 0 < len(against) <= FAULTY_VEHICLES:
        return set()
    if sum(map(rollout.fits, fleet.values())) < FLEET_MIN:
        return set()
    return {node for node, each in against.items() if each.disagreement and not each.is_recalled}


def _replaced(rollout: Rollout, fleet: Fleet, records: Mapping[str, ReleaseRecord]) -> set[str]:
    """Return the vehicles whose places in the stage go to others.

    A signal can return, as after charging, and its vehicle then activates the release. So vehicles
    that lack one can at most double the stage, as can those that use it without comparing it.
    """
    declining = {node for node, record in records.items() if record.is_declined}
    lacking = sorted(
        node
        for node in declining
        if records[node].state != Standing.REFUSED and not records[node].is_late
    )
    if not lacking:
        return declining
    size = _stage_size(rollout, sum(map(rollout.fits, fleet.values())))
    return declining.difference(lacking[size:])


def _why_none_takes_part(records: Mapping[str, ReleaseRecord]) -> str:
    for node, record in sorted(records.items()):
        if record.lacks_signal or record.awaits_application:
            return f"none of its vehicles can run it ({node}: {record.why})"
        if record.cannot_compare:
            return f"none of its vehicles can judge it ({node}: {record.why})"
    return "the owners of all its vehicles decline it"


def _wait(stage: RolloutStage, fleet: Fleet, needed: int, now: float) -> RolloutStep:
    rollout, records, num_passed = stage.rollout, stage.records, stage.num_passed
    counts, examples, num_able = Counter[str](), dict[str, str](), 0
    for node in sorted(n for n, own in fleet.items() if rollout.fits(own) and rollout.reaches(n)):
        record = records.get(node)
        if record is None:
            counts["not reporting yet"] += 1
            num_able += 1
        elif record.is_good is None and not record.is_against:
            kind = "failing" if record.is_failing else record.state
            counts[kind] += 1
            why = f": {reworded(record.why)}" if record.why else ""
            examples.setdefault(kind, f" ({node}{why})")
            num_able += (
                kind not in ("failing", Standing.REFUSED, Standing.UNDISCLOSED)
                and not record.is_declined
            )
    others = ", ".join(
        f"{n} {label(kind)}{examples.get(kind, '')}" for kind, n in counts.most_common()
    )
    if Standing.UNDISCLOSED in counts and num_able < needed and not rollout.is_last_stage:
        others += f"; {UNSTAGE}"
    return RolloutStep(
        rollout,
        reason=f"{num_passed}/{num_passed + needed} required passes; {others}",
        is_stalled=num_able < needed or _is_idle(rollout, records, now),
    )


def _is_idle(rollout: Rollout, records: Mapping[str, ReleaseRecord], now: float) -> bool:
    moved_at = max([rollout.since, *(record.progress_at for record in records.values())])
    return now - moved_at > STALL_SECONDS


def to_retire(rollouts: Sequence[Rollout]) -> Iterator[Rollout]:
    """Yield those whose files and records are no longer kept; ``rollouts`` are newest first."""
    counts, interfaces = Counter[object](), defaultdict[object, set[str]](set)
    for each in rollouts:
        if each.state == Phase.SUPERSEDED and not (each.frame or each.is_retired):
            yield each  # No vehicle has used this shadow.
        elif each.state not in (Phase.ROLLING_OUT, Phase.SHADOW) and not each.is_retired:
            labels = each.state == Phase.COMPLETE and frozenset(each.labels.items())
            # Discarded shadows must not end the recall of a release that vehicles have used.
            group = each.job, each.state, labels, bool(each.shadow_frame) and not each.frame
            counts[group] += 1
            known = interfaces[group]
            is_needed = each.interface not in known and len(known) < INTERFACES_MAX
            known.add(each.interface)
            if counts[group] > KEPT and not (is_needed and each.state == Phase.COMPLETE):
                yield each
