"""Tells depots when to check in, and knows which assignments each of them holds.

A depot is offline for most of the day, and its uplink is metered. So it lists its assignments on
each connection, and gets only those that have changed. That list also names its parked vehicles,
of which a control plane that has restarted has no heartbeat.

The leader also adds to each depot's record (``control.depots``) what only the broker tells, and
calls a connected depot until it has confirmed its orders.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from sqlalchemy import select, update

from hetertrain_cloud.control import depots as records
from hetertrain_cloud.control import shards
from hetertrain_cloud.control.db.tables import BrokerGuest, Job, Shard
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_core.identity.check_in import DEPOT_CHECK_IN_SECONDS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import (
    DEPOT_VEHICLES_MAX,
    HeldAssignments,
    ReportWanted,
)
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing

CHECK_IN_PATIENCE = timedelta(seconds=90)
"""A depot checks in whenever it lists its assignments, but may pause for a minute first."""
CHECK_IN_LEAD, CHECK_IN_LAG = timedelta(seconds=5), timedelta(seconds=15)
"""That check-in may be stored so much earlier or later than the list is taken."""
CALL_PAUSE_MIN, CALL_PAUSE_MAX = timedelta(seconds=4), timedelta(seconds=DEPOT_CHECK_IN_SECONDS)
"""Calls for the same reason are repeated after a pause that doubles."""


@dataclass(slots=True)
class _Connection:
    """What a depot owes on its present connection."""

    lists: tuple[datetime, datetime] | None = None
    """The times of its first and its latest list since its last check-in."""
    reason: object = None
    """Why it was last called."""
    call_at: datetime | None = None
    pause: timedelta = CALL_PAUSE_MIN

    def is_mute(self, now: datetime) -> bool:
        """Tell whether it has answered twice without checking in. A link that has died unnoticed
        gives no second answer.
        """
        if self.lists is None:
            return False
        first, latest = self.lists
        return latest - first >= CHECK_IN_PATIENCE and now - latest >= CHECK_IN_LAG

    def should_call(self, reason: object, now: datetime) -> bool:
        """Tell whether a call for this reason is due, and if so, schedule the next one."""
        if reason != self.reason:
            self.reason, self.call_at, self.pause = reason, None, CALL_PAUSE_MIN
        if self.call_at is not None and now < self.call_at:
            return False
        self.call_at, self.pause = now + self.pause, min(2 * self.pause, CALL_PAUSE_MAX)
        return True


class Depots:
    """The leader's view of the depots; its upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.of_gateway: dict[str, str] = {}
        """The depot of each gateway that belongs to one."""
        self._told: dict[str, tuple[str, bool, dict[str, bool]]] = {}
        """By depot, the digest of its rights, whether to drain, and which jobs run."""
        self._held: dict[str, Mapping[str, int | None]] = {}
        """By depot, the numbers of its vehicles' assignments in its last list. None stands for a
        vehicle for which a cut list had no room."""
        self._parts: dict[str, list[HeldAssignments]] = {}
        """By depot, the beginning of a list."""
        self._unanswered: set[str] = set()
        self._connections: dict[str, _Connection] = {}

    def calls(self) -> tuple[Outgoing, ...]:
        """Read the depots again, and return a call for each whose instructions have changed."""
        with self._plane.database.read() as transaction:
            depots = transaction.scalars(select(Shard).where(Shard.is_depot)).all()
            jobs = transaction.scalars(select(Job)).all() if depots else ()
        running = {job.name: job.trains for job in jobs}
        told = {each.name: (self._rights(each), each.is_to_drain, running) for each in depots}
        before, self._told = self._told, told
        self.of_gateway = {
            name: each.name for each in depots for name in shards.gateway_names(each)
        }
        self._held = {name: held for name, held in self._held.items() if name in told}
        return tuple(call(name) for name in told if told[name] != before.get(name))

    def _rights(self, depot: Shard) -> str:
        known = self._told[depot.name][0] if depot.name in self._told else ""
        files = self._plane.acl.files(known, shards.gateway_names(depot), depot.name)
        return known if files is None else files.digest

    def on_list(self, held: HeldAssignments) -> None:
        """Take a part of a depot's list. That of any other gateway is ignored."""
        depot = held.cell
        parts = [*(self._parts.pop(depot, ()) if held.part else ()), held]
        if depot not in self._told or len(parts) != held.part + 1:
            return  # A part is lost, and the next call brings a new list.
        if len(parts) < held.parts:
            self._parts[depot] = parts
            return
        numbers = {node: number for each in parts for node, number in each.numbers.items()}
        link, now = self._connections.setdefault(depot, _Connection()), self._plane.now()
        is_cut = not held.parts and len(numbers) == DEPOT_VEHICLES_MAX
        link.lists = link.lists[0] if link.lists else now, now
        self._held[depot] = {**dict.fromkeys(self._guests(depot) if is_cut else ()), **numbers}
        self._unanswered.add(depot)

    def _guests(self, depot: str) -> Sequence[str]:
        with self._plane.database.read() as transaction:
            return transaction.scalars(select(BrokerGuest.node).filter_by(broker=depot)).all()

    def confirm(self, depot: str, number: int) -> None:
        """Record that a depot holds the assignments that follow from the orders up to a number."""
        with self._plane.database.begin() as transaction:
            records.note_heard(transaction, depot, Shard.assignments_heard, number)

    def review(self) -> tuple[Outgoing, ...]:
        """Store what the depots' heartbeats say, and return a call for each that owes an answer."""
        plane, live, now = self._plane, self._plane.live, self._plane.now()
        if not self._told or live.broker_error:
            return ()
        before = self._connections
        self._connections = {
            n: before.get(n, _Connection()) for n in self._told if live.is_online(n)
        }
        for name in before.keys() - self._connections.keys():
            self._note_end(name, now)
        if not self._connections:
            return ()
        with plane.database.read() as transaction:
            rows = transaction.scalars(select(Shard).where(Shard.name.in_(self._connections))).all()
            shown = {
                each.name: each
                for each in records.read(transaction, live, now, names=self._connections)
            }
        calls = []
        for cell in (each for each in rows if each.name in shown):
            link = self._connections[cell.name]
            if (
                link.lists
                and cell.checked_in_at
                and cell.checked_in_at >= link.lists[0] - CHECK_IN_LEAD
            ):
                link.lists = None
            if news := records.news(cell, shown[cell.name], live, is_mute=link.is_mute(now)):
                # A check-in since the row was read knows better.
                same = update(Shard).filter_by(name=cell.name, checked_in_at=cell.checked_in_at)
                with plane.database.begin() as transaction:
                    transaction.execute(same.values(news))
            if any(reason := _owed(cell, shown[cell.name], link, now)) and link.should_call(
                reason, now
            ):
                calls.append(call(cell.name))
        return tuple(calls)

    def _note_end(self, depot: str, now: datetime) -> None:
        """Store when a link ended: at its last will, or without one at its last heartbeat."""
        live = self._plane.live
        if (seen := live.node(depot)) is not None and not seen.is_retained:
            at = now - timedelta(seconds=live.clock() - seen.at)
            earlier = update(Shard).where(Shard.name == depot, Shard.seen_at < at)
            with self._plane.database.begin() as transaction:
                transaction.execute(earlier.values(seen_at=at))

    def holding(self, node: str) -> set[str]:
        """Return the depots that keep a vehicle's assignment."""
        return {name for name, held in self._held.items() if node in held}

    def pop_lists(self, gateways: Mapping[str, str]) -> Iterator[tuple[str, dict[str, int | None]]]:
        """Yield each depot that has sent a list since the last call, with its vehicles' numbers.

        Args:
            gateways: the gateway or depot that has last reported each vehicle. A depot's vehicle
                that its list lacks has the number None.
        """
        while self._unanswered:
            name = self._unanswered.pop()
            heard = dict.fromkeys(node for node, via in gateways.items() if via == name)
            yield name, {**heard, **self._held.get(name, {})}


def _owed(cell: Shard, record: DepotShown, link: _Connection, now: datetime) -> tuple[object, ...]:
    """Return the reasons to call a depot, each of which is false if it does not apply."""
    # A full disk saves no order, so the pauses start again when a problem ends.
    problems = sorted(cell.problems)
    orders = [(each.kind, each.count, each.at, problems) for each in record.unconfirmed]
    if link.lists is None:
        # The hour keeps a replayed check-in from causing many calls on a metered link.
        return orders, cell.refusal and now.replace(minute=0, second=0, microsecond=0)
    first, latest = link.lists
    return orders, latest < first + CHECK_IN_PATIENCE <= now and first


def call(gateway: str, gone: tuple[str, ...] = ()) -> Outgoing:
    """Return the message that makes a gateway report, and a depot check in."""
    return Outgoing(topics.inbox(gateway), pack(ReportWanted(gone=gone)))
