"""How a signed release spreads through a fleet: a pure state machine.

::

    [shadow] -> rolling_out (stage 0, 1, ...) -> complete
        '------------'------------------------------'-> taken_back

Its state is a ``Rollout`` for each release and a ``Record`` for each release and vehicle. The
driver stores what ``hear`` and ``step`` return before it sends the orders (``release_order``).

A stage is a share of the vehicles, always the same ones of a release and more with each stage. It
ends when enough of them have found the release good. When too many have not, the release goes back
everywhere, unless ``why_keep`` has a reason against that. Vehicles that disclose no verdict are not
waited for, and never count as good. One whose owner declines the release leaves its place in a
stage to another. An *unchecked* vehicle, which has nothing to compare the release with, counts only
while no vehicle can compare.

A shadow reaches the first stage's vehicles, and stays until a user promotes it or takes it back.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from hetertrain.core.messages import ReleaseState
from hetertrain.moved import forward_names
from hetertrain.ota.field_error import FRESH_SECONDS, Window
from hetertrain.ota.lifecycle import OFFERED, Phase
from hetertrain.ota.phrases import codes_of
from hetertrain.ota.release import WatchRule
from hetertrain.ota.standing import GONE, NO_CODE, PRESENT, ReasonCode, Standing

WORSE_SHARE_MAX = 0.2
"""Of the vehicles that have judged a release; with more, it goes back everywhere."""
OUTVOTING_VEHICLES = 3
"""Where this many vehicles can judge a release, one alone cannot take it back: it may be faulty."""
GOOD_SHARE = 0.5
"""Of a stage's vehicles: when so many have found a release good, the next stage begins."""
LAST_PLACE = 1 << 56
STALL_SECONDS = 86_400.0
REFRESH_SECONDS = 30.0
"""A record in which only figures change is rewritten this often at most."""
KEPT = 5
"""A job's complete releases for each set of labels, and its releases that were taken back."""
FAULTS = ReasonCode.SILENT | ReasonCode.FAILED
UNSTAGE = "undisclosed vehicles give no verdict: take it back, and release without --share"
Labels = Mapping[str, str]
Fleet = Mapping[str, Labels]
"""The active vehicles."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """A signed release."""

    name: str
    job: str
    """The model's name in vehicles; releases of several jobs can share it."""
    digest: str
    frame: bytes
    labels: Labels
    shares: Sequence[float]
    vehicles_min: int
    state: Phase = Phase.ROLLING_OUT
    since: float = 0.0
    """When the state or stage began, in seconds."""
    stage: int = 0
    place_max: int = -1
    num_vehicles: int = 0
    num_judged: int = 0
    """When the last stage ended; an upgraded database has no records of these."""
    is_retired: bool = False
    watch: str = ""
    """Its rule; empty if it has none."""
    shadow_frame: bytes = b""
    """Its signed message as a shadow; empty if it has never been one."""

    def fits(self, labels: Labels) -> bool:
        """Tell whether a vehicle has the labels that the release asks for."""
        return self.labels.items() <= labels.items()

    def reaches(self, node: str) -> bool:
        """Tell whether a vehicle is in the stages so far, whatever its labels."""
        return self.place_max == LAST_PLACE or place_of(self.name, node) <= self.place_max


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What one vehicle has said of one release."""

    state: str
    """A ``Standing``, or a state that only a newer agent knows."""
    why: str
    codes: ReasonCode = NO_CODE
    is_good: bool | None
    reports: int
    metrics: Mapping[str, float]
    heard_at: float
    progress_at: float
    """When it last came closer to a verdict."""
    recent: bytes | None = None
    """Its last ``field_error.Window``."""
    recent_at: float | None = None
    """When that window was new."""
    is_unchecked: bool = False
    """The release has no rule, or the rule's ``current`` has no value in this vehicle."""
    paired: bytes | None = None
    """Its last ``shadow.Paired``."""

    @property
    def is_recalled(self) -> bool:
        """Whether the vehicle remembers an order that took the release back."""
        return ReasonCode.RECALLED in self.codes

    @property
    def is_against(self) -> bool:
        """Whether the vehicle will not use the release again."""
        return self.is_good is False or self.is_recalled

    @property
    def lacks_signal(self) -> bool:
        """Whether the vehicle has found that it cannot feed the release."""
        return ReasonCode.LACKS_SIGNAL in self.codes

    @property
    def is_declined(self) -> bool:
        """Whether it will give no verdict, since its owner refuses or it lacks a signal."""
        is_unwanted = self.state == Standing.REFUSED and ReasonCode.DECLINED in self.codes
        is_unable = self.state == Standing.WAITING and self.lacks_signal
        return (is_unwanted or is_unable) and self.is_good is None

    @property
    def is_failing(self) -> bool:
        """Whether something in the vehicle needs repair."""
        is_faulty = self.state == Standing.DAMAGED or bool(self.codes & FAULTS)
        return is_faulty and self.state not in GONE


@dataclass(frozen=True, slots=True)
class Step:
    """What becomes of a rollout."""

    rollout: Rollout
    ends_stage: bool = False
    reason: str = ""
    """Why it is taken back, or what its stage waits for."""
    is_stalled: bool = False
    why_kept: str = ""
    """Why a complete release stays although too many vehicles have failed it."""


def place_of(release: str, node: str) -> int:
    """Return a vehicle's place among those of a release: by chance, and always the same."""
    return int.from_bytes(hashlib.sha256(f"{release} {node}".encode()).digest()[:7])


def hear(
    records: Mapping[str, Record],
    states: Sequence[ReleaseState],
    rollouts: Mapping[str, Rollout],
    now: float,
    *,
    is_online: bool,
) -> dict[str, Record]:
    """Return a vehicle's records after a heartbeat; they and ``rollouts`` are by digest.

    A last will is as old as its connection, so only a new verdict in it counts.
    """
    after = dict(records)
    named = {said.release: said for said in states if said.release in rollouts}
    for digest, said in named.items():
        old = records.get(digest)
        job = rollouts[digest].job
        is_first = not any(rollouts[d].job == job for d in {*records, *named} - {digest})
        new = _merged(old, said, now, _is_unchecked(rollouts[digest], old, said, is_first=is_first))
        if is_online or new.is_good != (old.is_good if old else None):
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


def _is_unchecked(
    rollout: Rollout, old: Record | None, said: ReleaseState, *, is_first: bool
) -> bool:
    """Tell whether a vehicle has nothing to compare a release with.

    Older agents stop saying so when they pass it, and the cloud may have missed the trial. It then
    goes by whether the release ``is_first`` under its name in this vehicle.
    """
    codes = codes_of(said.why, said.codes)
    if not rollout.watch or ReasonCode.UNCHECKED in codes:
        return True
    if ReasonCode.CHECKED in codes or WatchRule.parse(rollout.watch).limit is not None:
        return False
    if old is None:
        return is_first
    return old.is_unchecked or (is_first and old.is_good is None)


def _merged(old: Record | None, said: ReleaseState, now: float, is_unchecked: bool) -> Record:
    paired, recent = (said.recent, b"") if said.state == Standing.SHADOW else (b"", said.recent)
    new = Record(
        state=said.state,
        why=said.why,
        codes=codes_of(said.why, said.codes),
        is_good=said.is_good,
        reports=said.reports,
        metrics=said.metrics,
        heard_at=now,
        progress_at=now,
        recent=recent or None,
        recent_at=now if recent else None,
        is_unchecked=is_unchecked,
        paired=paired or (old.paired if old else None),
    )
    if old is None:
        return new
    if new.recent in (None, old.recent):
        new = replace(new, recent=old.recent, recent_at=old.recent_at)
    if not said.metrics:
        new = replace(new, metrics=old.metrics, reports=max(old.reports, new.reports))
    if old.is_against and not new.is_against:
        new = replace(new, is_good=old.is_good, why=old.why, codes=old.codes)
    elif said.is_good is None or old.is_good is False:
        new = replace(new, is_good=old.is_good)
    is_on_trial = new.state == Standing.IN_USE and new.is_good is None and not new.is_failing
    is_on_trial = is_on_trial and not new.lacks_signal
    if new.is_good == old.is_good and not (is_on_trial and new.why != old.why):
        new = replace(new, progress_at=old.progress_at)
    # A vehicle repeats a window only briefly, so newer figures of another kind must not delay it.
    written_at = old.heard_at if new.recent == old.recent else old.recent_at or -math.inf
    is_early = 0 <= now - written_at < REFRESH_SECONDS and gist(new) == gist(old)
    is_early = is_early and new.paired == old.paired
    return old if is_early or replace(new, heard_at=old.heard_at) == old else new


def gist(record: Record) -> tuple[object, ...]:
    """Return all of a record that decisions depend on."""
    window = Window.from_bytes(record.recent)
    side = window and (window.breaks("<="), window.breaks(">="))
    flags = record.is_recalled, record.is_failing, record.lacks_signal, record.is_unchecked
    return record.state, record.is_good, *flags, side


def fresh_windows(
    rollout: Rollout, fleet: Fleet, records: Mapping[str, Record], now: float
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


def fill_stage(rollout: Rollout, fleet: Fleet, declining: Collection[str] = ()) -> Rollout:
    """Give the stage its share of the fleet as that is now, less the vehicles that are
    ``declining``. No vehicle drops out of it.
    """
    place_by_node = {n: place_of(rollout.name, n) for n, own in fleet.items() if rollout.fits(own)}
    places = sorted(place for node, place in place_by_node.items() if node not in declining)
    share = rollout.shares[rollout.stage]
    num = min(max(math.ceil(share * len(places)), rollout.vehicles_min), len(places))
    # Only the last stage is open to all that enrol later.
    last = LAST_PLACE if share >= 1 else max([rollout.place_max, *places[:num]])
    num_vehicles = sum(place <= last for place in place_by_node.values())
    return replace(rollout, place_max=last, num_vehicles=num_vehicles)


def step(
    rollout: Rollout,
    fleet: Fleet,
    records: Mapping[str, Record],
    now: float,
    why_keep: Callable[[], str] = str,
    measured: Collection[str] = (),
) -> Step:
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
        return Step(fill_stage(rollout, fleet, unwilling))
    if rollout.state not in OFFERED or rollout.is_retired:
        return Step(rollout)
    records = {
        n: each
        for n, each in records.items()
        if each.state not in (Standing.SHADOW, Standing.NO_SHADOW)
    }
    expected = (n for n in measured if n in fleet and rollout.fits(fleet[n]) and rollout.reaches(n))
    return _step_offered(rollout, fleet, records, _outranked(records, expected), now, why_keep)


def _step_offered(
    rollout: Rollout,
    fleet: Fleet,
    records: Mapping[str, Record],
    unchecked: set[str],
    now: float,
    why_keep: Callable[[], str],
) -> Step:
    is_open = rollout.state == Phase.ROLLING_OUT
    declining = {node for node, record in records.items() if record.is_declined}
    if is_open:
        rollout = fill_stage(rollout, fleet, _replaced(rollout, fleet, records))
        # A vehicle that has left ends no stage. What it found against the release stays true.
        records = {
            node: record
            for node, record in records.items()
            if record.is_against or (node in fleet and rollout.fits(fleet[node]))
        }
    unchecked = unchecked & records.keys()
    records = {node: record for node, record in records.items() if node not in unchecked}
    against = sorted(node for node, record in records.items() if record.is_against)
    num_good = sum(bool(each.is_good) and not each.is_against for each in records.values())
    num_judged = max(num_good + len(against), rollout.num_judged)
    absent = (declining & records.keys()) | unchecked
    num_willing = rollout.num_vehicles - sum(map(rollout.reaches, absent))
    quorum = max(1, min(rollout.vehicles_min, num_willing))
    if len(against) > WORSE_SHARE_MAX * max(num_judged, quorum):
        num_able = num_willing - sum(map(_cannot_judge, records.values()))
        failed = {node: records[node] for node in against}
        if decided := _on_failures(rollout, failed, num_judged, num_able, why_keep, now):
            return decided
    if not is_open:
        return Step(rollout)
    if not rollout.num_vehicles:
        return Step(rollout, reason="no active vehicle has its labels", is_stalled=True)
    if not num_willing:
        return Step(rollout, reason=_why_none_takes_part(records), is_stalled=True)
    willing = replace(rollout, num_vehicles=num_willing)
    needed = _good_needed(willing, records, quorum, len(against)) - num_good
    if needed > 0:
        able = {node: labels for node, labels in fleet.items() if node not in unchecked}
        return _wait(rollout, able, records, needed, now)
    rollout = replace(rollout, since=now, num_judged=num_judged)
    if rollout.stage + 1 == len(rollout.shares):
        return Step(replace(rollout, state=Phase.COMPLETE), True)
    return Step(fill_stage(replace(rollout, stage=rollout.stage + 1), fleet, declining), True)


def measured_vehicles(rollout: Rollout, earlier: Iterable[tuple[str, Record]]) -> set[str]:
    """Name the vehicles that have reported the metric of a rule with ``current``.

    ``earlier`` has the vehicles' records of the other releases under its name. Gateways forward no
    metrics, so any report of their vehicles counts.
    """
    if not rollout.watch or (rule := WatchRule.parse(rollout.watch)).limit is not None:
        return set()
    return {n for n, r in earlier if r.reports and (rule.metric in r.metrics or not r.metrics)}


def _outranked(records: Mapping[str, Record], expected: Iterable[str]) -> set[str]:
    """Return the vehicles that keep a release unchecked, if another is checking it or is
    ``expected`` to.
    """
    will_check = any(
        (own := records.get(node)) is None
        or not (own.is_unchecked or own.is_declined or own.is_failing or _cannot_judge(own))
        for node in expected
    )
    if not will_check and not any(
        not each.is_unchecked
        and (each.is_good is not None or (each.state == Standing.IN_USE and not each.is_failing))
        for each in records.values()
    ):
        return set()
    kept = (node for node, each in records.items() if each.is_good and not each.is_against)
    return {node for node in kept if records[node].is_unchecked}


def _cannot_judge(record: Record) -> bool:
    return record.state in (Standing.UNDISCLOSED, Standing.REFUSED) and not record.is_declined


def _on_failures(
    rollout: Rollout,
    failed: Mapping[str, Record],
    num_judged: int,
    num_able: int,
    why_keep: Callable[[], str],
    now: float,
) -> Step | None:
    """Decide on a release that too many vehicles have failed; None if it is only one of several."""
    recalling = [node for node, record in failed.items() if record.is_recalled]
    node = min(recalling or failed)
    found = "refused it after a restore" if recalling else "failed its rule"
    share = f"{len(failed)} of {num_judged} vehicle{'s' * (num_judged != 1)}"
    if not recalling:  # Else somebody has taken it back already, and only the database forgot.
        is_complete = rollout.state == Phase.COMPLETE
        if len(failed) == 1 and (is_complete or num_able >= OUTVOTING_VEHICLES):
            return None
        if (is_complete or rollout.stage + 1 == len(rollout.shares)) and (why_kept := why_keep()):
            if is_complete:
                return Step(rollout, reason=f"{share} {found}", why_kept=why_kept)
            # All vehicles have the offer, and an open rollout would block the job's next release.
            return Step(
                replace(rollout, state=Phase.COMPLETE, since=now, num_judged=num_judged), True
            )
    why = failed[node].why
    if (
        failed[node].state == Standing.WAITING
    ):  # What delays its rollback will pass, but the reason stays.
        why = why.rpartition("; ")[2]
    reason = f"{share} {found}; {node}: {why}"
    return Step(replace(rollout, state=Phase.TAKEN_BACK, since=now), True, reason)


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


def _replaced(rollout: Rollout, fleet: Fleet, records: Mapping[str, Record]) -> set[str]:
    """Return the vehicles whose places in the stage go to others.

    A signal can return, as after charging, and its vehicle then activates the release. So vehicles
    that lack one can at most double the stage.
    """
    declining = {node for node, record in records.items() if record.is_declined}
    if not (
        lacking := sorted(node for node in declining if records[node].state == Standing.WAITING)
    ):
        return declining
    size = math.ceil(rollout.shares[rollout.stage] * sum(map(rollout.fits, fleet.values())))
    return declining.difference(lacking[max(size, rollout.vehicles_min) :])


def _why_none_takes_part(records: Mapping[str, Record]) -> str:
    for node, record in sorted(records.items()):
        if record.lacks_signal:
            return f"none of its vehicles can run it ({node}: {record.why})"
    return "the owners of all its vehicles decline it"


def _good_needed(rollout: Rollout, records: Mapping[str, Record], quorum: int, against: int) -> int:
    """Return how many good verdicts end a stage: a share of its vehicles that disclose theirs.
    Those not heard yet are taken to disclose as often as the others.
    """
    states = [
        record.state
        for record in records.values()
        if record.state != Standing.REFUSED and not record.is_declined
    ]
    num_open, needed = (
        len(states) - states.count(Standing.UNDISCLOSED),
        GOOD_SHARE * rollout.num_vehicles,
    )
    if num_open < len(states):
        # The last stage guards no further vehicles, and would only block the job's next release.
        if rollout.stage + 1 == len(rollout.shares) and len(states) >= needed:
            quorum = min(quorum, num_open)
        needed = needed * num_open / len(states)
    return max(math.ceil(needed), quorum - against)


def _wait(
    rollout: Rollout, fleet: Fleet, records: Mapping[str, Record], needed: int, now: float
) -> Step:
    counts, examples, num_able = Counter[str](), dict[str, str](), 0
    for node in sorted(n for n, own in fleet.items() if rollout.fits(own) and rollout.reaches(n)):
        record = records.get(node)
        if record is None:
            counts["not heard"] += 1
            num_able += 1
        elif record.is_good is None and not record.is_against:
            kind = "failing" if record.is_failing else record.state.replace("_", " ")
            counts[kind] += 1
            examples.setdefault(kind, f" ({node}: {record.why or kind})")
            num_able += (
                kind not in ("failing", Standing.REFUSED, Standing.UNDISCLOSED)
                and not record.is_declined
            )
    others = ", ".join(f"{n} {kind}{examples.get(kind, '')}" for kind, n in counts.most_common())
    if (
        Standing.UNDISCLOSED in counts
        and num_able < needed
        and rollout.stage + 1 < len(rollout.shares)
    ):
        others += f"; {UNSTAGE}"
    moved_at = max([rollout.since, *(record.progress_at for record in records.values())])
    return Step(
        rollout,
        reason=f"{needed} more good verdict{'s' * (needed != 1)} needed; {others}",
        is_stalled=num_able < needed or now - moved_at > STALL_SECONDS,
    )


def to_retire(rollouts: Sequence[Rollout]) -> Iterator[Rollout]:
    """Yield those whose files and records are no longer kept; ``rollouts`` are newest first."""
    counts = Counter[object]()
    for each in rollouts:
        if each.state not in (Phase.ROLLING_OUT, Phase.SHADOW) and not each.is_retired:
            group = each.job, each.state == Phase.COMPLETE and frozenset(each.labels.items())
            counts[group] += 1
            if counts[group] > KEPT:
                yield each


__getattr__ = forward_names(__name__, release_order="VehicleOrder order_for")
