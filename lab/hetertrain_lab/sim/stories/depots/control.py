"""Stands for the control plane towards depots: it speaks the real messages, and has no database."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import (
    CellStatus,
    HeldAssignments,
    ReportWanted,
    StatusTaken,
    expanded,
)
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.frames import Message, pack, unpack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, NodeState, WantedJob
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.network import VirtualLink
from hetertrain_lab.sim.processes import CLOUD_SHAPE, JOB
from hetertrain_lab.sim.stories.depots.depot import Depot
from hetertrain_lab.sim.stories.releases.cloud import ReleaseCloud
from hetertrain_lab.sim.world import World


class SimulatedControlPlane:
    """Takes the depots' reports, serves files, and repeats assignments until they are confirmed."""

    def __init__(
        self, fleet: World, depots: Sequence[Depot], releases: ReleaseCloud, revoked: set[str]
    ) -> None:
        self._clock, self._releases, self._revoked = fleet.clock, releases, revoked
        self._depots = {gateway.name: depot for depot in depots for gateway in depot.gateways}
        heard = (
            topics.members(topics.ANY, topics.ANY),
            topics.files(topics.ANY, topics.CLOUD_CELL),
        )
        self._link = VirtualLink(fleet.broker, "control", heard, self._take, CLOUD_SHAPE)
        self._files = FileServer(releases.folder, self._link.publish)
        self._numbers = count(1)
        self._vehicles: defaultdict[str, dict[str, None]] = defaultdict(dict)
        """By depot, the vehicles that it has reported."""
        self.assigned: dict[str, Assignment] = {}
        self.unconfirmed = {depot.name for depot in depots}
        """The depots that may lack an order."""

    def tick(self) -> None:
        """Send the assignments that have changed, and call the depots that owe a confirmation."""
        if not self._link.is_connected:
            self._link.connect()
            return
        for depot, vehicles in self._vehicles.items():
            for node in vehicles:
                before, order = self.assigned.get(node), self._order(node)
                if order is None:
                    self.assigned.pop(node, None)
                elif before is None or replace(before, number=0) != order:
                    order = self.assigned[node] = replace(order, number=next(self._numbers))
                    self._send(depot, order)
                if self.assigned.get(node) is not before:
                    self.unconfirmed.add(depot)
        for depot in sorted(self.unconfirmed):
            self._send(depot, ReportWanted())

    def _order(self, node: str) -> Assignment | None:
        if node in self._releases.fleet:
            return self._releases.order(node, 0.0)
        jobs = (WantedJob(job=JOB),)
        return None if node in self._revoked else Assignment(node=node, number=0, jobs=jobs)

    def _send(self, gateway: str, message: Message) -> None:
        self._link.publish((Outgoing(topics.inbox(gateway), pack(message)),))

    def _take(self, event: mqtt.Event) -> None:
        match event:
            case mqtt.Delivered(token):
                self._files.delivered(token)
            case mqtt.Disconnected():
                self._files.disconnected()
            case mqtt.Received(topic, frame):
                match message := unpack(frame):
                    case FileRequest() if self._releases.serves(message.file):
                        self._files.receive(topic, frame)
                    case CellStatus():
                        self._take_report(message)
                    case HeldAssignments():
                        self._take_list(message)

    def _take_report(self, report: CellStatus) -> None:
        """A small cell's report has one part."""
        for entry in expanded(report.payload):
            self._vehicles[self._depots[report.cell].name][entry.node] = None
            if entry.node in self._releases.fleet:
                state = unpack_as(NodeState, entry.frame)
                now = self._clock.now
                self._releases.hear(entry.node, state.releases, now, is_online=entry.is_present)
        self._send(report.cell, StatusTaken(number=report.number, allows_quiet=True))

    def _take_list(self, held: HeldAssignments) -> None:
        own = (self.assigned[node] for node in self._vehicles[held.cell] if node in self.assigned)
        lacking = [order for order in own if held.numbers.get(order.node) != order.number]
        for order in lacking:
            self._send(held.cell, order)
        if gone := tuple(sorted(held.numbers.keys() & self._revoked)):
            self._send(held.cell, ReportWanted(gone=gone))
        (self.unconfirmed.add if lacking or gone else self.unconfirmed.discard)(held.cell)
