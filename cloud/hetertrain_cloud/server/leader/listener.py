"""Takes what the control plane hears from the broker: heartbeats, statuses, reports and logs."""

import re
import time
from collections.abc import Callable, Iterable

from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.control.broker.own_role import complete_role
from hetertrain_cloud.control.nodes.fleet import members_known
from hetertrain_cloud.control.nodes.node_logs import FRAME_BYTES_MAX, NodeLogs
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.server.leader.depots import call
from hetertrain_cloud.server.leader.relayed_renewals import RelayedRenewals
from hetertrain_cloud.server.leader.returned_orders import ReturnedOrders
from hetertrain_core.base.errors import FrameError, TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.link.outdated import OutdatedNodes
from hetertrain_core.link.service import Mailbox, Stop
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import CellStatus, HeldAssignments, expanded
from hetertrain_core.protocol.exchanges.inventory import Inventory
from hetertrain_core.protocol.exchanges.renewal import RenewalRequest
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus, LogLines, LogRequest
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import Message, unpack
from hetertrain_core.protocol.messages import Assignment, JobOrder, NodeState
from hetertrain_core.transport import mqtt

IDLE_SECONDS = 30.0


class Listener:
    """Keeps the live fleet current. One thread calls ``run``; any may call the rest."""

    def __init__(
        self,
        plane: ControlPlane,
        connection: mqtt.Connection,
        logs: NodeLogs,
        hear_statistics: Callable[[str, Message], bool],
        returned_orders: ReturnedOrders,
    ) -> None:
        """``hear_statistics`` takes a topic and a message, if that is about a question."""
        self._hear_statistics = hear_statistics
        self._plane, self._live, self._database = plane, plane.live, plane.database
        self._connection, self._logs = connection, logs
        self._log = get_logger(part="control")
        self._mailbox: Mailbox[mqtt.Event] = Mailbox()
        self._returned: set[str] = set()
        self._outdated = OutdatedNodes()
        self._called: set[str] = set()
        """The gateways that were asked for a report on this connection."""
        self._held: dict[tuple[str, int], HeldAssignments] = {}
        self._refused: set[str] = set()
        self._inventories: dict[str, Inventory] = {}
        self.returned_orders = returned_orders
        self.renewals = RelayedRenewals(plane)
        self.num_connections = 0
        """How often the broker was reached; each time, it may have lost what it retained."""

    def put(self, event: mqtt.Event) -> None:
        """Queue an event of the connection."""
        self._mailbox.put(event)

    def stop(self) -> None:
        """End ``run``."""
        self._mailbox.close()
        self._mailbox.stop()

    def take_returned(self) -> set[str]:
        """Return the gateways that are back since the last call, and may have missed orders."""
        return {self._returned.pop() for _ in range(len(self._returned))}

    def take_held(self) -> list[HeldAssignments]:
        """Return the parts of depots' lists that have come since the last call, in order."""
        return [self._held.pop(key) for key in sorted(self._held)]

    def take_refused(self) -> set[str]:
        """Return the vehicles whose assignments the broker has refused since the last call."""
        return {self._refused.pop() for _ in range(len(self._refused))}

    def take_inventories(self) -> list[Inventory]:
        """Return the inventories that have come since the last call."""
        return [self._inventories.popitem()[1] for _ in range(len(self._inventories))]

    def run(self) -> None:
        """Take events until ``stop``.

        Raises:
            TransportError: the broker has refused us for good.
        """
        while True:
            match event := self._mailbox.take(time.monotonic() + IDLE_SECONDS):
                case Stop():
                    return
                case mqtt.Received(topic, frame):
                    self._take(topic, frame, is_retained=event.is_retained)
                case mqtt.Connected():
                    self._live.broker_error, self._plane.broker_lost_at = "", None
                    self.num_connections += 1
                    self._called.clear()
                    self._plane.access_changed.set()
                    self._log.info("broker_connected")
                case mqtt.Disconnected(reason, is_final):
                    self._live.broker_error = reason
                    self._plane.broker_lost_at = self._plane.broker_lost_at or self._plane.now()
                    self._log.warning("broker_disconnected", **event.logged())
                    if is_final:
                        raise TransportError(reason)
                case mqtt.Denied(what, reason):
                    self._log.error(event.log_event, what=what, reason=reason)
                    if found := re.fullmatch(f"publish on {topics.jobs('([^/]+)')}", what):
                        self._refused.add(found[1])
                    if self._plane.broker_kind == "mosquitto":
                        self._connection.publish(complete_role(what))
                case _:
                    pass  # Deliveries, and the passing of time.

    def _take(self, topic: str, frame: bytes, *, is_retained: bool = False) -> None:
        try:
            message = unpack(frame)
        except FrameError as error:
            # A probe is empty, and the protocol says to ignore a message of an unknown kind.
            is_expected = not frame or topics.is_check(topic) or error.reason == "kind"
            report = self._log.debug if is_expected else self._log.warning
            report("frame_refused", topic=topic[:128], reason=error.reason, detail=str(error))
        else:
            self._take_message(topic, message, len(frame), is_retained=is_retained)

    def _take_message(
        self, topic: str, message: Message, num_bytes: int, *, is_retained: bool
    ) -> None:
        match message:
            case NodeState() if topic == topics.state(message.node, message.job, message.cell):
                self._hear_state(message, is_retained=is_retained)
            case AggregatorStatus() if topic == topics.status(message.job, message.cell):
                self._live.on_status(message)
            case CellStatus() if topic == topics.members(message.job, message.cell):
                self.hear_members(message)
            case HeldAssignments() if topic == topics.members(topics.NO_JOB, message.cell):
                self._held[message.cell, message.part] = message
            case Assignment() | JobOrder() | LogRequest() | CellList():
                self.returned_orders.hear(message)  # Also the list that the broker retains.
            case RenewalRequest() if sender := topics.log_owner(topic):
                self.renewals.hear(sender, message)
            case LogLines() | Inventory() if self._may_answer(topic, message):
                self._hear_answer(topic, message, num_bytes)
            case _ if not self._hear_statistics(topic, message):
                self._log.warning("frame_refused", topic=topic[:128], reason="misplaced")

    def _hear_state(self, state: NodeState, *, is_retained: bool) -> None:
        self._live.see(state, is_retained=is_retained)
        # An outdated node without a job has no aggregator to tell it.
        if notice := self._outdated.on_heartbeat(state, self._live.clock()):
            self._connection.publish((notice,))
        self._call_once(state)
        self._hear_guests(topics.CLOUD_CELL, (state.node,))

    def _hear_guests(self, via: str, nodes: Iterable[str]) -> None:
        if self._plane.leadership.term is not None:
            self._plane.guests.hear(via, nodes)

    def _call_once(self, state: NodeState) -> None:
        """Ask a gateway for its report, which could otherwise take an hour."""
        if state.reports_cell and state.is_online and state.node not in self._called:
            self._called.add(state.node)
            self._connection.publish((call(state.node),))

    def _hear_answer(self, topic: str, answer: LogLines | Inventory, num_bytes: int) -> None:
        if isinstance(answer, Inventory):
            if answer.digest and self._plane.leadership.term is not None:
                self._inventories[answer.node] = answer
        elif num_bytes > FRAME_BYTES_MAX or not self._logs.accept(answer):
            is_alone = len(self._plane.leadership.members()) <= 1  # Else another asked.
            report = self._log.warning if is_alone else self._log.debug
            report("frame_refused", topic=topic[:128], reason="unasked")

    def _may_answer(self, topic: str, answer: LogLines | Inventory) -> bool:
        """Tell whether the sender is the node, its gateway, or one that was asked for its log."""
        seen = self._live.node(answer.node)
        senders = {answer.node, *([seen.via] if seen and seen.via else ())}
        if isinstance(answer, LogLines):
            senders |= self._logs.gateways(answer.node)
        return topic in map(topics.log, senders)

    def hear_members(self, report: CellStatus) -> None:
        """Take a gateway's report on its cell, as far as its nodes are enrolled."""
        if not self._live.expects(report):
            return
        try:
            entries = expanded(report.payload)
            names = [each.node for each in entries]
            with self._database.read() as transaction:
                known = members_known(transaction, report.cell, names)
        except (FrameError, SQLAlchemyError) as error:  # The gateway repeats its report.
            self._log.warning("members_not_taken", cell=report.cell, error=str(error))
            return
        self._hear_guests(report.cell, known)
        if report.is_back or not self._live.has_own_broker(report.cell):
            self._returned.add(report.cell)
        self._live.on_relayed(report, (each for each in entries if each.node in known))
