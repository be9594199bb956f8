"""What the nodes of a fleet say to each other to train a model. The state machines take these
messages and return them; ``frames`` makes bytes of them.

Elsewhere are the messages that only two parts know: those of trainer processes
(``transport.pipe``), reports for people who watch (``wire.reports``), and heads of vectors on a
node's own disk.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from typing import Annotated

from pydantic import Field

from hetertrain.core.frames import SPARSE, Message, Payload, message
from hetertrain.core.layout import WHOLE
from hetertrain.core.peer import Peer
from hetertrain.core.policy import JobConfig, Statistics
from hetertrain.core.reasons import ARGUMENTS_MAX
from hetertrain.core.results.metrics import METRIC_NAME_CHARACTERS_MAX, METRICS_MAX
from hetertrain.core.rules.eligibility import RULE_CHARACTERS_MAX, RULES_MAX

NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
"""Of what stands in topics, paths and file names: nodes, jobs and cells."""
NOT_ELIGIBLE = "not_eligible"
"""What a node does whose rules do not let it train."""
STANDBY = "standby"
"""What a node does that rests until its next turn."""
GATEWAY_ROLE = "edge"
"""What a gateway's certificate says of it, and its heartbeat."""
NO_UPDATE = -1
"""In place of an update's number."""
DETAIL_CHARACTERS_MAX = 512
LEFT_OUT_MAX = 256
ASSIGNED_MAX = 16
"""The jobs that a vehicle may choose among."""
RELEASES_MAX = 8
"""The jobs whose models may be at work in a vehicle."""
RECORDING_JOBS_MAX = 4
"""The jobs that a vehicle records for."""
Name = Annotated[str, Field(pattern=f"^{NAME_PATTERN}$")]
Text = Annotated[str, Field(max_length=DETAIL_CHARACTERS_MAX)]
ShortText = Annotated[str, Field(max_length=128)]
Digest = Annotated[str, Field(max_length=64)]
PackageName = Annotated[str, Field(pattern="^([0-9a-f]{64})?$")]
"""A SHA-256, or empty. Unlike a ``Digest``, which is only compared, it becomes a file's name."""
Count = Annotated[int, Field(ge=0, lt=1 << 62)]
Integer = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]
Seconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Signature = Annotated[bytes, Field(max_length=128)]
Certificate = Annotated[bytes, Field(max_length=2048)]
Number = Annotated[float, Field(allow_inf_nan=False)]
Latitude = Annotated[float, Field(ge=-90, le=90, allow_inf_nan=False)]
Longitude = Annotated[float, Field(ge=-180, le=180, allow_inf_nan=False)]
Rules = Annotated[
    tuple[Annotated[str, Field(max_length=RULE_CHARACTERS_MAX)], ...], Field(max_length=RULES_MAX)
]
MetricName = Annotated[str, Field(min_length=1, max_length=METRIC_NAME_CHARACTERS_MAX)]
Metrics = Annotated[dict[MetricName, Number], Field(max_length=METRICS_MAX)]
RawMetrics = Annotated[dict[MetricName, float], Field(max_length=METRICS_MAX)]
"""NaN and infinity included."""
RecordingCodes = Annotated[dict[Name, Name], Field(max_length=RECORDING_JOBS_MAX)]
RecordedSpans = Annotated[dict[Name, tuple[Count, Count]], Field(max_length=RECORDING_JOBS_MAX)]
Reasons = Annotated[
    dict[Name, Annotated[tuple[Text | None, ...], Field(max_length=ARGUMENTS_MAX)]],
    Field(max_length=4),
]
EncodedStatistics = Annotated[dict[MetricName, bytes], Field(max_length=METRICS_MAX)]
"""By metric, a ``pooling.Statistic``."""
TENSORS_NAMED_MAX = 4
TensorNames = Annotated[tuple[ShortText, ...], Field(max_length=TENSORS_NAMED_MAX)]


@message(24)
class ReleaseState(Message):
    """How a release is getting on in a vehicle."""

    release: Digest
    """SHA-256 of its manifest."""
    state: Name
    """``downloading``, ``ready``, ``waiting`` (for the owner's rule), ``in_use``, ``damaged``,
    ``replaced``, ``taken_back``, ``refused``, ``undisclosed``, ``shadow`` or ``no_shadow``.
    """
    why: ShortText = ""
    is_good: bool | None = None
    """What the vehicle found by the release's rule; None: it is too early to say."""
    reports: Count = 0
    """Of the vehicle's own program, since it uses the release."""
    metrics: Metrics = field(default_factory=dict)
    """Their means."""
    recent: Annotated[bytes, Field(max_length=64)] = field(default=b"", metadata=SPARSE)
    """An ``ota.field_error.Window``, from the release in use once it has passed. In the state
    ``shadow``, it is an ``ota.shadow.Paired``."""


class Need(StrEnum):
    """What a node has to learn."""

    LEARNING = "learning"
    NEW_DATA = "new_data"
    """Its loss no longer falls, but its data has changed since its last update."""
    SETTLED = "settled"
    NOTHING = "nothing"
    """Its rules or its job do not let it train."""
    REPAIR = "repair"
    """Its trainer fails; a version with other parameters may repair it."""


class Mode(StrEnum):
    """How a node takes part (``core.pacing.turns``)."""

    FIXED = "fixed"
    """At the policy's pace, whatever happens."""
    CONTINUOUS = "continuous"
    TURN = "turn"
    REST = "rest"
    DONE = "done"
    """A node's word that it has taken its turn."""


_shared_peer = cache(Peer)
"""Nodes with the same abilities share one record, which saves memory in a large fleet."""


class _KeepsPeer(Message):
    """Gives a heartbeat a place for its ``Peer`` that is no field, and so does not travel."""

    __slots__ = ("_peer",)


@message(1, omits_defaults=True)
class NodeState(_KeepsPeer):
    """A node's heartbeat (retained, and as its last will): whether it is there and what it does."""

    node: Name
    job: Name
    cell: Name
    """The cell whose aggregator it speaks to."""
    tier: Name
    role: Name
    is_online: bool
    heartbeat_seconds: Seconds = 2.0
    """How often it says this."""
    proposed_tier: Annotated[str, Field(max_length=64)] = ""
    """The tier that its link is in by its own measurement, where that is another one."""
    goodput_bits_per_second: Count = 0
    """What it measured on its transfers; 0: nothing yet."""
    active: Count = 1
    """How many training nodes it stands for (a gateway: those of its cell)."""
    version: Annotated[int, Field(ge=-1)] = -1
    """The version it holds; -1: none."""
    model: Digest = ""
    """Digest of the model it holds."""
    run_id: Digest = ""
    """The newest run of versions that it knows; empty: none."""
    doing: Text = ""
    waiting_for: Text = ""
    label: Text = ""
    steps: Count = 0
    step_seconds: Seconds = 0.0
    updates: Count = 0
    bytes_up: Count = 0
    bytes_down: Count = 0
    metrics: Metrics = field(default_factory=dict)
    """Of the newest version that it evaluated on its own held-out data."""
    measured: Annotated[int, Field(ge=-1)] = -1
    """The version that was measured; -1: none."""
    follows: bool = True
    """Whether it takes versions now. One that rests has no use for them, nor has one in a turn
    that needs only its first (``Invitation.steps_max``)."""
    budgets: Text = ""
    """What it has used of what its owner lets it use; for people."""
    month_bytes: Count = 0
    """Bytes sent and received in this calendar month, over all networks."""
    backlog_updates: Count = 0
    """Updates that it still has to deliver: what waits for a verdict."""
    backlog_bytes: Count = 0
    train_failures: Count = 0
    """How often training has failed since its agent's start."""
    failure: Text = ""
    """How training failed last; empty: it has not."""
    agent: Annotated[str, Field(max_length=64)] = ""
    """The version of its software."""
    rss_mib: Count = 0
    """Memory of its agent or gateway, without the trainer's; 0: not known."""
    refused_jobs: Annotated[dict[Name, ShortText], Field(max_length=ASSIGNED_MAX)] = field(
        default_factory=dict
    )
    """Jobs that it is wanted for and does not take, and why."""
    releases: Annotated[tuple[ReleaseState, ...], Field(max_length=2 * RELEASES_MAX)] = ()
    latitude: Latitude | None = None
    """In degrees, rounded to about 100 m; None: it does not say where it is."""
    longitude: Longitude | None = None
    plan: Digest | None = None
    """Digest of the ``EvaluationPlan`` that it holds; None: it is too old to know such plans."""
    owes: bool = False
    """Of a gateway: results of its cell are still to come."""
    invitation: Annotated[int, Field(ge=0, lt=1 << 61)] | None = None
    """Number of the ``Invitation`` that it holds; 0: none; None: it is too old to know them."""
    mode: ShortText = ""
    """A ``Mode``: that of its invitation."""
    need: ShortText | None = None
    """A ``Need``; None: it takes no turns."""
    votes: tuple[Count, Count] | None = None
    """Of a gateway: how many nodes of its cell can train, and how many of them still improve."""
    awaits: Annotated[int, Field(ge=NO_UPDATE, lt=1 << 62)] | None = None
    """Number of its oldest acknowledged update without a ``Receipt``, or ``NO_UPDATE``; None: it is
    too old to know receipts."""
    older: Count = 0
    """Of a gateway: how many of its active nodes are too old to know receipts."""
    recording: RecordingCodes | None = None
    """A ``core.rules.recording.Status`` by job; None: it is too old to record, or does not say."""
    reasons: Reasons | None = None
    """Each ``core.reasons.Code`` that applies, with its arguments; None: it is too old for them."""
    codec: Count | None = None
    """The codec version that it writes. None: it reads only version 1, and knows no planes."""
    received: Annotated[tuple[Count, ...], Field(max_length=16)] = ()
    """Parts of ``bytes_down``, in the order of ``wire.node.received.Cause``; empty: not told."""
    spans: RecordedSpans | None = None
    """By job, the days that its recordings span, and the days that the owner's bounds can keep."""
    wants_short_turns: bool = False
    """Its vote that long turns do not pay."""

    @property
    def peer(self) -> Peer:
        """What the node that sent this heartbeat can do. The fields are read only once."""
        peer: Peer | None = getattr(self, "_peer", None)
        if peer is None:
            peer = _shared_peer(
                fetches_candidates=self.plan is not None,
                gets_invitations=self.invitation is not None,
                takes_turns=self.need is not None,
                schedules_cell=self.votes is not None,
                gets_receipts=self.awaits is not None,
                gives_reasons=self.reasons is not None,
                reads_scales=self.codec is not None,
                rebuilds_models=self.codec is not None,
            )
            object.__setattr__(self, "_peer", peer)
        return peer

    @property
    def num_older(self) -> int:
        """How many of the training nodes that it stands for get no receipts."""
        return min(self.older, self.active) if self.peer.gets_receipts else self.active

    @property
    def evaluates(self) -> bool:
        """Whether it evaluates models now, as it does between its turns too."""
        return self.follows or self.is_in_quiet_turn or self.doing == STANDBY

    @property
    def is_in_quiet_turn(self) -> bool:
        """Whether it trains a turn during which it takes no versions."""
        return bool(self.active) and not self.follows and self.mode == Mode.TURN


@message(29)
class Invitation(Message):
    """Tells a node how to take part, before its first model and whenever that changes."""

    number: Annotated[int, Field(ge=0, lt=1 << 61)]
    """A later one has a greater number."""
    mode: ShortText
    """A ``Mode``."""
    steps: Count = 0
    """Of a short turn; 0: the job has no turns."""
    steps_max: Count = 0
    """Of a long turn, during which the node takes no versions. 0: the turn is short, and the node
    follows versions, because others may make many meanwhile."""
    heartbeat_seconds: Annotated[float, Field(ge=0, le=3600)] = 0.0
    reason: Text = ""
    """What a node that rests waits for."""
    run_id: Digest = ""
    version: Count = 0
    """What a node catches up with before it trains."""
    fleet: Count = 0
    is_together: bool = False
    is_learning: bool = False
    """These three are for gateways: how the whole fleet stands. To a vehicle that rests, ``fleet``
    says how many nodes its cell has online."""
    left_out: Annotated[tuple[Name, ...], Field(max_length=LEFT_OUT_MAX)] = ()
    """For gateways: vehicles that get no turn, and whose updates are refused."""
    decayed_at: Count = 0
    """When the job's release decayed, in seconds since 1970; 0: it has not. A vehicle leaves its
    plateau once for each value."""


@message(2)
class Begin(Message):
    """Announces a transfer of ``size_bytes`` in chunks; repeated to ask how it stands."""

    node: Name
    """Who sends."""
    seq: Count
    size_bytes: Annotated[int, Field(ge=1, lt=1 << 62)]
    chunk_bytes: Annotated[int, Field(ge=256, le=1 << 20)]
    digest: Digest
    relays: bool = False
    """The content is of other nodes' work, which is a gateway's right."""
    signature: Signature = b""
    """The sender's; with the digest it covers the whole content."""
    certificate: Certificate = b""


@message(3)
class Chunk(Message):
    """One chunk of a transfer."""

    node: Name
    seq: Count
    index: Count
    payload: Payload


@message(4)
class Missing(Message):
    """Asks a sender for the chunks whose bits are set in the payload, lowest bit first. Without a
    payload it asks for nothing, and says how far a broadcast has come.
    """

    seq: Count
    first: Count = 0
    """The chunk that the first bit stands for, or that is expected next."""
    payload: Payload = b""


class Outcome(StrEnum):
    """What became of an update, partial or bundle."""

    MERGED = "merged"
    DUPLICATE = "duplicate"
    REJECTED = "rejected"
    """Not merged, through no fault in it: too old, or of another model. The node may try again with
    new work.
    """
    QUARANTINED = "quarantined"
    """Not merged, because it is malformed or implausible."""


class Reason(StrEnum):
    """Why something was not merged; stable, for programs."""

    LAYOUT = "layout"
    RUN_ID = "run_id"
    COUNTS = "counts"
    BASE_AHEAD = "base_ahead"
    LAG = "lag"
    PAYLOAD = "payload"
    NON_FINITE = "non_finite"
    TOO_LARGE = "too_large"
    NORM = "norm"
    SHARE = "share"
    FULL = "full"
    KNOWN = "known"
    PARTIAL = "partial"
    CONTENT = "content"
    PRIVACY = "privacy"
    REPORT = "report"
    REPEATED = "repeated"
    ENDED = "ended"
    BATCH_NORM = "batch_norm"
    LEFT_OUT = "left_out"


@message(5)
class Verdict(Message):
    """The application's acknowledgement of what a node sent under a number."""

    node: Name
    seq: Count
    outcome: Outcome
    reason: ShortText = ""
    """Of a refusal: a ``Reason``, or a later release's."""
    detail: Text = ""
    """The same in words."""
    known: tuple[tuple[Name, Count], ...] = ()
    """For a refused partial: the updates in it that were merged before, or are left out."""
    base_version: int | None = None
    measured: float | None = None
    """What was over a limit; None: nothing was."""
    limit: float | None = None
    has_receipt: bool = False
    """This aggregator also says which version holds what it accepts."""

    @property
    def is_refusal(self) -> bool:
        """Whether it was not merged, now or before."""
        return self.outcome not in (Outcome.MERGED, Outcome.DUPLICATE)


@message(30)
class Receipt(Message):
    """Tells a node the first version that holds its contents up to ``seq``. It goes out before that
    version, so it cannot wait for the disk as a verdict does, and acknowledges nothing.
    """

    node: Name
    seq: Count
    version: Count
    local: Count = 0
    """As in ``ModelContent``."""


@message(6)
class Flushed(Message):
    """A node has nothing (more) to flush for a synchronisation."""

    node: Name
    sync: Count


@message(7)
class Sync(Message):
    """A synchronisation begins: flush, and hold for at most ``deadline_seconds`` from now."""

    sync: Count
    deadline_seconds: Seconds
    signature: Signature = b""
    certificate: Certificate = b""


@message(8)
class Pull(Message):
    """Asks a node for what it has, however little: its last work is old."""


@message(9)
class TierConfirmed(Message):
    """The aggregator's answer to a proposal: from now on the node is in this tier."""

    tier: Name


@message(93)
class CodecAccepted(Message):
    """The newest codec version that an aggregator accepts, for a node that writes another."""

    codec: Count


@message(10)
class JobOrder(Message):
    """What an operator wants of a job (retained)."""

    number: Count
    """A later order has a greater one."""
    state: Name
    """``running``: its nodes train; anything else: they rest."""
    train_when: Rules = ()
    """When a vehicle may train (``core.rules.eligibility``)."""
    send_when: Rules = ()
    """When a vehicle may use its link."""
    signature: Signature = b""
    certificate: Certificate = b""

    @property
    def trains(self) -> bool:
        """Whether nodes are to train."""
        return self.state == "running"


@message(13)
class WantedJob(Message):
    """A job that a vehicle is wanted for."""

    job: Name
    task: Text = ""
    """As module:Class; empty: its nodes train in loops of their own."""
    package: PackageName = ""
    """The package that has its code; empty: it is installed on the vehicle."""
    needs: Rules = ()
    """What a machine must have (``core.rules.eligibility``)."""


@message(14)
class Assignment(Message):
    """What the control plane wants of a vehicle (retained)."""

    node: Name
    number: Count
    """A later order has a greater one."""
    jobs: Annotated[tuple[WantedJob, ...], Field(max_length=ASSIGNED_MAX)] = ()
    """The most important first; it works on the first that neither its owner nor its machine
    refuses.
    """
    releases: Annotated[tuple[bytes, ...], Field(max_length=RELEASES_MAX)] = ()
    """The models that are to be at work in it, one for each job (``ota.release_order``)."""
    signature: Signature = b""
    certificate: Certificate = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Content(Message):
    """What every content has that goes to an aggregator."""

    node: Name
    """Who sends."""
    seq: Count
    """Rises with each content of the node; (node, seq) is applied at most once."""
    run_id: Digest = ""
    """The run of versions that base versions count in."""
    sync: Count | None = None
    """The synchronisation that this flushes for, if any."""
    payload: Payload = field(default=b"", repr=False)
    frame: Payload = field(default=b"", init=False, compare=False, repr=False)
    """How it came, for those who store it or pass it on; a changed copy has none."""


@message(16)
class Update(Content):
    """What a node learnt since it was last heard; the payload is the encoded delta."""

    base_version: Count
    examples: Count
    steps: Count
    layout: Digest
    """Of the parameters that the delta is of."""
    integers: tuple[Integer, ...] = ()
    """The node's integer buffers: absolute values, merged by maximum."""
    covers: tuple[Count, Count] = WHOLE
    """Which values the node trains, from the first to before the second."""


@message(17)
class PartialSums(Content):
    """A gateway's partial. The payload is the sums of each group, one after the other: int64, or
    encoded where ``group_bytes`` says how long each is.
    """

    groups: tuple[tuple[Count, Count], ...]
    """(base version, its cap of examples) in the order of the payload."""
    integers: tuple[Integer, ...]
    contributions: tuple[tuple[Name, Count, Count, Count, Count, Count, Number], ...]
    """The fields of each ``core.aggregation.update.Contribution`` but the last."""
    parts: tuple[tuple[tuple[Count, Count], tuple[Count, ...]], ...] = ()
    """Which contributions, by their place, cover only a part of the model."""
    group_bytes: tuple[Count, ...] = ()
    """Of each group's payload of the codec; empty: the sums are exact."""


@message(19)
class Bundle(Content):
    """Updates that a gateway accepted and passes on one by one, so that each is examined again. The
    payload is their frames, one after the other.
    """

    statistics: dict[Count, Statistics]
    """Of their base versions, as the gateway had them: the cloud may have forgotten some."""
    sizes: tuple[Count, ...]
    """Bytes of each frame."""


@message(18)
class ModelContent(Message):
    """A version on its way down; the payload is the encoded model or difference."""

    version: Count
    sync: Count | None
    """The synchronisation that it ends."""
    base: Digest
    """Digest of the model that the difference applies to; empty: the payload is the whole model;
    ``wire.planes.ANY_BASE``: there is no payload."""
    model: Digest
    """Digest of the model that results."""
    size: Annotated[int, Field(ge=1, lt=1 << 31)]
    """Number of parameters."""
    integers: tuple[Integer, ...]
    config: JobConfig
    local: Count = 0
    """Counts the models that a gateway without its cloud makes on a version; 0: the cloud's own."""
    signature: Signature = b""
    """The aggregator's, over all of this head; empty: it has no key."""
    certificate: Certificate = b""
    """Of the aggregator's key, DER."""
    payload: Payload = field(default=b"", repr=False)


@message(48)
class TrainCommand(Message):
    """To a trainer: train up to ``steps`` steps, from the model that comes with this, else from
    where it stands.
    """

    steps: Count
    is_fresh: bool
    """Reset the local optimiser's momentum (after a synchronisation)."""
    parameters: str = "{}"
    """The task's, as JSON."""
    measures: bool = False
    """Evaluate the model that comes with this instead of training. The next command brings the
    node's own model again."""
    description: bytes = b""
    """The job's ``ModelDescription``, with a trainer's first command once it is known."""
    integers: tuple[Integer, ...] = ()
    """Of the model that comes with this."""
    has_start: bool = False
    """A model comes with this: as the payload, or in the shared memory."""
    version: Annotated[int, Field(ge=-1)] = -1
    """The version that the node is on."""
    proximal_mu: float = 0.0
    """The weight of FedProx's term; 0: there is none."""
    anchor: Payload = field(default=b"", repr=False)
    """The global model for that term, as float32; empty: as before. A pipe sends it ahead."""
    payload: Payload = b""
    steps_max: Count = 0
    """The limit for a trainer that prefers longer slices than ``steps``; 0: there is none."""
    builds: bool = False
    """Report the task's initial weights instead of training, as a base to rebuild a model from."""
    run_id: Digest = ""
    """The run that ``version`` belongs to, or empty if that is not known."""
    is_resumed: bool = False
    """Training resumes after a plateau, so a learning rate schedule that has run out restarts."""
    is_extra: bool = False
    """These are a long turn's steps beyond a short one's. Schedules are rewound after them."""


@message(51)
class Trained(Message):
    """From a trainer: it stopped at a step boundary. The local model is the payload, or stands in
    the shared memory.
    """

    steps: Count
    seconds: Seconds
    loss: Number | None = None
    """The mean over the steps; None: not said."""
    integers: tuple[Integer, ...] = ()
    metrics: RawMetrics = field(default_factory=dict)
    """Of the model that the command asked to evaluate."""
    statistics: EncodedStatistics = field(default_factory=dict)
    evaluated_examples: Count | None = None
    """What the metrics rest on; None: not said."""
    failure: Text = ""
    """Why the evaluation failed."""
    differing: TensorNames = ()
    """Frozen tensors whose values are not the job's."""
    cpu_seconds: Seconds = 0.0
    """Processor time that the steps took, over all threads; 0: not measured."""
    examples: Count = 0
    """How many the node holds by now; 0: as many as before."""
    covers: tuple[Count, Count] = WHOLE
    """Which values of the model it trains."""
    is_shared: bool = False
    """The model stands in the shared memory."""
    payload: Payload = b""
