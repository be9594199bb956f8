"""Tells depots when to check in, and knows which assignments each of them holds.

A depot is offline for most of the day, and its uplink is metered. So it lists its assignments on
each connection, and gets only those that have changed. That list also names its parked vehicles,
of which a control plane that has restarted has no heartbeat.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from sqlalchemy import select

from hetertrain.core.frames import pack
from hetertrain.wire import topics
from hetertrain.wire.cell_status import HeldAssignments, ReportWanted
from hetertrain.wire.events import Outgoing
from hetertrain_cloud.control import cells
from hetertrain_cloud.control.db.tables import Cell, Job
from hetertrain_cloud.control.plane import ControlPlane


class Depots:
    """The leader's view of the depots; its upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.of_gateway: dict[str, str] = {}
        """The depot of each gateway that belongs to one."""
        self._told: dict[str, tuple[str, bool, dict[str, bool]]] = {}
        """By depot, the digest of its rights, whether to drain, and which jobs run."""
        self._held: dict[str, Mapping[str, int]] = {}
        """By depot, the numbers of its vehicles' assignments in its last list."""
        self._unanswered: set[str] = set()

    def calls(self) -> tuple[Outgoing, ...]:
        """Read the depots again, and return a call for each whose instructions have changed."""
        with self._plane.database.read() as transaction:
            depots = transaction.scalars(select(Cell).where(Cell.is_depot)).all()
            jobs = transaction.scalars(select(Job)).all() if depots else ()
        running = {job.name: job.trains for job in jobs}
        told = {each.name: (self._rights(each), each.is_to_drain, running) for each in depots}
        before, self._told = self._told, told
        self.of_gateway = {name: each.name for each in depots for name in cells.gateway_names(each)}
        self._held = {name: held for name, held in self._held.items() if name in told}
        return tuple(call(name) for name in told if told[name] != before.get(name))

    def _rights(self, depot: Cell) -> str:
        known = self._told[depot.name][0] if depot.name in self._told else ""
        files = self._plane.acl.files(known, cells.gateway_names(depot), depot.name)
        return known if files is None else files.digest

    def on_list(self, held: HeldAssignments) -> None:
        """Take a depot's list. That of any other gateway is ignored."""
        if held.cell in self._told:
            self._held[held.cell] = held.numbers
            self._unanswered.add(held.cell)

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


def call(gateway: str, gone: tuple[str, ...] = ()) -> Outgoing:
    """Return the message that makes a gateway report, and a depot check in."""
    return Outgoing(topics.inbox(gateway), pack(ReportWanted(gone=gone)))
