"""Relays the control plane's queries to a cell's own broker: statistics, inventories and logs.

Vehicles verify the queries themselves, and the control plane repeats its queries, so the
gateway stores nothing. It also passes on heartbeats of vehicles without a job, which its report on
the cell leaves out: else nobody would know where to ask them.
"""

from typing import get_args

from hetertrain_core.base.errors import FrameError
from hetertrain_core.link.held_orders import Numbered
from hetertrain_core.link.upstream import Channel
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.inventory import Inventory, InventoryRequest
from hetertrain_core.protocol.exchanges.queries import Question, Reply, ReplyTaken
from hetertrain_core.protocol.exchanges.reports import LogLines, LogRequest
from hetertrain_core.protocol.frames import carries, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import CELL_NODES_MAX
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.interface import Relay

REQUESTS = (Question, ReplyTaken, InventoryRequest, LogRequest)
FRAME_BYTES_MAX, ORDER_BYTES_MAX = 16 << 10, 128 << 10
ANSWER_BYTES_MAX = {Reply: FRAME_BYTES_MAX, Inventory: FRAME_BYTES_MAX, LogLines: 64 << 10}
JOBLESS_SECONDS = 60.0
"""Such a vehicle's heartbeat is passed on so often at most."""


class CellQueries(Relay):
    """One gateway's relay, between its cell's link (south) and the cloud's (north)."""

    def __init__(self, gateway: str, job: str, north: Channel, south: Channel) -> None:
        self._gateway, self._job, self._north, self._south = gateway, job, north, south
        self.subscriptions = (topics.log(topics.ANY),)
        if job != topics.NO_JOB:
            self.subscriptions += (topics.state(topics.ANY, topics.NO_JOB, gateway),)
        self._asked: dict[str, None] = {}
        """Vehicles that owe a reply. Several gateways may share a broker, and hear all replies."""
        self._told: set[str] = set()
        self._told_until = 0.0

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        """Take what comes from the cloud; False: it is about something else."""
        if not isinstance(event, mqtt.Received):
            return False
        try:
            message = any(carries(event.frame, kind) for kind in REQUESTS) and unpack(event.frame)
        except FrameError:
            return False
        if not isinstance(message, REQUESTS) or message.node == self._gateway:
            return False
        if not isinstance(message, ReplyTaken):
            self._asked.pop(message.node, None)
            self._asked[message.node] = None
            if len(self._asked) > CELL_NODES_MAX:
                del self._asked[next(iter(self._asked))]
        self._south.publish((Outgoing(topics.inbox(message.node), event.frame),))
        return True

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        """Take what comes from the cell; False: it is about something else."""
        if not isinstance(event, mqtt.Received):
            return False
        match event.topic.removeprefix(f"{topics.ROOT}/").split("/"):
            case ["node", node, "log"]:
                for answer, bytes_max in ANSWER_BYTES_MAX.items():
                    if node in self._asked and carries(event.frame, answer):
                        self._relay(event.frame, bytes_max)
                for kind in get_args(Numbered):  # The vehicle returns an order that it holds.
                    if carries(event.frame, kind) and self._is_due(f"{node} {kind.__name__}", now):
                        self._relay(event.frame, ORDER_BYTES_MAX)
            case ["node", node, "state", topics.NO_JOB, _] if self._job != topics.NO_JOB:
                if self._is_due(node, now):
                    self._relay(event.frame)
            case _:
                return False
        return True

    def _is_due(self, subject: str, now: float) -> bool:
        """Let one frame about a subject pass in each period, to spare the uplink."""
        if now >= self._told_until:
            self._told, self._told_until = set(), now + JOBLESS_SECONDS
        is_due = subject not in self._told and len(self._told) < CELL_NODES_MAX
        if is_due:
            self._told.add(subject)
        return is_due

    def _relay(self, frame: bytes, bytes_max: int = FRAME_BYTES_MAX) -> None:
        if 0 < len(frame) <= bytes_max:
            self._north.publish((Outgoing(topics.log(self._gateway), frame),))
