"""An aggregator's end of the conversation with its nodes: who is there, contents and their
verdicts, and versions (``broadcast``). The cloud speaks so to its gateways and vehicles, and a
gateway to its cell.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any

from hetertrain_core.aggregation.gate import quarantine
from hetertrain_core.aggregation.pacing.clocks import Clocks
from hetertrain_core.aggregation.pacing.selection import Selection
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.aggregation.queue import SUMS_BYTES_MAX
from hetertrain_core.base.errors import FrameError, ProtocolError
from hetertrain_core.codec.payload import SCALED_VERSION
from hetertrain_core.evaluation.messages import EvaluationReport, PooledReport
from hetertrain_core.identity.signing import Check, Sign, check_signature, signed
from hetertrain_core.learning.tiers import TIERS, Tier
from hetertrain_core.link.downlink.broadcast import IDLE_SECONDS, Broadcaster
from hetertrain_core.link.downlink.evaluation_server import EvaluationServer
from hetertrain_core.link.downlink.moment_server import PooledServer
from hetertrain_core.link.outdated import OutdatedNodes
from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.exchanges.planes import PlaneRequest
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.frames import (
    HEADER_BYTES_MAX,
    Message,
    carries,
    pack,
    unpack,
    unpack_as,
)
from hetertrain_core.protocol.link_events import FrameRefused, LinkReady, Outgoing, TransferDeferred
from hetertrain_core.protocol.messages import (
    CELL_NODES_MAX,
    GATEWAY_ROLE,
    Begin,
    Bundle,
    Chunk,
    CodecAccepted,
    Content,
    FleetClasses,
    FleetMoments,
    Flushed,
    Invitation,
    Missing,
    Mode,
    NodeState,
    PartialSums,
    Pull,
    Reason,
    Receipt,
    Sync,
    Update,
    Verdict,
)
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.private import Call, MaskedReport, PrivateState, ReportBundle
from hetertrain_core.protocol.software import OLDEST_SUPPORTED, OUTDATED
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_core.protocol.transfer import FRAME_BYTES_MAX, Receiver

PACKET_BYTES = 1 << 17
"""What a broker takes that does not say how much."""
SEQ_BYTES = 12
"""What a number and the heads of its pair take at most in a message."""
SILENCE_HEARTBEATS = 4
"""A node that was not heard for so many heartbeats counts as gone until it is heard again."""
PERIOD_SECONDS_MAX = 3600.0
"""No aggregator asks for a longer period, so no node is awaited for one that it names itself."""
SILENT_PARAMETERS_PER_SECOND = 5_000_000
"""A node says nothing while it works through a model: with a large one it may be silent longer, by
a second for so many parameters."""
RECEIVERS_MAX = 4096
"""Transfers under way at a time."""
AWAY_MAX = 64
"""Half-arrived transfers that are kept of nodes which are away, or send nothing more; each goes on
when its node does."""
STALLED_SECONDS = 60.0
"""A transfer of which nothing came for so long takes no room from others."""
SCANNED_PER_SECOND = 2000
"""Looking for silent nodes walks over all, so a large cell does it less often."""
LARGE_CHUNK_BYTES = 1 << 14
"""From this size on, a chunk is verified with its content, and its head is kept until then."""
CERTIFICATE_SECONDS = 60.0
"""How often to look whether our certificate has been renewed."""

DownlinkEvent = (
    NodeState
    | NodeGone
    | Flushed
    | Content
    | EvaluationReport
    | Verdict
    | TransferDeferred
    | FrameRefused
)
"""A verdict is one that this end had to give: the content could not be read."""
DownlinkReady = LinkReady[DownlinkEvent]


def silence_seconds(state: NodeState) -> float:
    """Return how long a node may be silent before it counts as gone."""
    return SILENCE_HEARTBEATS * min(state.heartbeat_seconds, PERIOD_SECONDS_MAX)


@dataclass(slots=True)
class _Presence:
    """What is known of an online node beside its heartbeat."""

    heard_at: float
    is_told_plain: bool = False
    """Whether a private node has been told that the job is plain."""
    uncertified: NodeState | None = None
    """The heartbeat of a node that calls itself a gateway, and has yet to show its certificate.
    Until then, it counts for one node."""


@dataclass(slots=True)
class Downlink:
    """One aggregator's conversation with the nodes of its cell.

    The driver steers ``turns``, ``selection`` and ``evaluation``. The downlink passes them what
    nodes say, and sends the invitations and plans that result.
    """

    job: str
    cell: str
    tiers: Mapping[str, Tier] = field(default_factory=lambda: TIERS)
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    nodes: dict[str, NodeState] = field(default_factory=dict)
    sign: Sign | None = None
    """Signs versions and notices; None: nobody asks for it."""
    check: Check | None = None
    """Insists on nodes' signatures of what they announce; None: it is taken on trust."""
    room_bytes: int | None = None
    """How much more may be taken, what is under way included; None: there is no limit."""
    traffic: Traffic = field(default_factory=Traffic)
    turns: Turns = field(default_factory=Turns)
    """Has the learning recipe, which the broadcaster and the driver follow too."""
    selection: Selection | None = None
    """Takes the place of ``turns`` in a private job; None: the job is plain."""
    codec: int = SCALED_VERSION
    """The newest codec version that updates may have. A gateway passes them on to its cloud."""
    is_behind: bool = field(default=False, init=False)
    """A gateway may lack the cloud's newest version, so no node is given a model or a turn."""
    withheld: dict[str, Invitation] = field(default_factory=dict, init=False)
    """By node, the invitation to train that waits for that reason."""
    _present: dict[str, _Presence] = field(default_factory=dict)
    """Has the same keys as ``nodes``."""
    _clocks: Clocks = field(default_factory=Clocks)
    _outdated: OutdatedNodes = field(default_factory=OutdatedNodes)
    _certified: set[str] = field(default_factory=set)
    """Gateways that have shown their certificate, where signatures are asked for."""
    _certificate: bytes = b""
    """The certificate that signed the cached offers."""
    _certificate_at: float = 0.0
    _silence_at: float = 0.0
    """When to look next for those who fell silent: not at each frame of a fleet of thousands."""
    _scan_after: float = 0.0
    _receivers: dict[str, Receiver] = field(default_factory=dict)
    _deferred: set[str] = field(default_factory=set)
    """Nodes whose last transfer found no room."""
    _away: dict[str, None] = field(default_factory=dict)
    """Nodes that are away with a transfer half arrived, the longest first."""
    _verdicts: dict[str, Verdict] = field(default_factory=dict)
    _digests: dict[str, str] = field(default_factory=dict)
    """Of each node's last content. A reflashed node sends another one under the same number."""
    _unreadable: dict[str, Begin] = field(default_factory=dict)
    """Each node's last transfer of another protocol, which is not asked for again."""
    _send: list[Outgoing] = field(default_factory=list)
    _events: list[DownlinkEvent] = field(default_factory=list)
    broadcaster: Broadcaster = field(init=False)
    evaluation: EvaluationServer = field(init=False)
    moments: PooledServer[FleetMoments] = field(init=False)
    classes: PooledServer[FleetClasses] = field(init=False)

    def __post_init__(self) -> None:
        self.broadcaster = Broadcaster(
            self.job,
            self.cell,
            self.tiers,
            self.heartbeat_seconds,
            self.nodes,
            self._publish,
            self.traffic,
            sign=self.sign,
            takes_turn=self.turns.takes_turn,
            awaits_room=self.turns.awaits_room,
            recipe=self.turns.recipe,
        )
        self.evaluation = EvaluationServer(
            self.nodes,
            self._publish,
            lambda plan: signed(plan, self.job, self.cell, self.sign),
            self.traffic,
            may_ask=self.turns.spending.may_evaluate,
        )
        self.moments, self.classes = (
            PooledServer[Any](
                self._publish,
                lambda message: signed(message, self.job, self.cell, self.sign),
                of_model=attrgetter(name),
                held_by=attrgetter(name),
            )
            for name in ("moments", "classes")
        )

    @property
    def num_parameters(self) -> int:
        """Of the model that is given out; 0: none is yet."""
        model = self.broadcaster.model
        return 0 if model is None else int(model.checkpoint.vector.size)

    def silence_seconds(self, node: str) -> float:
        """Return how long a node of this cell may be silent, which may work through a model."""
        work_seconds = self.num_parameters / SILENT_PARAMETERS_PER_SECOND
        return silence_seconds(self.nodes[node]) + work_seconds

    @property
    def subscriptions(self) -> tuple[str, ...]:
        """The topics that the driver subscribes to."""
        return (
            topics.up(self.job, self.cell, "+", "+"),
            topics.state(topics.ANY, self.job, self.cell),
        )

    def silence_of(self, node: str, now: float) -> float:
        """Return how many seconds ago a node was heard that is there."""
        return max(0.0, now - self._present[node].heard_at)

    def connected(self, packet_bytes_max: int | None) -> None:
        """The connection stands; nothing larger than the broker takes is offered from now on."""
        self.broadcaster.connected(packet_bytes_max)
        self.moments.packet_bytes_max = self.classes.packet_bytes_max = packet_bytes_max

    def announce(self, model: Model, now: float) -> DownlinkReady:
        """Announce a version."""
        self.turns.on_terms(model.config.terms_digest, now)
        if self._clocks.bound != model.config.policy.clock_bound:
            self._clocks.bound = model.config.policy.clock_bound
            for state in self.nodes.values():  # A gateway hears them before it knows the policy.
                self._clocks.on_heartbeat(state)
        self.moments.on_model(model)
        self.classes.on_model(model)
        self.broadcaster.announce(model, now)
        return self.tick(now)

    def select(self, selection: Selection | None, now: float) -> None:
        """Go on as a private job's aggregator, or with None as a plain job's."""
        self.selection, self.withheld = selection, {}
        for state in list(self.nodes.values()):
            self._present[state.node].is_told_plain = False
            self.turns.gone(state.node, now)
            self._handle_state(state, now)

    def leave_out(self, exclusions: Exclusions, now: float) -> None:
        """Schedule and count without these nodes; the next ``tick`` tells those concerned."""
        changed = (self.turns.left_out ^ exclusions.left_out()) & self.nodes.keys()
        states = [self.nodes[node] for node in sorted(changed)]
        for state in states:
            (self.selection or self.turns).gone(state.node, now)
        self.turns.leave_out(exclusions, now)
        for state in states:
            self._handle_state(state, now)

    def begin_sync(self, sync: Sync, now: float) -> DownlinkReady:
        """Announce a synchronisation."""
        self._publish(
            topics.sync(self.job, self.cell), signed(sync, self.job, self.cell, self.sign)
        )
        return self.tick(now)

    def pull(self, node: str, now: float) -> DownlinkReady:
        """Ask a node for what it has."""
        self._publish(topics.inbox(node), Pull())
        return self.tick(now)

    def send_receipt(self, receipt: Receipt, now: float) -> DownlinkReady:
        """Tell a node which version holds its work, if it wants receipts."""
        state = self.nodes.get(receipt.node)
        if state is not None and state.awaits is not None:
            self._publish(topics.inbox(receipt.node), receipt)
        return self.tick(now)

    def answer(self, verdict: Verdict, now: float) -> DownlinkReady:
        """Acknowledge a content; call it only when what the verdict says is durable."""
        self._verdicts[verdict.node] = verdict
        self._clocks.count(verdict, now)
        self._send_verdict(verdict)
        return self.tick(now)

    def _send_verdict(self, verdict: Verdict) -> None:
        """Send a verdict that fits through the broker: of many known updates the first are named,
        and the next try is told of more.
        """
        if self._clocks.withholds(verdict.node):
            return
        if verdict.known:
            room_bytes = (self.broadcaster.packet_bytes_max or PACKET_BYTES) // 2
            longest = max(len(node) + SEQ_BYTES for node, _ in verdict.known)
            verdict = replace(verdict, known=verdict.known[: room_bytes // longest])
        self._publish(topics.inbox(verdict.node), verdict)

    def received(self, topic: str, frame: bytes, now: float) -> DownlinkReady:
        """Handle a frame. A bad one becomes a ``FrameRefused``, and an empty one is ignored."""
        if not frame:  # It is a probe of `doctor`, or it clears a retained message.
            return self.tick(now)
        try:
            if (chunk := self._awaited_chunk(topic, frame)) is not None:
                self._on_message(topic, chunk, now, frame[: -len(chunk.payload)])
            elif not self._is_outdated(topic, message := unpack(frame), now):
                self._on_message(topic, message, now)
        except FrameError as error:
            sender = topics.sender_of(topic)
            self._refuse(error, sender if topics.is_name(sender) else "")
        return self.tick(now)

    def _is_outdated(self, topic: str, message: Message, now: float) -> bool:
        """Tell whether a message is an outdated node's, which gets a notice and no other answer."""
        sender = topics.sender_of(topic)
        if not (isinstance(message, NodeState) and message.node == sender):
            return sender in self._outdated
        if message.job == self.job and (notice := self._outdated.on_heartbeat(message, now)):
            self._send.append(notice)
            text = f"the node runs {message.agent}: upgrade it to {OLDEST_SUPPORTED} or later"
            self._events.append(FrameRefused("frame_outdated", text, sender))
            if sender in self.nodes:
                self._forget(sender, now)
        return message.agent in OUTDATED

    def _awaited_chunk(self, topic: str, frame: bytes) -> Chunk | None:
        """Read a large chunk that fills a gap in its sender's transfer, without its digest: see
        ``Receiver.take``. None: the frame is anything else, and has to be verified at once.
        """
        if len(frame) < LARGE_CHUNK_BYTES or not carries(frame, Chunk):
            return None
        if (receiver := self._receivers.get(topics.sender_of(topic))) is not None:
            with suppress(FrameError):
                chunk = unpack_as(Chunk, frame, is_verified=True)
                if receiver.lacks(chunk) and len(frame) - len(chunk.payload) <= FRAME_BYTES_MAX:
                    return chunk
        return None

    def _refuse(self, error: FrameError, node: str) -> None:
        detail = str(error)
        if isinstance(error, ProtocolError):
            is_cloud = self.cell == topics.CLOUD_CELL
            detail = error.between("the node", "the cloud" if is_cloud else f"gateway {self.cell}")
        self._events.append(FrameRefused(f"frame_{error.reason}", detail, node))

    def tick(self, now: float) -> DownlinkReady:
        """Broadcast what is due, and notice who fell silent."""
        self._notice_renewal(now)
        self._silence_at = max(self._silence_at, self._scan_after)
        if now >= self._silence_at:
            self._scan_after = now + len(self.nodes) / SCANNED_PER_SECOND
            # As long as we were busy ourselves, what nodes say is still to be read.
            busy_seconds = now - self._silence_at
            period = min((s.heartbeat_seconds for s in self.nodes.values()), default=IDLE_SECONDS)
            longest = (
                STALLED_SECONDS / 4 if len(self._receivers) > len(self._away) else IDLE_SECONDS
            )
            self._silence_at = now + max(self.heartbeat_seconds, min(period, longest)) / 2
            for node, presence in list(self._present.items()):
                presence.heard_at = min(now, presence.heard_at + busy_seconds)
                if now > presence.heard_at + self.silence_seconds(node):
                    self._forget(node, now)
            for node, receiver in list(self._receivers.items()):
                if now > receiver.moved_at + STALLED_SECONDS and node not in self._away:
                    self._set_aside(node)
        for verdict in self._clocks.due(now):
            self._send_verdict(verdict)
        self._invite(now)
        wake_at = min(self.broadcaster.tick(now), self.evaluation.tick(now), self._silence_at)
        invites_at = (self.selection or self.turns).wake_at
        ready = LinkReady(tuple(self._send), tuple(self._events), min(wake_at, invites_at))
        self._send.clear()
        self._events.clear()
        return ready

    def _notice_renewal(self, now: float) -> None:
        """Drop what was signed with an earlier certificate. In a quiet job it would outlast that,
        and a node that was parked would be offered it, and refuse it, for ever.
        """
        if self.sign is None or now < self._certificate_at:
            return
        self._certificate_at = now + CERTIFICATE_SECONDS
        _, certificate = self.sign(b"")
        if self._certificate not in (b"", certificate):
            self.broadcaster.forget_offers()
            self.evaluation.forget_signed()
            self.moments.forget_signed()
            self.classes.forget_signed()
        self._certificate = certificate

    def _call(self, call: Call) -> None:
        self._publish(topics.inbox(call.node), signed(call, self.job, self.cell, self.sign))

    def _invite(self, now: float, newest: NodeState | None = None) -> None:
        """Send the invitations that are due. ``newest`` is a heartbeat that ``nodes`` lacks."""
        if self.selection is not None:
            for call in self.selection.due(now):
                self._call(call)
            return
        model = self.broadcaster.model
        run_id, version = ("", 0) if model is None else (model.config.run_id, model.version)
        for node, invitation in self._due_invitations(now).items():
            # Not compared by ``turns``: each change would be a message to every node.
            fleet = invitation.fleet or len(self.nodes) * (invitation.mode == Mode.REST)
            sent_at = self.turns.stamp(now)
            told = replace(invitation, run_id=run_id, version=version, fleet=fleet, sent_at=sent_at)
            if model is not None and model.local:
                told = replace(told, local=model.local)
            state = newest if newest and newest.node == node else self.nodes.get(node)
            is_idle_gateway = state and state.role == GATEWAY_ROLE and not state.follows
            if state is not None and invitation.mode != Mode.REST and not is_idle_gateway:
                self.moments.tell(state, now)  # It must be there for a turn's first step.
                self.classes.tell(state, now)
            self._publish(topics.inbox(node), told)

    def _due_invitations(self, now: float) -> dict[str, Invitation]:
        due = dict(self.turns.due(now))
        if not self.is_behind:
            due, self.withheld = self.withheld | due, {}
            return due
        for node in list(due):
            self.withheld.pop(node, None)
            if due[node].mode != Mode.REST:
                self.withheld[node] = due.pop(node)
        return due

    def _publish(self, topic: str, message: Message | bytes) -> None:
        self._send.append(Outgoing(topic, message if isinstance(message, bytes) else pack(message)))

    def _on_message(
        self, topic: str, message: Message, now: float, unverified_head: bytes = b""
    ) -> None:
        sender = topics.sender_of(topic)
        if not sender:
            raise FrameError("identity", f"the misplaced topic {topic[:128]!r} names no sender")
        if getattr(message, "node", sender) != sender:
            raise FrameError("identity", f"{sender} sent a message in another node's name")
        is_state = topic == topics.state(sender, self.job, self.cell)
        if isinstance(message, NodeState) is not is_state:
            raise FrameError("identity", f"{sender} sent {type(message).__name__} on {topic}")
        if sender in self._present:
            self._present[sender].heard_at = now  # Whatever it says, it is there.
        if isinstance(message, Chunk):
            self._handle_chunk(message, now, unverified_head)
        else:
            self._dispatch(sender, message, now)

    def _dispatch(self, sender: str, message: Message, now: float) -> None:
        match message:
            case NodeState():
                self._handle_state(message, now)
            case Begin():
                self._begin(message, now)
            case Missing():
                self.broadcaster.resend(sender, message, now)
            case PlaneRequest(is_candidate=False):
                self.broadcaster.send_planes(message, now)
            case FileRequest() | PlaneRequest():
                self.evaluation.ask(message)
            case EvaluationReport():
                check_signature(message, self.job, self.cell, self.check)
                if message.relays and self.cell != topics.CLOUD_CELL:  # We would sign for them.
                    raise FrameError("identity", f"{sender} sent other nodes' results to a gateway")
                self._events.append(
                    message.joined() if isinstance(message, PooledReport) else message
                )
            case Flushed():
                self._events.append(message)
            case _:
                raise FrameError("direction", f"{type(message).__name__} is not for an aggregator")

    def _handle_chunk(self, chunk: Chunk, now: float, unverified_head: bytes) -> None:
        receiver = self._receivers.get(chunk.node)
        if receiver is None or receiver.begin.seq != chunk.seq:
            return  # Its Begin was lost; the sender asks again.
        if not self._comes_back(receiver.begin):
            return
        content = receiver.take(chunk, now, unverified_head)
        if content is not None:
            del self._receivers[chunk.node]
            self._handle_content(receiver.begin, content)

    def _handle_content(self, begin: Begin, content: memoryview) -> None:
        """Read what a node has sent, and see that it is of that node."""
        if self._digests.get(begin.node) != begin.digest:
            self._verdicts.pop(begin.node, None)
        self._digests[begin.node], num_updates = begin.digest, 0
        try:
            found = unpack(content)
            if not isinstance(found, Content):
                raise FrameError("content", f"{type(found).__name__} is nothing to merge")
            if found.node != begin.node:
                raise FrameError("identity", f"{begin.node} sent content of {found.node}")
            if not isinstance(found, Update | MaskedReport) and not begin.relays:
                raise FrameError("identity", f"{begin.node} sent other nodes' work unannounced")
            if isinstance(found, MaskedReport | ReportBundle) is (self.selection is None):
                kind = "plain" if self.selection is None else "private"
                raise FrameError("privacy", f"a {kind} job takes no {type(found).__name__}")
            num_updates = _num_updates(found)
            self._events.append(found)
        except FrameError as error:
            if error.reason == "version":
                # No verdict: its node keeps the work, and sends it converted after its upgrade.
                self._unreadable[begin.node] = begin
                raise
            reason = Reason.PRIVACY if error.reason == "privacy" else Reason.CONTENT
            verdict = quarantine(begin, reason, str(error))
            self._verdicts[verdict.node] = verdict
            self._send_verdict(verdict)
            self._events.append(verdict)
        self.traffic.came(len(content), num_updates, self.num_parameters)

    def _handle_state(self, state: NodeState, now: float) -> None:
        if (state.job, state.cell) != (self.job, self.cell):
            raise FrameError(
                "identity", f"{state.node} reports another cell than its topic's: {state.cell}"
            )
        if not state.is_online:
            if state.node in self.nodes:
                self._forget(state.node, now)
            return
        for tier in (state.tier, state.proposed_tier or state.tier):
            if tier not in self.tiers:
                raise FrameError("tier", f"unknown bandwidth class {tier!r}")
        before = self.nodes.get(state.node)
        presence = self._present.setdefault(state.node, _Presence(now))
        presence.heard_at = now
        num_active = self._num_active(state)
        if num_active != state.active:
            state = replace(state, active=num_active)
        if state.votes is not None:
            most = 1 if presence.uncertified else CELL_NODES_MAX
            state = replace(state, votes=(min(state.votes[0], most), state.votes[1]))
        if not self._may_train(state, now) and (state.follows or state.active):
            state = replace(state, follows=False, active=0)  # It is about to be told to rest.
        self._invite(now, state)
        self.moments.on_heartbeat(state, now)
        self.classes.on_heartbeat(state, now)
        period = max(self.heartbeat_seconds, state.heartbeat_seconds)
        self._silence_at = min(self._silence_at, now + period / 2)
        self.nodes[state.node] = state
        self._clocks.on_heartbeat(state)
        self._events.append(state)
        self._agree_on_codec(state)
        self.evaluation.on_heartbeat(state, now)
        served = replace(state, follows=False) if self.is_behind and state.follows else state
        self.broadcaster.on_heartbeat(served, before, now)

    def _agree_on_codec(self, state: NodeState) -> None:
        writes_other = state.codec != self.codec and state.codec is not None
        if writes_other and state.evaluates and self.selection is None:
            self._publish(topics.inbox(state.node), CodecAccepted(codec=self.codec))

    def _may_train(self, state: NodeState, now: float) -> bool:
        """Schedule a node, or tell it that the job is not of its kind."""
        node, presence = state.node, self._present[state.node]
        if self.selection is None:
            held = state.call if isinstance(state, PrivateState) else None
            is_told = held and presence.is_told_plain
            if held is not None and not is_told and self.broadcaster.model is not None:
                presence.is_told_plain = True
                self._call(Call(node=node, number=min(held + 1, 1 << 61)))
            return self.turns.on_heartbeat(state, now)
        is_gateway = state.role == GATEWAY_ROLE and not presence.uncertified
        self.selection.on_heartbeat(state, CELL_NODES_MAX if is_gateway else 1, now)
        return isinstance(state, PrivateState)

    def _num_active(self, state: NodeState) -> int:
        """Return for how many training nodes a node counts: itself, or a gateway for its cell."""
        if state.role != GATEWAY_ROLE:
            if state.active > 1:
                text = f"{state.node} reports {state.active} active nodes, but is not a gateway"
                self._events.append(FrameRefused("frame_identity", text, state.node))
            return min(state.active, 1)
        if self.check is not None and state.node not in self._certified:
            self._present[state.node].uncertified = state
            return min(state.active, 1)
        return min(state.active, CELL_NODES_MAX)

    def _certify(self, announced: Begin, now: float) -> None:
        """Let a gateway count for its cell from now on, which has signed for other nodes' work."""
        presence = self._present.get(announced.node)
        if announced.relays and presence is not None and presence.uncertified:
            heard, presence.uncertified = presence.uncertified, None
            self._certified.add(announced.node)
            self._handle_state(heard, now)

    def _forget(self, node: str, now: float) -> None:
        (self.selection or self.turns).gone(node, now)
        self._clocks.forget(node)
        self.withheld.pop(node, None)
        del self._present[node], self.nodes[node]
        self.broadcaster.forget(node)
        self.evaluation.forget(node)
        self.moments.forget(node)
        self.classes.forget(node)
        if node in self._receivers:
            self._set_aside(node)
        self._events.append(NodeGone(node))

    def _set_aside(self, node: str) -> None:
        """Let a transfer that stands still take no room; what has arrived of it stays."""
        self._away[node] = None
        while len(self._away) > AWAY_MAX:
            longest = next(iter(self._away))
            del self._away[longest]
            self._receivers.pop(longest, None)

    def _begin(self, announced: Begin, now: float) -> None:
        check_signature(announced, self.job, self.cell, self.check)
        self._certify(announced, now)
        self._silence_at = min(self._silence_at, now + self.heartbeat_seconds / 2)
        # A signature is another one each time; what is announced stays the same.
        begin = replace(announced, signature=b"", certificate=b"")
        if self._unreadable.get(begin.node) == begin:
            return
        verdict = self._verdicts.get(begin.node)
        is_same = self._digests.get(begin.node, begin.digest) == begin.digest
        if verdict is not None and verdict.seq == begin.seq and is_same:
            self._send_verdict(verdict)
            return
        receiver = self._receivers.get(begin.node)
        if receiver is not None and receiver.begin == begin and self._comes_back(begin):
            self._deferred.discard(begin.node)
            self._publish(topics.inbox(begin.node), receiver.missing())
            return
        limit = payload_bytes_max(self.num_parameters, relays=begin.relays) + HEADER_BYTES_MAX
        if self.num_parameters and begin.size_bytes > limit:
            raise FrameError(
                "size", f"{begin.node} announces {begin.size_bytes} bytes; limit {limit}"
            )
        if not self.num_parameters or not self._has_room(begin.size_bytes, begin.node):
            # Without a model nobody knows how large an update may be.
            if receiver is not None and receiver.begin != begin:
                del self._receivers[begin.node]
            if len(self._deferred) < RECEIVERS_MAX:
                self._deferred.add(begin.node)
            self._events.append(TransferDeferred(begin.node, begin.size_bytes))
            return
        self._receivers.pop(begin.node, None)
        if len(self._receivers) >= RECEIVERS_MAX:
            del self._receivers[next(iter(self._receivers))]  # The oldest; its sender starts again.
        receiver = self._receivers[begin.node] = Receiver(begin, now)
        self._away.pop(begin.node, None)
        if begin.node in self._deferred:
            # Its chunks came when there was no room for them, and do not come again by themselves.
            self._deferred.discard(begin.node)
            self._publish(topics.inbox(begin.node), receiver.missing())

    def _comes_back(self, begin: Begin) -> bool:
        """Let a transfer go on that was set aside, if there is room for it by now."""
        if begin.node in self._away:
            if not self._has_room(begin.size_bytes, begin.node):
                return False
            del self._away[begin.node]
        return True

    def _has_room(self, size_bytes: int, asking: str) -> bool:
        if self.room_bytes is None:
            return True
        here = (
            each
            for node, each in self._receivers.items()
            if node not in self._away and node != asking
        )
        return size_bytes + sum(each.begin.size_bytes for each in here) <= self.room_bytes


def payload_bytes_max(num_parameters: int, *, relays: bool) -> int:
    """Return how much an aggregator takes at a time of a model of this size, beside a head: of a
    vehicle one dense update, of a gateway what a partial may have.
    """
    content_bytes = max(SUMS_BYTES_MAX, 8 * num_parameters) if relays else 4 * num_parameters
    return content_bytes + (1 << 20)


def _num_updates(content: Content) -> int:
    match content:
        case PartialSums():
            return len(content.contributions)
        case Bundle() | ReportBundle():
            return len(content.sizes)
        case _:
            return 1
