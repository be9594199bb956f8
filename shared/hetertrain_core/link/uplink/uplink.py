"""A node's end of the conversation with its aggregator: offers updates, follows versions, obeys
notices.

A vehicle speaks so to its gateway or to the cloud, and a gateway so to the cloud. The machine sees
frames and time and returns frames to send and what happened; the driver owns the connection and the
outbox.

``Uplink`` checks and dispatches messages. Each of these parts owns the state of one job:

- ``upload`` sends the content in flight, and measures the link.
- ``reassembly`` collects the chunks of arriving versions, and asks for missing ones.
- ``model_chain`` turns complete contents into the model that the node holds.
- ``heartbeat`` times the heartbeat. That names the held model, so the aggregator can give the node
  what it lacks.
- ``evaluation_client`` fetches candidates, and delivers results.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from math import inf

from hetertrain_core.aggregation.moment_share import Pooled, is_outdated
from hetertrain_core.aggregation.pacing.turns import NUMBER_MAX, QUIET_SECONDS
from hetertrain_core.base.errors import FrameError, LayoutError, PayloadError, ProtocolError
from hetertrain_core.base.reasons import Code, reasons_in, refusal_in
from hetertrain_core.codec import Tensor
from hetertrain_core.codec.payload import CODEC_VERSION, SCALED_VERSION
from hetertrain_core.evaluation.messages import (
    BlobChunk,
    EvaluationPlan,
    EvaluationReport,
    ReportTaken,
    StatisticsWanted,
)
from hetertrain_core.identity.signing import (
    POLL_SECONDS,
    Check,
    Sign,
    Signable,
    SignaturePendingError,
    Unsigned,
    check_signature,
    signed,
)
from hetertrain_core.learning.policy import RETURN_SECONDS_MAX, RETURNS_PER_SECOND
from hetertrain_core.learning.tiers import LARGE_BYTES, TIERS, BandwidthEstimator, Tier
from hetertrain_core.link.uplink.evaluation_client import Base, EvaluationClient, Fetched
from hetertrain_core.link.uplink.heartbeat import Heartbeat, paced_seconds
from hetertrain_core.link.uplink.log_share import LogShare
from hetertrain_core.link.uplink.model_chain import ModelChain
from hetertrain_core.link.uplink.reassembly import Reassembly
from hetertrain_core.link.uplink.upload import Upload
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.model_content import VersionFloor
from hetertrain_core.protocol.exchanges.planes import CandidatePlanes, Fetch, Planes
from hetertrain_core.protocol.exchanges.reports import LogRequest
from hetertrain_core.protocol.frames import Message, pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused, LinkReady, Outgoing
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    TRAIN_FAILED,
    Assignment,
    Begin,
    Chunk,
    CodecAccepted,
    FleetClasses,
    FleetMoments,
    Flushed,
    Invitation,
    JobOrder,
    Missing,
    Mode,
    ModelContent,
    NodeState,
    Pull,
    Reason,
    Receipt,
    Sync,
    TierConfirmed,
    Verdict,
)
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.private import Call
from hetertrain_core.protocol.transfer import Sender, chunk_bytes_for

HEARTBEAT_SECONDS = 2.0
FOLLOWING_SECONDS = 0.2
"""Differences that are given together follow each other within this time."""
Heard = (
    Model | Sync | Pull | JobOrder | Assignment | Verdict | Tier | Fetched | Invitation | Call
) | Receipt
"""What concerns the node. A tier: the one that it is in now, whose updates have another byte
budget.
"""
UplinkReady = LinkReady[Heard | FrameRefused]


@dataclass(slots=True)
class Uplink:
    """One node's conversation with the aggregator of its cell."""

    state: NodeState
    """The heartbeat; the driver keeps its figures current through ``report``."""
    tier: Tier
    layout: str | None = None
    """Digest of the layout that the node's own task has; None: any (a gateway has no task)."""
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    """The heartbeat interval, before large fleets lengthen it."""
    tiers: Mapping[str, Tier] = field(default_factory=lambda: TIERS)
    follows_link: bool = False
    """Propose another tier when the link's measured goodput is another one's."""
    sign: Sign | None = None
    """Signs what we announce; None: our aggregator does not ask for it."""
    is_assigned: bool = False
    """The control plane says on which job the node works."""
    check: Check | None = None
    """Insists on signatures of versions and notices; None: they are taken on trust."""
    log_share: LogShare = field(default_factory=LogShare)
    evaluation: EvaluationClient = field(default_factory=EvaluationClient)
    mismatch: str = ""
    """The first tensor in which ``layout`` is not the job's; empty: not known."""
    version_floor: VersionFloor | None = None
    """What was held last, in an earlier life too; None: nothing yet."""
    is_connected: bool = False
    return_seconds: float = 0.0
    """After an outage, connect again at random within this time, as our aggregator asks."""
    packet_bytes_max: int | None = None
    """The largest packet that the broker takes; None: it does not say."""
    invitation: Invitation | None = None
    """The newest invitation from the present cell."""
    keeps_to_tier: bool = False
    """The owner has fixed the tier, so no message is sized for a faster link."""
    codec: int = CODEC_VERSION
    """The newest codec version that both the node and its aggregator know."""
    moments: FleetMoments | None = None
    """The fleet's newest second moment from the present cell."""
    classes: FleetClasses | None = None
    """The fleet's newest class shares from the present cell."""
    _is_cell_inbox_refused: bool = False
    _is_inbox_refused: bool = False
    """The broker has just refused the general inbox, which is subscribed to before the cell's."""
    _has_planes: bool = False
    """The aggregator has shown that it serves planes."""
    _order: int = -1
    """The number of the newest job order."""
    _send: list[Outgoing] = field(default_factory=list)
    _events: list[Heard | FrameRefused] = field(default_factory=list)
    _resubscribes: bool = False
    _chain: ModelChain = field(default_factory=ModelChain)
    _reports: Unsigned[EvaluationReport] = field(default_factory=Unsigned)
    _sign_failure: str = ""
    """Why the last signature that was asked for is late; empty: it is not."""
    _upload: Upload = field(init=False)
    _heartbeat: Heartbeat = field(init=False)
    _reassembly: Reassembly = field(init=False)

    def __post_init__(self) -> None:
        self._heartbeat = Heartbeat(self.heartbeat_seconds)
        self._upload = Upload(BandwidthEstimator(self.tiers, self.tier))
        self._reassembly = Reassembly(self.tier)

    @property
    def subscriptions(self) -> tuple[str, ...]:
        """The topics that the driver subscribes to."""
        probe = topics.probe(self.state.node, self.state.cell)
        if not self.state.follows:
            return (*self.quiet_subscriptions, probe)
        sync = topics.sync(self.state.job, self.state.cell)
        mine = (self._down(self.tier.name), sync, *self.quiet_subscriptions)
        if self.state.role == GATEWAY_ROLE:  # Its heartbeat backs off even while it follows.
            mine = (*mine, probe)
        # Listen before the proposal is confirmed, so that no difference is missed between.
        proposed = self.state.proposed_tier
        return (*mine, self._down(proposed)) if proposed else mine

    @property
    def quiet_subscriptions(self) -> tuple[str, ...]:
        """What matters to a node that takes no versions: its inbox, and the job's orders."""
        node, job = self.state.node, self.state.job
        orders = () if job == topics.NO_JOB else (topics.order(job),)
        jobs = (topics.jobs(node),) if self.is_assigned else ()
        own = (topics.inbox(node, self.state.cell),) if self._hears_cell_inbox else ()
        return (topics.inbox(node), *orders, *jobs, *own)

    @property
    def _hears_cell_inbox(self) -> bool:
        return self.state.cell != topics.CLOUD_CELL and not self._is_cell_inbox_refused

    @property
    def publications(self) -> tuple[str, ...]:
        """The topics that the node publishes on."""
        has_job = self.state.job != topics.NO_JOB
        return (self._up, self._state_topic) if has_job else (self._state_topic,)

    @property
    def offered_bytes(self) -> int:
        """The size of the content that waits for its verdict; 0: none does."""
        return 0 if self._upload.sender is None else len(self._upload.sender.content)

    @property
    def beat_at(self) -> float:
        """When the last heartbeat was sent."""
        return self._heartbeat.sent_at

    @property
    def heartbeat_due_at(self) -> float:
        """When the next heartbeat is sent, if there is a connection."""
        return self._heartbeat.due_at if self.is_connected else inf

    @property
    def model_bytes(self) -> int:
        """The size of the model that is held; 0: none is."""
        return self._chain.num_bytes

    @property
    def awaited_bytes(self) -> int:
        """How much is still to come of the versions that are arriving."""
        catch_up = self._chain.catch_up if self.state.follows else None
        rebuilt_bytes = catch_up.fetch.awaited_bytes if catch_up else 0
        return self._reassembly.awaited_bytes + rebuilt_bytes

    @property
    def measured_tier(self) -> Tier:
        """The tier by which to size and send contents."""
        return self.tier.as_measured(self._goodput, self.model_bytes)

    @property
    def _goodput(self) -> float:
        """The measured bits a second; the aggregator sizes a large model's versions by them."""
        goodput = self._upload.estimator.goodput_bits_per_second
        is_limited = self.keeps_to_tier and self.model_bytes > LARGE_BYTES
        return min(goodput, self.tier.rate_bits_per_second) if is_limited else goodput

    @property
    def tensors(self) -> tuple[Tensor, ...] | None:
        """The argument of ``codec.encode`` for what goes to the aggregator."""
        return self.evaluation.tensors if self.codec == SCALED_VERSION else None

    @property
    def baseless(self) -> Fetch | None:
        """A fetch that waits for the task's initial weights; a ``Fetched`` announces it."""
        catch_up = self._chain.catch_up
        fetches = (catch_up.fetch if catch_up else None, self.evaluation.fetch)
        return next((each for each in fetches if each is not None and each.awaits_base), None)

    @property
    def will(self) -> Outgoing:
        """The last will: the broker says offline where we no longer can."""
        return self.farewell("offline", "the node, which is not connected")

    def farewell(self, doing: str, waiting_for: str) -> Outgoing:
        """The last heartbeat before a silence, and the reason for it."""
        state = replace(
            self.state,
            is_online=False,
            doing=doing,
            waiting_for=waiting_for[:500],
            reasons=reasons_in(waiting_for),
            active=0,
        )
        return Outgoing(self._state_topic, pack(state), retain=True)

    def hold(self, model: Model) -> None:
        """Begin with a model that the node has from elsewhere: installed with it, or kept."""
        self._chain.start(model, is_kept=False)
        self.version_floor = VersionFloor.of(model).newer(self.version_floor)

    @property
    def model(self) -> Model | None:
        """The version that the node holds."""
        return self._chain.model

    @property
    def kept(self) -> Model | None:
        """The model given to ``keep``, until a version arrives."""
        return self._chain.base if self._chain.is_kept else None

    def keep(self, model: Model) -> None:
        """Accept differences to a model of an earlier life, which may be outdated in any way."""
        self._chain.start(model, is_kept=True)

    def require_layout(self, layout: str) -> None:
        """Take models of this layout only from now on.

        Raises:
            LayoutError: the one that is held has another.
        """
        self.layout = layout
        if self.model is not None:
            self._check_layout(self.model.config.layout)

    def _check_layout(self, layout: str) -> None:
        if self.layout is not None and layout != self.layout:
            # A heartbeat has room for the tensor's name or for the digests, but not for both.
            why = self.mismatch or f"it is {self.layout} here, and {layout} in the job"
            raise LayoutError(f"the layout differs: {why}")

    def connected(self, now: float, packet_bytes_max: int | None = None) -> UplinkReady:
        """The connection stands and the subscriptions are made."""
        self.is_connected = True
        self._heartbeat.connected()
        if self.state.role == GATEWAY_ROLE:  # It needs several heartbeats to catch up.
            self._heartbeat.restart()
        self.packet_bytes_max = packet_bytes_max
        self._upload.reconnected(packet_bytes_max, self._make_sender)
        for missing in self._reassembly.resume(now):
            self._publish(self._up, missing)
        if self._chain.catch_up is not None:
            self._chain.catch_up.fetch.resume(now)
        self.evaluation.resume()
        return self.beat(now)

    def beat(self, now: float) -> UplinkReady:
        """Send the heartbeat at once."""
        self._heartbeat.due_at = now
        return self.tick(now)

    def disconnected(self, now: float) -> UplinkReady:
        """The connection broke; what is under way waits."""
        self.is_connected = False
        return self.tick(now)

    def follow(self, follows: bool, now: float) -> UplinkReady:
        """Take versions from now on, or none, and say so; what is offered is sent anyway."""
        if follows != self.state.follows:
            self.state = replace(self.state, follows=follows)
            if self._chain.catch_up is not None:
                self._chain.catch_up.fetch.resume(now)
            self._reassembly.clear()
            self._resubscribes = True
        return self.beat(now)

    def ask_for_invitation(self) -> None:
        """Have the aggregator repeat its invitation, with the number of its newest version. It does
        so for a heartbeat without the invitation's mode, which ``state`` has again afterwards.
        """
        self.state = replace(self.state, mode="")

    def move(self, cell: str, now: float) -> UplinkReady:
        """Go over to another cell's aggregator; what is under way starts again there."""
        self._send.append(self.farewell("offline", f"the node, which went over to {cell}"))
        self.state = replace(self.state, cell=cell, proposed_tier="", mode="")
        self.invitation = self.moments = self.classes = self._chain.catch_up = None
        self.codec, self._has_planes = CODEC_VERSION, False
        self.evaluation.plan = None  # The next aggregator may lack what this one was given.
        self._reassembly.clear()
        self._resubscribes = True
        self._heartbeat.due_at = 0.0
        self._upload.restart(self._make_sender)
        return self.tick(now)

    def offer(self, seq: int, content: bytes, now: float) -> UplinkReady:
        """Send a content that is durable in the outbox; one at a time."""
        assert self._upload.sender is None, "one content is in flight at a time"
        self._upload.sender = self._make_sender(seq, content)
        return self.tick(now)

    def withdraw(self) -> None:
        """Stop offering the content in flight, whose verdict no longer matters."""
        self._upload.sender = None

    def _make_sender(self, seq: int, content: bytes) -> Sender:
        return Sender(
            node=self.state.node,
            seq=seq,
            content=content,
            chunk_bytes=chunk_bytes_for(self.tier.chunk_bytes, self.packet_bytes_max),
            window=self.measured_tier.window_chunks,
            airtime_seconds=self.tier.seconds_for(len(content)),
            relays=self.state.role == GATEWAY_ROLE,
        )

    def flushed(self, sync: int, now: float) -> UplinkReady:
        """Say that there is nothing (more) to flush for a synchronisation."""
        self._publish(self._up, Flushed(node=self.state.node, sync=sync))
        return self.tick(now)

    def report(self, state: NodeState) -> None:
        """Replace the heartbeat's figures; they go out with the next one."""
        if (
            floor := self.version_floor
        ) is not None:  # A new run's versions may have lower numbers.
            self._forget_pooled(lambda held: held.run_id < floor.run_id)
        self.state = replace(
            state,
            version=self.model.version if self.model else -1,
            model=self._chain.digest,
            codec=self.codec,
            moments=0 if self.moments is None else self.moments.version,
            classes=0 if self.classes is None else self.classes.version,
            plan="" if self.evaluation.plan is None else self.evaluation.plan.digest,
            run_id=self.version_floor.run_id if self.version_floor else "",
            invitation=0 if self.invitation is None else self.invitation.number,
            goodput_bits_per_second=round(self._goodput),
            refusals={job: refusal_in(why).value for job, why in state.refused_jobs.items()},
            cell_inbox=state.cell_inbox if state.role == GATEWAY_ROLE else self._hears_cell_inbox,
        )
        self._heartbeat.notice(self.state)

    def delivered(self, token: int, now: float) -> UplinkReady:
        """The broker has taken the frame of this token."""
        if self._upload.sender_of(token):
            self._delivered(now)
        return self.tick(now)

    def denied(self, token: int | None, now: float, what: str = "") -> UplinkReady:
        """The broker has refused the frame of this token, or the subscription ``what``."""
        if self._hears_cell_inbox and what == topics.inbox(self.state.node):
            self._is_inbox_refused = True
        elif self._hears_cell_inbox and what == topics.inbox(self.state.node, self.state.cell):
            # A broker that refuses both has no rights for us yet, and will grant both. Otherwise
            # its operator has not granted the cell's, so the gateway must use the general inbox.
            if not self._is_inbox_refused:
                self._is_cell_inbox_refused = self._resubscribes = True
            self._is_inbox_refused = False
        if sender := self._upload.sender_of(token):
            sender.denied(now)
        return self.tick(now)

    def _delivered(self, now: float) -> None:
        """Propose the tier that the link is in, at once, if it is another one."""
        if (tier := self._upload.delivered(self.model_bytes, now)) is None:
            return
        proposed = tier.name if self.follows_link and tier != self.tier else ""
        if proposed != self.state.proposed_tier:
            self.state = replace(self.state, proposed_tier=proposed)
            self._heartbeat.due_at = now
            self._resubscribes = True

    def received(self, topic: str, frame: bytes, now: float) -> UplinkReady:
        """Handle a frame. A bad one becomes a ``FrameRefused``, and an empty one is ignored."""
        if topic == topics.probe(self.state.node, self.state.cell):
            return self.beat(now)
        if topic.startswith(f"{(inbox := topics.inbox(self.state.node))}/"):
            if topic != topics.inbox(self.state.node, self.state.cell):
                return self.tick(now)  # The node has left that gateway's cell.
            topic = inbox
        try:
            if frame:  # A gateway's `doctor` sends empty frames.
                self._on_message(topic, unpack(frame), now)
        except ProtocolError as error:
            cell = self.state.cell
            sender = "the cloud" if cell == topics.CLOUD_CELL else f"gateway {cell}"
            self._events.append(FrameRefused("frame_version", error.between(sender, "this node")))
        except (FrameError, PayloadError, LayoutError) as error:
            reason = error.reason if isinstance(error, FrameError) else error.code
            self._events.append(FrameRefused(f"frame_{reason}", str(error)))
        return self.tick(now)

    def tick(self, now: float) -> UplinkReady:
        """Send what is due."""
        if self.is_connected:
            if now >= self._heartbeat.due_at:
                self._send_heartbeat(now)
            wake_at = self._heartbeat.due_at
            if (sender := self._upload.sender) is not None:
                wake_at = min(wake_at, self._send_content(sender, now))
            for missing in self._reassembly.due(now):
                self._publish(self._up, missing)
            wake_at = min(wake_at, max(self._reassembly.wake_at, now + 0.05))
            wake_at = min(wake_at, self._fetch(now))
            if self._reports.waiting:
                wake_at = min(wake_at, self._send_reports(now))
        else:
            wake_at = now + QUIET_SECONDS
        ready = LinkReady(tuple(self._send), tuple(self._events), wake_at, self._resubscribes)
        self._send.clear()
        self._events.clear()
        self._resubscribes = False
        return ready

    def _send_content(self, sender: Sender, now: float) -> float:
        """Send what is due of a content, once its announcement is signed; return when to go on."""
        if (begin := sender.announcement(now)) is not None:
            try:
                begin = self.signed(begin)
            except SignaturePendingError:
                return now + POLL_SECONDS
        for message in sender.due(now):
            is_begin = isinstance(message, Begin)
            self._publish(self._up, begin if begin and is_begin else message, token=sender.seq)
        return max(sender.ask_at, now + 0.05)

    def _send_reports(self, now: float) -> float:
        """Send the evaluation reports that are signed; return when to go on."""
        for report in self._reports.take(self.signed):
            self._publish(self._up, report)
        return now + POLL_SECONDS if self._reports.waiting else inf

    def signed[S: Signable](self, message: S) -> S:
        """Return a message with its signature. Heartbeats say why one is late.

        Raises:
            SignaturePendingError: ask again after ``POLL_SECONDS``.
        """
        return signed(message, self.state.job, self.state.cell, self.signer)

    @property
    def signer(self) -> Sign | None:
        """Signs as ``sign`` does, and lets heartbeats report a key that fails."""
        return self.sign and self._sign

    def _sign(self, data: bytes) -> tuple[bytes, bytes]:
        assert self.sign is not None, "``signer`` has checked"
        try:
            made = self.sign(data)
        except SignaturePendingError as pending:
            self._sign_failure = str(pending)
            raise
        self._sign_failure = ""
        return made

    def _fetch(self, now: float) -> float:
        """Send the requests of a catch-up and of evaluations; return when to go on."""
        state, evaluation, chain = self.state, self.evaluation, self._chain
        link = self.measured_tier, self.packet_bytes_max
        before, has_planes = evaluation.fetch, self._has_planes or self.codec == SCALED_VERSION
        # A candidate costs least once the node holds a recent version.
        is_behind = state.follows and (chain.model is None or chain.catch_up is not None)
        held = None if chain.base is None else chain.base.checkpoint
        for due in evaluation.due(state, *link, now, Base(held, has_planes, is_behind)):
            if isinstance(due, EvaluationReport):
                self._reports.add(due)
            else:
                self._publish(self._up, due)
        if evaluation.fetch is not before and self.baseless is not None:
            self._events.append(Fetched())
        if chain.catch_up is None or not state.follows:
            return evaluation.wake_at(state)
        if now >= (fetch := chain.catch_up.fetch).ask_at:
            self._publish(self._up, fetch.request(state.node, *link, now))
        return min(fetch.ask_at, evaluation.wake_at(state))

    def _send_heartbeat(self, now: float) -> None:
        self.report(self.state)
        is_gateway = self.state.role == GATEWAY_ROLE
        is_quiet = not self.state.follows if is_gateway else self.state.is_in_quiet_turn
        asked = max(
            self.model.config.heartbeat_seconds if self.model else 0.0,
            paced_seconds(self.state, self.model.config.policy) if self.model else 0.0,
            self.invitation.heartbeat_seconds if self.invitation else 0.0,
            QUIET_SECONDS if is_quiet else 0.0,  # The last will tells of a loss.
            self._heartbeat.patience(now, is_answered=self._is_answered),
        )
        seconds = self._heartbeat.send(self.state, asked, now)
        self.state = replace(self.state, heartbeat_seconds=seconds)
        state = self._heartbeat.trimmed(self.state, now)
        if failure := self._sign_failure[:400]:  # No work of it arrives, as if its trainer failed.
            state = replace(
                state,
                doing=TRAIN_FAILED,
                waiting_for=f"a signature: {failure}",
                failure=failure,
                reasons={Code.SIGNATURE.value: ()},
            )
        self._publish(self._state_topic, state, retain=True)

    @property
    def _is_answered(self) -> bool:
        has_heard = self.model is not None or self.invitation is not None or self.awaited_bytes > 0
        return has_heard or self.state.role == GATEWAY_ROLE or not self.state.follows

    def _down(self, tier: str) -> str:
        return topics.down(self.state.job, self.state.cell, tier)

    @property
    def _up(self) -> str:
        return topics.up(self.state.job, self.state.cell, self.tier.name, self.state.node)

    @property
    def _state_topic(self) -> str:
        return topics.state(self.state.node, self.state.job, self.state.cell)

    def _publish(
        self, topic: str, message: Message, *, retain: bool = False, token: int | None = None
    ) -> None:
        self._send.append(Outgoing(topic, pack(message), retain, token))

    def _on_message(self, topic: str, message: Message, now: float) -> None:
        match message:
            case Begin():
                self._begin(topic, message, now)
            case Chunk():
                self._handle_chunk(message, now)
            case Missing():
                self._resend(message)
            case Verdict():
                self._settle(message, now)
            case TierConfirmed():
                self._move(message)
            case LogRequest():
                self._tell_log(message, now)
            case JobOrder():
                self._handle_order(message)
            case FleetMoments():
                self.moments = self._newer(message, self.moments)
            case FleetClasses():
                self.classes = self._newer(message, self.classes)
            case _:
                self._handle_notice(message, now)

    def _handle_notice(self, message: Message, now: float) -> None:
        match message:
            case (
                EvaluationPlan()
                | BlobChunk()
                | CandidatePlanes()
                | ReportTaken()
                | StatisticsWanted()
            ):
                if isinstance(message, EvaluationPlan):
                    self._check(message)
                if self.evaluation.handle(message, now):
                    self._events.append(Fetched())
            case Planes():
                self._handle_planes(message, now)
            case CodecAccepted():
                self.codec = SCALED_VERSION if message.codec >= SCALED_VERSION else CODEC_VERSION
                self._has_planes = True
                self._events.append(Fetched())
            case Invitation():
                self._handle_invitation(message)
            case Receipt() if message.node != self.state.node:
                raise FrameError("identity", f"it is for {message.node}")
            case Sync() | Assignment() | Pull() | Call() | Receipt():
                if not isinstance(message, Pull | Receipt):
                    self._check(message)
                self._events.append(message)
            case _:
                raise FrameError("direction", f"{type(message).__name__} is not for a node")

    def _handle_invitation(self, invitation: Invitation) -> None:
        # The greatest number has no successor, so it must not keep a forgery in force.
        if self.invitation is None or invitation.number > min(
            self.invitation.number, NUMBER_MAX - 1
        ):
            self.invitation, self.state = invitation, replace(self.state, mode=invitation.mode)
            self._heartbeat.answered()
            self._note_return()
            self._events.append(invitation)

    def _newer[P: (FleetMoments, FleetClasses)](self, heard: P, held: P | None) -> P:
        """Verify what the fleet has pooled, and return the one of the two to hold from now on."""
        self._check(heard)
        if held is not None and (heard.run_id, heard.version) <= (held.run_id, held.version):
            return held
        self._events.append(Fetched())
        return replace(heard, signature=b"", certificate=b"")

    def _forget_pooled(self, is_over: Callable[[Pooled], bool]) -> None:
        if self.moments is not None and is_over(self.moments):
            self.moments = None
        if self.classes is not None and is_over(self.classes):
            self.classes = None

    def _note_return(self) -> None:
        """A version counts only the nodes that train. The many that rest come back after them."""
        invitation, seconds = self.invitation, 0.0
        if invitation is not None and invitation.mode == Mode.REST:
            seconds = min(invitation.fleet / RETURNS_PER_SECOND, RETURN_SECONDS_MAX)
        self.return_seconds = max(seconds, self.model.config.return_seconds if self.model else 0.0)

    def _resend(self, asked: Missing) -> None:
        if self._upload.sender is not None:
            self._upload.sender.missing(asked)

    def _handle_order(self, order: JobOrder) -> None:
        self._check(order)
        if order.number > self._order:
            self._order = order.number
            self._events.append(order)

    def _check(self, message: Signable) -> None:
        if isinstance(message, LogRequest | Assignment | Call) and message.node != self.state.node:
            raise FrameError("identity", f"it is for {message.node}")
        check_signature(message, self.state.job, self.state.cell, self.check)

    def _tell_log(self, request: LogRequest, now: float) -> None:
        self._check(request)
        answer = self.log_share.answer(request, now)
        if answer is not None:
            self._publish(topics.log(self.state.node), answer)

    def _check_age(self, head: ModelContent) -> None:
        """Refuse what was signed once and is sent again: what no tier can still hold."""
        newest = self.version_floor
        is_old = newest is not None and not newest.may_follow(head.config.run_id, head.version)
        if is_old and self.check is not None:
            raise FrameError("age", f"version {head.version} is older than the one before")

    def _move(self, confirmed: TierConfirmed) -> None:
        """Go over to the tier that the aggregator has confirmed."""
        tier = self.tiers.get(confirmed.tier)
        if tier is None:
            raise FrameError("tier", f"unknown bandwidth class {confirmed.tier!r}")
        if tier == self.tier:
            return
        self._reassembly.clear()
        self.tier = self._reassembly.tier = tier
        self._upload.change_tier(tier)
        self.state = replace(self.state, tier=tier.name, proposed_tier="")
        self._heartbeat.due_at = 0.0
        self._resubscribes = True
        self._events.append(tier)

    def _begin(self, topic: str, begin: Begin, now: float) -> None:
        is_given = topic == topics.inbox(self.state.node)
        if is_given or topic == self._down(self.tier.name):
            self._reassembly.begin(topic, begin, now, is_given=is_given)
            if is_given:
                self._heartbeat.postpone()
        elif not topics.is_down(topic):  # Else it has left that tier or cell.
            raise FrameError("identity", f"a version on the misplaced topic {topic[:128]!r}")

    def _handle_chunk(self, chunk: Chunk, now: float) -> None:
        arrived = self._reassembly.on_chunk(chunk, now)
        if arrived is not None:
            topic, content = arrived
            seconds = 0.0 if self._chain.base is None else FOLLOWING_SECONDS
            self._handle_arrived(content)
            if topic == topics.inbox(self.state.node):
                self._heartbeat.ask_for_more(now + seconds)

    def _settle(self, verdict: Verdict, now: float) -> None:
        sender = self._upload.sender_of(verdict.seq)
        if sender is not None and verdict.node == self.state.node:
            # What was judged has arrived, though the broker did not say so yet.
            while sender.num_unacknowledged:
                self._delivered(now)
            if verdict.reason == Reason.PAYLOAD:
                self.codec = CODEC_VERSION  # An aggregator that reads more will say so again.
            self._upload.sender = None
            self._events.append(verdict)

    def _handle_arrived(self, content: memoryview | None) -> None:
        """Take a model, and the differences that came before it."""
        before = self._chain.digest
        while content is not None:
            self._handle_model(content)
            content = self._chain.pop_early()
        if self._chain.digest != before:
            self._chain.drop_passed()

    def _handle_model(self, content: memoryview) -> None:
        # Its chunks were compared with the announced digest.
        head = unpack(content, is_verified=True)
        if not isinstance(head, ModelContent):
            raise FrameError("content", f"{type(head).__name__} is no model")
        self._check_layout(head.config.layout)
        self._check(head)
        self._check_age(head)
        match self._chain.on_content(head, content, self.evaluation, follows=self.state.follows):
            case Model() as model:
                self._announce(model)
            case Fetched() as fetched:
                self._events.append(fetched)

    def _handle_planes(self, planes: Planes, now: float) -> None:
        if (catch_up := self._chain.catch_up) is None:
            return
        try:
            if (checkpoint := catch_up.on_planes(planes, now)) is None:
                return
            self._check_layout(catch_up.head.config.layout)  # It may be known only now.
        except FrameError, LayoutError:
            self._chain.catch_up = None
            raise
        self._announce(self._chain.adopt(catch_up.head, checkpoint))
        self._heartbeat.due_at = now
        self._handle_arrived(self._chain.pop_early())

    def _announce(self, model: Model) -> None:
        """Tell the driver of the model that the node now holds."""
        last, difference = self._events[-1] if self._events else None, model.difference
        if difference and difference.has_grids and isinstance(last, Model) and last.sync is None:
            self._events.pop()  # Nobody would train on it, and it takes a model's memory.
        self._heartbeat.answered()
        self._note_return()
        self.version_floor = VersionFloor.of(model, self.state.cell).newer(self.version_floor)
        self._forget_pooled(lambda held: is_outdated(held, model))
        self._events.append(model)
