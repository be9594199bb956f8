"""An aggregator's nodes as its driver sees them: the ``Downlink``, its connection, and what was
refused.

Cloud and gateway are both aggregators, of the fleet and of a cell. Either owns one ``Cell``: it
brings what nodes say to the core's machines, sends what the machines answer, and counts and logs
every refusal with its reason. The other end of a link is ``upstream``.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from hetertrain_core.base.errors import TransportError
from hetertrain_core.base.logging import Logger
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.link.downlink.downlink import Downlink, DownlinkEvent, DownlinkReady
from hetertrain_core.link.upstream import Channel
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.link_events import FrameRefused, TransferDeferred
from hetertrain_core.protocol.messages import Content, Flushed, NodeState, Receipt, Sync, Verdict
from hetertrain_core.protocol.model import Model
from hetertrain_core.transport import mqtt

_NO_DIGITS = str.maketrans("", "", "0123456789")
"""Memory, times and places in data differ from one failure to the next."""
Event = NodeState | NodeGone | Flushed | Content | EvaluationReport
Refusal = Verdict | FrameRefused


class Cell:
    """The nodes of one aggregator; the thread that owns the machine owns it too."""

    def __init__(
        self,
        downlink: Downlink,
        link: Channel,
        on_event: Callable[[Event, float], None],
        log: Logger,
        on_refused: Callable[[Refusal], None] = lambda _refusal: None,
    ) -> None:
        self.downlink = downlink
        self.evaluation = downlink.evaluation
        self.link = link
        self.refused: Counter[str] = Counter()
        self.wakes_at = 0.0
        self.is_connected = True
        """Until the connection says otherwise; then nothing is sent. Nodes ask for what they
        missed, and a day's old versions and notices would go out before all that is new."""
        self.is_full = False
        """A node was told by silence that there is no room for its content; it asks again."""
        self._deferred_bytes = 0
        self._failures: dict[str, str] = {}
        """How training failed last, by node, without the numbers."""
        self._on_event = on_event
        self._on_refused = on_refused
        self._log = log

    @property
    def exclusions(self) -> Exclusions:
        """The nodes that are left out, as last given to ``leave_out``."""
        return self.downlink.turns.exclusions

    def take(self, event: mqtt.Event, now: float) -> None:
        """Take what happened on the connection.

        Raises:
            TransportError: the connection ended for good.
        """
        match event:
            case mqtt.Received(topic, frame):
                self._apply(self.downlink.received(topic, frame, now), now)
            case mqtt.Connected(packet_bytes_max):
                self.is_connected = True
                self.downlink.connected(packet_bytes_max)
                self._log.info("connected", cell=self.downlink.cell)
            case mqtt.Disconnected(reason, is_final):
                self.is_connected = False
                self._log.warning("disconnected", **event.logged())
                if is_final:
                    raise TransportError(reason)
            case mqtt.Denied(what, reason):
                self._log.error(event.log_event, what=what, reason=reason)
            case mqtt.Delivered():
                pass  # Broadcasts and verdicts are repeated on request, not tracked.

    def tick(self, now: float) -> None:
        """Send what is due, and notice who fell silent."""
        self._apply(self.downlink.tick(now), now)

    def leave_out(self, exclusions: Exclusions, now: float) -> None:
        """Go on without these nodes, and with all others."""
        self.downlink.leave_out(exclusions, now)
        self.tick(now)

    def on_degradation(self, decayed_at: int, now: float) -> None:
        """Let resting nodes train again if the job's release has decayed; see ``Turns``."""
        self.downlink.turns.on_degradation(decayed_at, now)
        self.wakes_at = min(self.wakes_at, self.downlink.turns.wake_at)

    def on_result(self, gain: float, now: float) -> None:
        """Tell pacing by what share a new model's held-out error is below the best one's."""
        self.downlink.turns.on_result(gain, now)
        self.wakes_at = min(self.wakes_at, self.downlink.turns.wake_at)

    def answer(self, verdict: Verdict, now: float) -> None:
        """Acknowledge a content; what the verdict says is durable by now."""
        self.note(verdict)
        self._apply(self.downlink.answer(verdict, now), now)

    def send_receipts(self, receipts: Iterable[Receipt], now: float) -> None:
        """Tell nodes which version holds their work."""
        for receipt in receipts:
            self._apply(self.downlink.send_receipt(receipt, now), now)

    def acknowledge(self, report: EvaluationReport, now: float) -> None:
        """Acknowledge results of an evaluation."""
        self.evaluation.acknowledge(report)
        self.tick(now)

    def note(self, verdict: Verdict) -> None:
        """Count and log a refusal."""
        if verdict.is_refusal and verdict.node not in self.exclusions.forgotten:
            self.refused[str(verdict.outcome)] += 1
            self._log.warning(
                "update_refused",
                node=verdict.node,
                seq=verdict.seq,
                reason=verdict.reason,
                detail=verdict.detail,
            )
            self._on_refused(verdict)

    def pull(self, nodes: Iterable[str], now: float) -> None:
        """Ask nodes for what they have."""
        for node in nodes:
            self._apply(self.downlink.pull(node, now), now)

    def begin_sync(self, sync: Sync, now: float) -> None:
        """Announce a synchronisation."""
        self._apply(self.downlink.begin_sync(sync, now), now)

    def announce(self, model: Model, now: float) -> None:
        """Announce a version."""
        self._apply(self.downlink.announce(model, now), now)

    def limit(self, room_bytes: int | None) -> None:
        """Take this many more bytes of contents, None: any number; nodes keep the rest."""
        self.downlink.room_bytes = room_bytes
        if self.is_full and (room_bytes is None or room_bytes >= self._deferred_bytes):
            self.is_full = False
            self._log.info("transfers_resumed", room_bytes=room_bytes)

    def refuse(self, refused: FrameRefused) -> None:
        """Count and log a frame that could not be used."""
        if refused.node in self.exclusions.forgotten:
            return  # Such as the empty frame that deletes its retained heartbeat.
        self.refused[refused.reason] += 1
        self._log.warning(
            "frame_refused", node=refused.node, reason=refused.reason, detail=refused.detail
        )
        self._on_refused(refused)

    def _apply(self, ready: DownlinkReady, now: float) -> None:
        if self.is_connected:
            self.link.publish(ready.send)
        self.wakes_at = ready.wake_at
        for event in ready.events:
            self._take_downlink(event, now)

    def _take_downlink(self, event: DownlinkEvent, now: float) -> None:
        match event:
            case NodeState():
                self._note_failure(event)
                self._on_event(event, now)
            case NodeGone(node):
                self._failures.pop(node, None)
                self._log.warning("node_gone", node=node)
                self._on_event(event, now)
            case Flushed() | Content() | EvaluationReport():
                self._on_event(event, now)
            case Verdict():
                self.note(event)
            case TransferDeferred():
                self._note_deferred(event)
            case FrameRefused():
                self.refuse(event)

    def _note_deferred(self, deferred: TransferDeferred) -> None:
        self.refused["deferred"] += 1
        self._deferred_bytes = deferred.size_bytes
        if not self.is_full:
            self.is_full = True
            self._log.warning(
                "transfers_deferred",
                node=deferred.node,
                size_bytes=deferred.size_bytes,
                room_bytes=self.downlink.room_bytes,
            )

    def _note_failure(self, state: NodeState) -> None:
        """Log how a node's training fails, once for each way: it is tried again and again."""
        way = state.failure.translate(_NO_DIGITS)
        if state.doing == "train_failed" and self._failures.get(state.node) != way:
            self._failures[state.node] = way
            self._log.warning("train_failed", node=state.node, reason=state.failure)
