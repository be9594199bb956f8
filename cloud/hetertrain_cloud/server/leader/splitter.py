"""Assigns each vehicle to one of the running jobs, and stores that for restarts and other replicas.

``jobs.split`` says how many vehicles move. This module chooses them, and learns from
heartbeats which jobs a vehicle does not take. It reads only what a pinned vehicle discloses: its
job, cell, refusals and count of updates, and whether it is online.
"""

import json
import zlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence, Set
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cache, partial
from itertools import groupby

from sqlalchemy import Text, cast, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import Job, Node, Shard
from hetertrain_cloud.control.jobs.split import Group, JobContest, Options
from hetertrain_cloud.control.nodes.live import LastHeartbeat
from hetertrain_cloud.control.nodes.share import STORED, Share, is_awake
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import gateway_name
from hetertrain_core.protocol.software import OUTDATED

PATIENCE = timedelta(minutes=5)
"""A vehicle that is online and ignores its assignment for so long does not take that job. Its own
settings may name a job."""
REREAD = timedelta(hours=1)
"""The whole fleet is read at least this often, to find the vehicles that have become dormant."""


@dataclass(slots=True)
class ActiveVehicle:
    """An active vehicle whose agent is not outdated."""

    labels: str
    """As JSON."""
    share: Share
    stored: Share
    """What the database has."""
    seen_at: datetime | None
    is_awake: bool
    group: Group | None = None
    """None: it counts for no job, because it is dormant or all its jobs exclude it."""


class Splitter:
    """The leader's view of the split; its upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane, self._live = plane, plane.live
        self.vehicles: dict[str, ActiveVehicle] = {}
        self._groups: defaultdict[Group, set[str]] = defaultdict(set)
        self._touched: set[str] = set()
        """The vehicles that were read or have changed since the last ``settle``."""
        self._astray: dict[str, tuple[str, datetime, datetime]] = {}
        """By vehicle, the job that it ignores, and when it was first and last heard to."""
        self._heard = 0
        self._read_at: datetime | None = None
        self._cells: list[str] = []
        """The names of the data centre's cells."""
        self._take_jobs(())

    @property
    def is_outdated(self) -> bool:
        """Whether the whole fleet must be read."""
        return self._read_at is None or abs(self._plane.now() - self._read_at) >= REREAD

    def read(
        self, transaction: Transaction, jobs: Sequence[Job], names: Collection[str] | None
    ) -> None:
        """Read the named nodes again. None reads all, and is required after a job has changed."""
        now, self._cells = self._plane.now(), list(transaction.scalars(select(Shard.name)))
        excluded = {job.name: frozenset(job.excluded or ()) for job in jobs}
        if names is None or excluded != self._excluded:
            self._take_jobs(jobs)
            self.vehicles, self._groups = {}, defaultdict(set)
            self._heard, self._read_at, names = 0, now, None
        for name in names or ():
            if name in self.vehicles:
                self._join(name, None)
                del self.vehicles[name]
        query = select(Node.name, cast(Node.labels, Text), STORED, Node.seen_at, is_awake(now))
        # An outdated agent gets no assignment, because it could misread one and delete its models.
        is_supported = Node.software.is_(None) | Node.software.not_in(OUTDATED)
        query = query.where(Node.state == "active", Node.role == "vehicle", is_supported)
        batches = _batches(sorted(names or ()))
        for each in [query] if names is None else [query.where(Node.name.in_(b)) for b in batches]:
            for name, labels, text, seen_at, awake in transaction.connection().execute(each):
                stored = Share.read(text)
                share = self._known(stored, self._excluding.get(name, frozenset()))
                self.vehicles[name] = ActiveVehicle(labels, share, stored, seen_at, awake)
                self._regroup(name)

    def _take_jobs(self, jobs: Sequence[Job]) -> None:
        contest, names = JobContest(jobs), frozenset(job.name for job in jobs)
        self._contest, self._names = contest, names
        self._excluded = {job.name: frozenset(job.excluded or ()) for job in jobs}
        self._excluding: dict[str, frozenset[str]] = {}
        for job, nodes in self._excluded.items():
            self._excluding |= {n: self._excluding.get(n, frozenset()) | {job} for n in nodes}

        def known(share: Share, excluded: frozenset[str]) -> Share:
            # A job that is created again under its name has nothing to do with the deleted one.
            order = tuple(job for job in share.order if job in names)
            return Share(share.job, order, share.declined & names, excluded, share.lost)

        self._known = cache(known)
        self._group = cache(lambda labels, share: contest.group(json.loads(labels), share))

    def settle(self) -> set[str]:
        """Take the newest heartbeats, move vehicles where that is due, and store their shares.

        Returns:
            The vehicles that were read or have changed since the last call.

        Raises:
            SQLAlchemyError: the database cannot be reached; the whole fleet must then be read.
        """
        self._heard, states, _ = self._live.since(self._heard)
        heard = [state.node for state in states if state.node in self.vehicles]
        for name, (seen, is_online) in zip(heard, self._live.presence(heard), strict=True):
            if seen is not None and is_online:
                self._hear(name, seen)
            else:
                self._astray.pop(name, None)
        if not self._touched:
            return set()
        sizes = {group: len(names) for group, names in self._groups.items() if names}
        for (options, source, target), num in self._contest.moves(sizes).items():
            moved = cache(partial(Share.moved_to, job=target))
            for name in self._choose(options, source, target, num):
                vehicle = self.vehicles[name]
                vehicle.share = moved(vehicle.share)
                self._join(name, (options, target))
        touched, self._touched = self._touched & self.vehicles.keys(), set()
        self._store(touched)
        return touched

    def _hear(self, name: str, seen: LastHeartbeat) -> None:
        vehicle, state = self.vehicles[name], seen.state
        share = vehicle.share
        declined = share.declined - self._lifted(share, seen)
        declined |= state.refused_jobs.keys() & self._names
        if seen.via and self._is_roadside(seen):  # Its settings name that gateway's job.
            declined = self._names - {state.job}
        elif self._ignores(name, share.job, state.job):
            declined |= {share.job}
        if declined == share.declined and vehicle.is_awake:
            return
        vehicle.share, vehicle.is_awake = replace(share, declined=declined), True
        if state.job in share.declined - declined:  # It has gone back there by itself.
            vehicle.share = vehicle.share.moved_to(state.job)
        self._regroup(name)

    def _lifted(self, share: Share, seen: LastHeartbeat) -> Set[str]:
        """Name the jobs that a vehicle no longer declines, unless its heartbeat says so again.

        An agent forgets its failures at each start, and tries those jobs again. So a job that it
        tries before its present one stays declined until the vehicle has made an update for it.
        """
        state, order = seen.state, share.order
        if not state.updates:
            return set()
        return share.declined - set(
            order[: order.index(state.job)] if state.job in order else order
        )

    def _ignores(self, name: str, assigned: str, actual: str) -> bool:
        """Tell whether a vehicle has stayed away from its job for ``PATIENCE``."""
        if assigned in ("", actual):
            self._astray.pop(name, None)
            return False
        now = self._plane.now()
        job, since, last = self._astray.get(name, ("", now, now))
        if job != assigned or now - last > 2 * PATIENCE:  # It was away, and left no last will.
            since = now
        self._astray[name] = assigned, since, now
        return now - since >= PATIENCE

    def _is_roadside(self, seen: LastHeartbeat) -> bool:
        """Tell whether a vehicle is in the cell of a gateway that serves only its present job."""
        state = seen.state
        in_centre = (state.cell == gateway_name(cell, state.job) for cell in self._cells)
        return state.cell != topics.CLOUD_CELL and not any(in_centre)

    def _regroup(self, name: str) -> None:
        """Put a vehicle into the group that its labels and refusals allow."""
        vehicle = self.vehicles[name]
        share = vehicle.share
        group: Group = self._group(vehicle.labels, share)
        if group[0] and vehicle.is_awake:
            vehicle.share = share if group[1] else share.vacated()
            self._join(name, group)
            return
        # It counts for no job, and stays where it is if it can.
        options = group[0] or self._group(vehicle.labels, replace(share, excluded=frozenset()))[0]
        tried = (job for job in (share.job, *share.order, *options) if job in options)
        vehicle.share = share.moved_to(next(tried, ""))
        self._join(name, None)

    def _join(self, name: str, group: Group | None) -> None:
        vehicle = self.vehicles[name]
        if vehicle.group is not None:
            self._groups[vehicle.group].discard(name)
        if group is not None:
            self._groups[group].add(name)
        vehicle.group = group
        self._touched.add(name)

    def _choose(self, options: Options, source: str, target: str, num: int) -> list[str]:
        """Choose ``num`` vehicles of a group for the job ``target``.

        Those come first that have worked on it last, and those last that would lose their gateway
        or their work for a third job. Among equals, the choice is spread evenly over labels and
        over how recently they were heard, so that jobs get comparable fleets.
        """
        names = list(self._groups[options, source])
        if num == len(names):
            return names
        week_ago = self._plane.now() - timedelta(seconds=RECIPE.schedule.fleet_seconds)
        ranked = []
        for name, (seen, is_online) in zip(names, self._live.presence(names), strict=True):
            vehicle = self.vehicles[name]
            had = (*([seen.state.job] if seen else ()), *vehicle.share.order)
            last = next((job for job in had if job in options and job != source), "")
            is_served = seen is not None and seen.state.job != target and self._is_roadside(seen)
            cost = is_served, vehicle.share.lost != target, last != target, last != ""
            is_recent = vehicle.seen_at is not None and vehicle.seen_at > week_ago
            kind = not is_online, not (is_online or is_recent), vehicle.labels
            ranked.append((cost, kind, zlib.crc32(name.encode()), name))
        chosen: list[str] = []
        for _, each in groupby(sorted(ranked), lambda row: row[0]):
            equal = [row[-1] for row in each]
            wanted = min(num - len(chosen), len(equal))
            chosen += [equal[(2 * i + 1) * len(equal) // (2 * wanted)] for i in range(wanted)]
        return chosen

    def _store(self, names: Collection[str]) -> None:
        """Write the shares that have changed, in one transaction: a split is never half stored."""
        changed: defaultdict[Share, list[str]] = defaultdict(list)
        arrivals = Counter[str]()
        for name in sorted(names):
            vehicle = self.vehicles[name]
            share, before = vehicle.share, vehicle.stored
            if share != before:
                changed[share].append(name)
            is_contested = before.job or (vehicle.seen_at and len(self._contest.jobs) > 1)
            if share.job not in ("", before.job) and is_contested:
                arrivals[share.job] += 1
            vehicle.stored = share
        if not changed:
            return
        self._plane.num_share_writes += 1
        with self._plane.change("control plane") as change:
            for share, holders in changed.items():
                for batch in _batches(holders):
                    rows = update(Node).where(Node.name.in_(batch)).values(share=share.stored())
                    change.transaction.connection().execute(rows)
            # These entries also make supervisors tell the aggregators (``server.exclusions``).
            for job, num in sorted(arrivals.items()):
                change.record("job_received_nodes", Job.noun(), job, after={"vehicles": num})


def _batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    return (names[start : start + BATCH] for start in range(0, len(names), BATCH))
