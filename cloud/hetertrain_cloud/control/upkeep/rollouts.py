"""The driver of ``rollout.rollout``: heartbeats into the database, and orders out of it.

The upkeep thread owns it, and is the only writer of verdicts and field errors but for
``forgetting``. It keeps a copy of them, which changes only after the database has.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from math import inf

from sqlalchemy import delete, select

from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.nodes.release_news import HeardState
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases import (
    production_error,
    releases,
    shadows,
    speakers,
    verdicts,
)
from hetertrain_cloud.control.releases.rollout import rollout as machine
from hetertrain_cloud.control.releases.rollout.assigned_releases import (
    AssignedReleases,
    assigned_releases,
    frames_of,
)
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet, Labels, Rollout, left_to
from hetertrain_cloud.control.releases.speakers import OwnStates, Speakers
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.schemas.production_error import FieldStatus
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.detections import COSTS
from hetertrain_core.releases.phrases import codes_of
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.standing import PRESENT, ReasonCode

ACTOR = "control plane"
_FOR_USE, _AS_SHADOW = Release.frame.is_not(None), Release.shadow_frame.is_not(None)
IS_SIGNED = (
    (_FOR_USE | _AS_SHADOW) & Release.state.in_((Phase.SHADOW, *OFFERED, Phase.TAKEN_BACK))
) | (_FOR_USE & _AS_SHADOW)
"""A shadow keeps running while its promotion waits for approval."""
ASSESS_SECONDS = 600.0
"""Without news, field errors are assessed this often, since windows expire and labels change."""
ASSESS_VEHICLES_PER_SECOND = 1000
"""A large fleet's field errors are assessed less often than its news arrives."""


class Rollouts:
    """All signed releases of a control plane. A call that the database fails can be repeated."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.revision = 0
        """Grows whenever the order of some vehicle may have changed."""
        self._revisions: dict[str, int] = {}
        self._rollouts: dict[str, Rollout] = {}
        """By digest, the newest first."""
        self._records: dict[str, dict[str, ReleaseRecord]] = {}
        """By vehicle and digest."""
        self._is_loaded = False
        self._expelled: dict[str, bool] = {}
        self._orders: dict[str, tuple[Labels, AssignedReleases]] = {}
        self._admitted: dict[str, set[str]] = {}
        """By digest, the result of ``machine.admitted``."""
        self._fields: dict[str, FieldStatus] = {}
        """By release, as they are stored."""
        self._origins: dict[str, Origin] = {}
        self._assessed_at, self._has_news = -inf, False
        self._why_kept: dict[str, str] = {}
        """By release, until the next assessment. Finding a reason reads the whole fleet."""

    def reload(self) -> None:
        """Read the verdicts again: a forgotten vehicle's have another name."""
        self._is_loaded = False

    def hear(self) -> None:
        """Catch up with the releases in the database, and store what vehicles have said."""
        queue = self._plane.live.release_news
        news = queue.peek()
        self._refresh()
        names = sorted(news)
        for start in range(0, len(names), BATCH):
            with self._plane.database.read() as transaction:
                batch = names[start : start + BATCH]
                sources = Speakers(transaction, batch, self._plane.now(), self._expelled)
            heard = {node: self._after(node, news[node], sources) for node in sources.by_node}
            changed = {n: each for n, each in heard.items() if each != self._records.get(n, {})}
            if (changes := sources.changes()) or changed:
                self._store(changed, changes)
        queue.forget(news)

    def _after(
        self, node: str, news: Sequence[HeardState], sources: Speakers
    ) -> dict[str, ReleaseRecord]:
        """Return a vehicle's records after those heartbeats that count as its own."""
        records, now, speaker = (
            self._records.get(node, {}),
            self._plane.now(),
            sources.by_node[node],
        )
        for heard in news:
            if (own := sources.own(heard)) is not None:
                records = self._with(records, own, now.timestamp())
                speaker.ignored_at = None if own.is_current else speaker.ignored_at
            elif any(self._is_new_verdict(each, records) for each in heard.state.releases):
                speaker.ignored_at = now.replace(minute=0, second=0, microsecond=0)  # Few writes.
        return records

    def _with(
        self, before: dict[str, ReleaseRecord], own: OwnStates, now: float
    ) -> dict[str, ReleaseRecord]:
        """Return a vehicle's records after one statement, and note whose word each rests on."""
        states = [
            replace(each, is_good=None)
            if own.lacks_recent and self._needs_counts(each, before)
            else each
            for each in own.states
        ]
        after = machine.hear(before, states, self._rollouts, now, is_online=own.is_current)
        for said in states:
            if (record := after.get(said.release)) and record.relayed_by != own.relayed_by:
                # A verdict or a recall outlasts later reports, so its source must too.
                recalls = ReasonCode.RECALLED in codes_of(said.why, said.codes)
                if (said.is_good, recalls) == (record.is_good, record.is_recalled):
                    after[said.release] = replace(record, relayed_by=own.relayed_by)
        return after

    def _needs_counts(self, said: ReleaseState, records: Mapping[str, ReleaseRecord]) -> bool:
        """Tell whether a detector's pass must wait for its counts, by which the fleet decides."""
        rollout, known = self._rollouts.get(said.release), records.get(said.release)
        is_detector = rollout is not None and rollout.rule and rollout.rule.metric in COSTS
        return bool(is_detector and said.is_good and not (known and known.paired))

    def _is_new_verdict(self, said: ReleaseState, records: Mapping[str, ReleaseRecord]) -> bool:
        known, rollout = records.get(said.release), self._rollouts.get(said.release)
        is_open = rollout is not None and not rollout.is_retired
        return is_open and said.is_good not in (None, known and known.is_good)

    def _drop_forgeable(self, expelled: dict[str, bool]) -> None:
        """Drop the records that a revoked gateway may have forged. Vehicles report theirs again.

        Those of a release that was rolled back stay, since its vehicles must be told.
        """
        if expelled == self._expelled:
            return
        ended = {
            d for d, r in self._rollouts.items() if r.is_retired or r.state == Phase.TAKEN_BACK
        }
        kept = [
            (
                node,
                {d: r for d, r in records.items() if d in ended or not expelled.get(r.relayed_by)},
            )
            for node, records in self._records.items()
            if any(expelled.get(each.relayed_by) for each in records.values())
        ]
        for start in range(0, len(kept), BATCH):
            self._store(dict(kept[start : start + BATCH]))
        with self._plane.database.begin() as transaction:
            speakers.free(transaction, expelled)
        self._expelled = expelled

    def advance(self) -> None:
        """Assess field errors, begin next stages, take releases back, and retire old ones."""
        with self._plane.database.read() as transaction:  # First, as their reports may be queued.
            expelled = speakers.expelled_gateways(transaction)
        self.hear()
        self._drop_forgeable(expelled)
        fleet = cache(self._read_fleet)
        by_digest: dict[str, dict[str, ReleaseRecord]] = {digest: {} for digest in self._rollouts}
        for node, records in self._records.items():
            for digest, record in records.items():
                by_digest[digest][node] = record
        self._assess(fleet, by_digest)
        for digest, rollout in self._rollouts.items():
            self._step(rollout, fleet, by_digest[digest])
        self._refresh()
        for rollout in list(machine.to_retire(list(self._rollouts.values()))):
            self._retire(rollout.name)

    def _read_fleet(self) -> Fleet:
        with self._plane.database.read() as transaction:
            return releases.active_vehicles(transaction)

    def _assess(
        self, fleet: Callable[[], Fleet], records: Mapping[str, Mapping[str, ReleaseRecord]]
    ) -> None:
        now, newest_first = self._plane.now(), list(self._rollouts.values())
        pause = (
            len(self._records) // ASSESS_VEHICLES_PER_SECOND if self._has_news else ASSESS_SECONDS
        )
        if 0 <= now.timestamp() - self._assessed_at < pause:
            return
        for place, rollout in enumerate(newest_first):
            before = self._fields[rollout.name]
            if not rollout.is_retired and rollout.state != Phase.SHADOW:
                later, own = newest_first[:place], records[rollout.digest]
                origin = self._origins[rollout.name]
                status = production_error.assess(
                    rollout, later, fleet(), own, before, now, origin=origin
                )
                self._keep(rollout, status)
        self._assessed_at, self._has_news, self._why_kept = now.timestamp(), False, {}

    def _keep(self, rollout: Rollout, status: FieldStatus) -> None:
        if status != self._fields[rollout.name]:
            with self._plane.change(ACTOR) as change:
                production_error.store(change, rollout.name, status)
            self._fields[rollout.name] = status

    def _step(
        self, rollout: Rollout, fleet: Callable[[], Fleet], records: Mapping[str, ReleaseRecord]
    ) -> None:
        status = self._fields[rollout.name]
        is_doubtful = status.state == "uncertain" and rollout.state == Phase.COMPLETE
        has_decayed = status.has_decayed or is_doubtful

        newest_first = list(self._rollouts.values())

        def why_keep() -> str:
            if not self._why_kept.get(rollout.name):
                earlier = newest_first[newest_first.index(rollout) + 1 :]
                why = machine.why_keep(rollout, earlier, fleet(), has_decayed=has_decayed)
                self._why_kept[rollout.name] = why
            return self._why_kept[rollout.name]

        vehicles = fleet() if rollout.state in (Phase.SHADOW, Phase.ROLLING_OUT) else {}
        if vehicles:
            vehicles = left_to(rollout, newest_first[: newest_first.index(rollout)], vehicles)
        measured = machine.measured_vehicles(rollout, self._earlier(rollout)) if vehicles else ()
        now = self._plane.now().timestamp()
        step = machine.step(rollout, vehicles, records, now, why_keep, measured)
        admitted = machine.admitted(step.rollout, vehicles, records) if vehicles else set()
        for node in admitted ^ self._admitted.pop(rollout.digest, set()):
            self._orders.pop(node, None)
            self.revision += 1
        if admitted:
            self._admitted[rollout.digest] = admitted
        if step.rollout != rollout:
            with self._plane.change(ACTOR) as change:
                release = change.find(Release, rollout.name)
                if release.revision == self._revisions[release.name]:  # Else a user was first.
                    releases.apply(change, release, step)
                    if release.state == Phase.TAKEN_BACK:
                        shadows.keep(change.transaction, release)
        elif status.state != "ended" and (step.why_kept or status.kept):
            kept = step.why_kept and f"{step.reason}, but it stays: {step.why_kept}"
            # The same failures must not take it back once the season is over.
            self._keep(
                rollout, status.model_copy(update={"kept": kept, "has_decayed": has_decayed})
            )

    def _earlier(self, rollout: Rollout) -> Iterator[tuple[str, ReleaseRecord]]:
        """Yield each vehicle with its records of the other releases under a release's name."""
        others = {d for d, each in self._rollouts.items() if each.job == rollout.job}
        others.discard(rollout.digest)
        for node, records in self._records.items():
            yield from ((node, record) for digest, record in records.items() if digest in others)

    def frames(self, node: str, labels: Labels, more: Sequence[bytes] = ()) -> tuple[bytes, ...]:
        """Return ``Assignment.releases`` for a vehicle, after ``hear``; see ``frames_of``."""
        if node not in self._orders or self._orders[node][0] != labels:
            self._orders[node] = labels, self._order(node, labels)
        return frames_of(self._orders[node][1], more)

    def _order(self, node: str, labels: Labels) -> AssignedReleases:
        rollouts = list(self._rollouts.values())
        admitted = [digest for digest, nodes in self._admitted.items() if node in nodes]
        return assigned_releases(node, labels, rollouts, self._records.get(node, {}), admitted)

    def _refresh(self) -> None:
        with self._plane.database.read() as transaction:
            query = select(Release.name, Release.revision).where(IS_SIGNED)
            revisions = {row.name: row.revision for row in transaction.execute(query)}
            if self._is_loaded and self._revisions == revisions:
                return
            newest = select(Release).where(IS_SIGNED).order_by(Release.number.desc(), Release.job)
            rows = transaction.scalars(newest).all()
            named = {row.name: releases.rollout_of(row) for row in rows}
            if not self._is_loaded:
                self._records = {}
                for name, node, record in verdicts.read(transaction):
                    self._records.setdefault(node, {})[named[name].digest] = record
        self._rollouts = {each.digest: each for each in named.values()}
        self._revisions = {row.name: row.revision for row in rows}
        self._fields = {row.name: production_error.status_of(row) for row in rows}
        self._origins = {row.name: row.origin for row in rows if row.tally is None}
        self._is_loaded, self._orders, self._has_news = True, {}, True
        self.revision += 1

    def _store(
        self,
        changed: dict[str, dict[str, ReleaseRecord]],
        sources: Sequence[dict[str, object]] = (),
    ) -> None:
        """Store vehicles' records, together with the result of ``Speakers.changes``."""
        rows = {}
        with self._plane.database.begin() as transaction:
            query = select(Node.name).where(releases.IS_VEHICLE, Node.name.in_(changed))
            nodes = transaction.scalars(query).all()
            for node in nodes:
                old, new = self._records.get(node, {}), changed[node]
                for digest in old.keys() | new.keys():
                    if old.get(digest) != new.get(digest):
                        rows[self._rollouts[digest].name, node] = new.get(digest)
            verdicts.write(transaction, rows)
            speakers.write(transaction, list(sources))
        for node in nodes:
            self._records[node], self._has_news = changed[node], True
            if (told := self._orders.get(node)) and told[1] != self._order(node, told[0]):
                del self._orders[node]
                self.revision += 1

    def _retire(self, name: str) -> None:
        self._is_loaded = False
        with self._plane.change(ACTOR) as change:
            release = change.find(Release, name)
            with change.to(release, "release_retired"):
                shadows.keep(change.transaction, release)
                release.tally = verdicts.tally(change.transaction, release)
            past = ReleaseVerdict.release == name, ReleaseVerdict.state.not_in(PRESENT)
            change.transaction.execute(delete(ReleaseVerdict).where(*past))
