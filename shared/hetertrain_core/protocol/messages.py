"""What the nodes of a fleet say to each other to train a model. The state machines take these
messages and return them; ``frames`` makes bytes of them.

Elsewhere are the messages that only two parts know: those of trainer processes
(``pipes.pipe``), reports for people who watch (``exchanges.reports``), and heads of vectors on a
node's own disk.
"""

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import Annotated

from pydantic import Field

from hetertrain_core.base.reasons import ARGUMENTS_MAX
from hetertrain_core.learning.layout import WHOLE
from hetertrain_core.learning.metrics import METRIC_NAME_CHARACTERS_MAX, METRICS_MAX
from hetertrain_core.learning.policy import JobConfig, Statistics
from hetertrain_core.protocol.frames import SPARSE, Message, Payload, message
from hetertrain_core.protocol.rules.eligibility import RULE_CHARACTERS_MAX, RULES_MAX

NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
"""Of what stands in topics, paths and file names: nodes, jobs and cells."""
NOT_ELIGIBLE = "not_eligible"
"""What a node does whose rules do not let it train."""
STANDBY = "standby"
"""What a node does that rests until its next turn."""
TRAIN_FAILED = "train_failed"
"""The activity of a node whose trainer has failed."""
GATEWAY_ROLE = "edge"
"""What a gateway's certificate says of it, and its heartbeat."""
CELL_NODES_MAX = 10_000
"""A gateway stands for so many nodes at most."""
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
Timestamp = Annotated[int, Field(ge=0, lt=1 << 36)]
"""Seconds since 1970, within the years that a calendar has."""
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
Summary = Annotated[bytes, Field(max_length=1 << 15)]
"""Mean squared gradients, as ``moments.encode_summary`` writes them."""
BATCH_REPORT_BYTES_MAX = 1 << 19
BatchReport = Annotated[bytes, Field(max_length=BATCH_REPORT_BYTES_MAX)]
"""Statistics of a node's batches, as ``batch_norm.reports.encode_report`` writes them."""
CLASSES_MAX, HEADS_MAX, HEAD_CHARACTERS_MAX = 1024, 8, 128
ClassShares = Annotated[
    dict[
        Annotated[str, Field(max_length=HEAD_CHARACTERS_MAX)],
        Annotated[bytes, Field(max_length=CLASSES_MAX)],
    ],
    Field(max_length=HEADS_MAX),
]
"""By the name of a classifier's last weight, what ``classes.shares.encode_shares`` writes."""
LOSS_MAX = 1e9
Loss = Annotated[float, Field(ge=-LOSS_MAX, le=LOSS_MAX, allow_inf_nan=False)]
URGENT = {"is_urgent": True}
"""The metadata of a heartbeat's field whose change an idle node or a gateway reports at once."""
FIGURE = {"is_figure": True}
"""The metadata of a heartbeat's field whose value in a last will is outdated, and so is ignored."""
SIGNATURE_STATE = "signature"
"""The ``state`` of the entry in ``NodeState.releases`` that signs the others."""
TENSORS_NAMED_MAX = 4
TensorNames = Annotated[tuple[ShortText, ...], Field(max_length=TENSORS_NAMED_MAX)]


@message(24)
class ReleaseState(Message):
    """A release's progress in a vehicle."""

    release: Digest
    """SHA-256 of its manifest."""
    state: Name
    """A ``Standing``."""
    why: ShortText = ""
    """The reason in words. Without ``codes``, the cloud recognises the prefixes ``failed: ``, ``no
    reports lately: ``, ``it lacks a signal: `` and ``its owner accepts ``, the ending ``the control
    plane took it back``, and anywhere ``there is nothing to compare it with``, ``asked for is``
    or ``the fleet decides``."""
    codes: Count = field(default=0, metadata=SPARSE)
    """The sum of each ``ReasonCode`` that applies. A reader ignores unknown ones."""
    is_good: bool | None = None
    """Whether the release has passed its rule in this vehicle; None: it is too early to say."""
    reports: Count = 0
    """The number of reports that the vehicle's application has made with this release."""
    metrics: Metrics = field(default_factory=dict)
    """The means of those reports."""
    recent: Annotated[bytes, Field(max_length=64)] = field(default=b"", metadata=SPARSE)
    """A ``Window``, from the release in use once it has passed. A canary period's ``Paired``
    follows it, or follows 14 bytes of 255 if there is no window. In the state ``shadow``, there is
    only a ``Paired``. The agent omits these bytes 35 seconds after it first sent them on a
    connection, and the cloud keeps the last ones."""


class Need(StrEnum):
    """What a node has to learn."""

    LEARNING = "learning"
    """The job still improves, or the node has much new data."""
    NEW_DATA = "new_data"
    """The job has stopped improving, but the node's data has changed since its last update."""
    SETTLED = "settled"
    """The job has stopped improving."""
    NOTHING = "nothing"
    """Its rules or its job do not let it train."""
    REPAIR = "repair"
    """Its trainer fails; a version with other parameters may repair it."""


class News(IntEnum):
    """How much of a node's data the job has yet to learn; see ``Update.progress``."""

    NONE, SOME, MUCH = range(3)


class Mode(StrEnum):
    """How a node takes part. Without an ``Invitation``, it trains at the policy's pace."""

    FIXED = "fixed"
    """It trains at the policy's pace, whatever happens."""
    CONTINUOUS = "continuous"
    """It trains at the policy's pace."""
    TURN = "turn"
    """It follows versions until it has the invitation's ``run_id`` and ``version``, a later one, or
    any whole model. It trains ``steps`` steps, sends one update, and is then idle with ``mode`` set
    to ``done``. It answers ``Sync`` with ``Flushed``."""
    REST = "rest"
    """It sends its progress, and is then idle with ``follows`` false, ``active`` 0 and ``doing``
    set to ``standby``. If it has no model, a small one may come to its inbox."""
    DONE = "done"
    """The node reports that it has completed its turn."""


@message(1, omits_defaults=True)
class NodeState(Message):
    """A node's heartbeat, which is retained, and is also its last will. Most fields only inform
    operators. Programs read ``reasons``, because the wording of ``waiting_for`` and ``failure`` may
    change."""

    node: Name
    job: Name
    """It is ``none`` while the node has no job."""
    cell: Name
    """The cell whose aggregator the node reports to."""
    tier: Name
    role: Name
    """It is ``vehicle``, or ``edge`` for a gateway."""
    is_online: bool
    heartbeat_seconds: Seconds = 2.0
    """The time until its next heartbeat."""
    proposed_tier: Annotated[str, Field(max_length=64)] = ""
    """The bandwidth class that the node has measured, if that differs from ``tier``."""
    goodput_bits_per_second: Count = 0
    """The throughput measured on its transfers, or 0 before the first measurement."""
    active: Count = 1
    """How many training nodes it represents: 1 while a vehicle trains, and for a gateway those of
    its cell."""
    version: Annotated[int, Field(ge=-1)] = field(default=-1, metadata=FIGURE)
    """The version it holds; -1: none."""
    model: Digest = ""
    """Digest of the model it holds."""
    run_id: Digest = ""
    """The newest run of versions that it knows; empty: none."""
    doing: Text = field(default="", metadata=URGENT)
    """Its activity, such as ``training``, ``loading``, ``standby``, ``not_eligible``,
    ``train_failed``, ``no_job`` or ``offline``."""
    waiting_for: Text = field(default="", metadata=URGENT)
    """What it is waiting for, as text for people."""
    label: Text = ""
    """A short description of its data."""
    steps: Count = field(default=0, metadata=FIGURE)
    """Training steps since its start."""
    step_seconds: Seconds = field(default=0.0, metadata=FIGURE)
    """The duration of a step."""
    updates: Count = field(default=0, metadata=FIGURE)
    """Updates since its start."""
    bytes_up: Count = field(default=0, metadata=FIGURE)
    """Bytes sent since it started or its job changed."""
    bytes_down: Count = field(default=0, metadata=FIGURE)
    """Bytes received in the same time."""
    metrics: Metrics = field(default_factory=dict, metadata=FIGURE)
    """The metrics of the newest version that it evaluated on its own held-out data."""
    measured: Annotated[int, Field(ge=-1)] = field(default=-1, metadata=FIGURE | URGENT)
    """The version of ``metrics``; -1: none."""
    follows: bool = True
    """Whether it receives versions now. An idle node needs none, and some turns need only their
    first (``Invitation.steps_max``). A gateway needs none while its vehicles are idle."""
    budgets: Text = field(default="", metadata=FIGURE)
    """How much of its owner's budgets it has used, as text for people."""
    month_bytes: Count = field(default=0, metadata=FIGURE)
    """Bytes sent and received in this calendar month, over all networks."""
    backlog_updates: Count = field(default=0, metadata=FIGURE | URGENT)
    """The number of its updates that are not yet acknowledged."""
    backlog_bytes: Count = field(default=0, metadata=FIGURE)
    """The size of those updates."""
    train_failures: Count = 0
    """How often training has failed since its agent's start."""
    failure: Text = field(default="", metadata=URGENT)
    """The latest training failure, or empty if there was none."""
    agent: Annotated[str, Field(max_length=64)] = ""
    """The version of its software."""
    rss_mib: Count = 0
    """Memory of its agent or gateway, without the trainer's; 0: not known."""
    refused_jobs: Annotated[dict[Name, ShortText], Field(max_length=ASSIGNED_MAX)] = field(
        default_factory=dict, metadata=URGENT
    )
    """The assigned jobs that it declines, each with the reason."""
    releases: Annotated[tuple[ReleaseState, ...], Field(max_length=2 * RELEASES_MAX)] = ()
    """The progress of its releases, by which rollouts advance. The last entry may have the state
    ``signature``, and then signs the others."""
    latitude: Latitude | None = None
    """In degrees, rounded to about 100 m; None: it does not report its position."""
    longitude: Longitude | None = None
    """In degrees, like ``latitude``."""
    plan: Digest | None = None
    """Digest of the ``EvaluationPlan`` that it holds; empty: none yet; None: it wants no plans."""
    owes: bool = False
    """Whether a gateway still has evaluation results of its cell to deliver."""
    invitation: Annotated[int, Field(ge=0, lt=1 << 61)] | None = field(
        default=None, metadata=URGENT
    )
    """Number of the ``Invitation`` that it holds; 0: none yet; None: it wants none."""
    mode: ShortText = ""
    """A ``Mode``: that of its invitation, or ``done``."""
    need: ShortText | None = field(default=None, metadata=URGENT)
    """A ``Need``; None: it takes no turns."""
    votes: tuple[Count, Count] | None = None
    """In a gateway's heartbeat, how many of its nodes can train, and how many of them still
    improve."""
    awaits: Annotated[int, Field(ge=NO_UPDATE, lt=1 << 62)] | None = None
    """The ``seq`` of its oldest acknowledged update without a ``Receipt``; -1: there is none; None:
    it wants no receipts."""
    recording: RecordingCodes | None = field(default=None, metadata=URGENT)
    """A ``RecordingStatus`` for each plain job; None: it cannot record, or works privately."""
    reasons: Reasons | None = None
    """Each ``Code`` that applies, with its arguments; unknown codes are ignored."""
    codec: Count | None = None
    """The codec version that it writes. None: it reads only version 1, and knows no planes."""
    received: Annotated[tuple[Count, ...], Field(max_length=16)] = field(
        default=(), metadata=FIGURE
    )
    """The parts of ``bytes_down``, in the order of ``DownloadCause``; further ones are ignored."""
    spans: RecordedSpans | None = None
    """By plain job, the days that its recordings span, and the days that its owner's limits can
    keep."""
    wants_short_turns: bool = False
    """Whether the node has found that long turns do not help."""
    moments: Count | None = field(default=None, metadata=SPARSE)
    """The ``version`` of the ``FleetMoments`` that it holds; 0: none yet; None: it wants none."""
    classes: Count | None = field(default=None, metadata=SPARSE)
    """The ``version`` of the ``FleetClasses`` that it holds; 0: none yet; None: it wants none."""
    worked_at: Count = field(default=0, metadata=SPARSE)
    """When its last turn ended, by the clock of ``Invitation.sent_at``; 0: it is not known. A
    vehicle keeps it over restarts, so that no other cell gives it a turn too soon."""
    spent: tuple[Count, Count] | None = field(default=None, metadata=SPARSE)
    """Under ``Invitation.budget``: the day since 1970 on which it began to count this month, and
    the job's bytes since then, without releases. None: ``month_bytes`` counts instead."""
    spent_evaluating: Count = field(default=0, metadata=SPARSE)
    """The bytes in ``spent`` with which it has downloaded models to evaluate."""
    over_budget: Count = field(default=0, metadata=SPARSE)
    """In a gateway's heartbeat, how many nodes that can train are idle because of the job's
    budget."""
    deferring: Count = field(default=0, metadata=SPARSE | URGENT)
    """How many of the nodes that can train let the cloud decide whether they still improve. A
    vehicle does so if it sends ``Update.progress``, and has not much new data."""
    skipped_batches: Count = field(default=0, metadata=SPARSE | FIGURE)
    """How many bad batches its trainers have skipped since its agent's start."""
    skip_cause: Text = field(default="", metadata=SPARSE | FIGURE)
    """What was wrong with the latest of them. Most heartbeats leave it out, and the last cause
    then still holds."""
    inventory: Count = field(default=0, metadata=SPARSE)
    """The first 7 bytes of the SHA-256 of its ``Inventory``'s payload, big-endian; 0: none."""
    rate_collapsed_after: Count = field(default=0, metadata=SPARSE | FIGURE)
    """The number of steps after which its learning rate fell below 1 % of its peak, if most of its
    steps came later. It is 0 otherwise, and until the agent has trained since its start."""
    refusals: Annotated[dict[Name, Name], Field(max_length=ASSIGNED_MAX)] = field(
        default_factory=dict, metadata=SPARSE
    )
    """The ``Refusal`` of each job in ``refused_jobs``. A missing or unknown code counts as
    ``fault``."""
    cell_inbox: bool = field(default=False, metadata=SPARSE)
    """Whether a vehicle subscribes to its cell's own inbox, ``node/NODE/in/CELL``. In a gateway's
    heartbeat, it says whether the gateway publishes there."""
    reports_cell: bool = field(default=False, metadata=SPARSE)
    """Whether a gateway reports on its cell when a ``ReportWanted`` asks for that."""
    skipped_data: tuple[Count, Count] | None = field(default=None, metadata=SPARSE | FIGURE)
    """How many of its data files the task's readers skip, and how many rows and frames of the
    others; None: none, or it has no ``steps`` yet. It describes the data, and is no running sum."""
    offset_failure: Name | None = field(default=None, metadata=SPARSE | FIGURE)
    """The ``OffsetFailure`` if its latest steps lacked a class offset that the job wants."""

    @property
    def takes_turns(self) -> bool:
        """Whether it says what it has to learn, and rests when it is told to."""
        return self.need is not None

    @property
    def evaluates(self) -> bool:
        """Whether it evaluates models now, as it does between its turns too. A gateway passes them
        on while any of its vehicles can train.
        """
        has_vehicles = self.votes is not None and self.votes[0] > 0
        return self.follows or self.is_in_quiet_turn or self.doing == STANDBY or has_vehicles

    @property
    def is_in_quiet_turn(self) -> bool:
        """Whether it trains a turn during which it takes no versions."""
        return bool(self.active) and not self.follows and self.mode == Mode.TURN


@message(29)
class Invitation(Message):
    """Tells a node how to take part, before its first model and whenever that changes.

    To take turns, a vehicle sets ``need`` in its heartbeats, and ``invitation`` to 0. It obeys each
    invitation with a greater ``number``, and echoes its ``number`` and ``mode`` in heartbeats; the
    invitation is repeated until it does. It forgets the invitation when it changes cells.

    If ``steps_max`` is above 0, a turn may have that many steps. A vehicle that trains more than
    ``steps`` must scale its progress down. One that ignores the field takes a short turn.
    """

    number: Annotated[int, Field(ge=0, lt=1 << 61)]
    """A later one has a greater number."""
    mode: ShortText
    """A ``Mode``."""
    steps: Count = 0
    """The steps of a short turn; 0: the job has no turns."""
    steps_max: Count = 0
    """The most steps of a long turn. Once the node has the invitation's version, it may set
    ``follows`` to false, keep ``active`` at 1, and back off its heartbeat to 240 seconds. 0: the
    turn is short, and the node follows versions, because others may make many meanwhile."""
    heartbeat_seconds: Annotated[float, Field(ge=0, le=3600)] = 0.0
    """The shortest period of heartbeats that the aggregator asks for."""
    reason: Text = ""
    """What an idle node is waiting for, as text for people."""
    run_id: Digest = ""
    """The run of ``version``."""
    version: Count = 0
    """The version that a node must reach before it trains."""
    fleet: Count = 0
    """To a gateway, the fleet's size. To an idle vehicle, the nodes online in its cell."""
    is_together: bool = False
    """For gateways: whether the whole fleet is mostly online."""
    is_learning: bool = False
    """For gateways: whether the whole fleet still improves."""
    left_out: Annotated[tuple[Name, ...], Field(max_length=LEFT_OUT_MAX)] = ()
    """For gateways: vehicles that get no turn, and whose updates are refused."""
    decayed_at: Count = 0
    """When the job's release degraded, in seconds since 1970; 0: it has not. Once for each value, a
    vehicle reports ``learning`` again, as if all its data were new."""
    able: Count = field(default=0, metadata=SPARSE)
    """For gateways: about how many nodes of the whole fleet can train now. A cell's part of them is
    its share of the turns."""
    sent_at: Timestamp = field(default=0, metadata=SPARSE)
    """The cloud's time, in seconds since 1970; 0: it is not needed, or not known."""
    budget: tuple[Count, Count, bool] | None = field(default=None, metadata=SPARSE)
    """The job's bytes for a vehicle and month, the part reserved for the last turn, and whether
    they suffice for continuous training. A vehicle only has to report ``spent``."""
    is_settled: bool = field(default=False, metadata=SPARSE)
    """Whether the cloud has found that the job has stopped improving."""
    terms: Digest = field(default="", metadata=SPARSE)
    """For gateways: a name for the job's run and parameters. A gateway that does not follow
    versions learns from a change that it must."""
    local: Count = field(default=0, metadata=SPARSE)
    """The local version on ``version`` that a node should reach too; see ``ModelContent``."""
    merges_chains: bool = field(default=False, metadata=SPARSE)
    """For gateways: whether the cloud takes partials with ``is_chain``."""
    follows_loss: bool = field(default=False, metadata=SPARSE)
    """Whether a long turn lasts until the node's loss has fallen. Otherwise only the number of its
    examples sets the length."""
    pushes_batch_norm: bool = field(default=False, metadata=SPARSE)
    """For gateways: whether local versions get momentum while BatchNorm uses batch statistics."""
    offsets_classes: bool = field(default=False, metadata=SPARSE)
    """Whether a turn offsets a classifier's logits by ``FleetClasses``, and its update may have
    ``classes``, unless the job's description has ``keeps_logits``. A gateway passes it on to the
    turns of a fleet that is apart."""


@message(2)
class Begin(Message):
    """Announces a transfer of ``size_bytes`` in chunks; repeated to ask for its progress."""

    node: Name
    """The sender."""
    seq: Count
    size_bytes: Annotated[int, Field(ge=1, lt=1 << 62)]
    """The size of the content, which for an update is at most 5 MiB more than its float32
    values."""
    chunk_bytes: Annotated[int, Field(ge=256, le=1 << 20)]
    digest: Digest
    """BLAKE2b-128 of the content."""
    relays: bool = False
    """Whether the content has other nodes' updates, which only a gateway may send."""
    signature: Signature = b""
    """The sender's signature, which through the digest covers the whole content."""
    certificate: Certificate = b""


@message(3)
class Chunk(Message):
    """One chunk of a transfer."""

    node: Name
    """The sender."""
    seq: Count
    """That of its ``Begin``."""
    index: Count
    """Counts from 0."""
    payload: Payload
    """Its part of the content."""


@message(4)
class Missing(Message):
    """Asks a sender for chunks again. Without a payload it asks for nothing, and says how far a
    broadcast has come."""

    seq: Count
    """That of the ``Begin``."""
    first: Count = 0
    """The chunk that the first bit stands for, or that is expected next."""
    payload: Payload = b""
    """A bitmap. Bit i, counted from the lowest bit of the first byte, asks for chunk ``first`` +
    i."""


class UpdateOutcome(StrEnum):
    """What became of an update, partial or bundle."""

    MERGED = "merged"
    """It is on the aggregator's disk, so the node deletes it."""
    DUPLICATE = "duplicate"
    """It was merged before, so the node deletes it."""
    REJECTED = "rejected"
    """It is too stale, of another run or layout, or too much at once. The node may add it to its
    next update, on a newer version. It must not if the update's run has ended, or if it also
    offered the update in another cell, which may have merged it."""
    QUARANTINED = "quarantined"
    """It is malformed or implausible, so the node deletes it."""


class Reason(StrEnum):
    """Why something was not merged; stable, for programs. Only gateways get ``norm``, ``known`` and
    ``partial``. ``privacy``, ``report``, ``repeated``, ``ended`` and ``batch_norm`` concern private
    jobs."""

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
    """The aggregator's acknowledgement of a transfer, which accepts or rejects its content."""

    node: Name
    seq: Count
    outcome: UpdateOutcome
    """An ``UpdateOutcome``."""
    reason: ShortText = ""
    """For a refusal, a ``Reason``. Later releases may add values, which a node must accept."""
    detail: Text = ""
    """The reason as text for people."""
    known: tuple[tuple[Name, Count], ...] = ()
    """For a gateway's refused partial: the updates in it that were merged before, are left out, or
    may have built on one that is left out."""
    base_version: int | None = None
    """The base version of the refused update."""
    measured: float | None = None
    """The value that exceeded ``limit``; None: nothing did."""
    limit: float | None = None

    @property
    def is_refusal(self) -> bool:
        """Whether it was not merged, now or before."""
        return self.outcome not in (UpdateOutcome.MERGED, UpdateOutcome.DUPLICATE)


@message(30)
class Receipt(Message):
    """Tells a node the first version that holds its contents up to ``seq``. It goes out before that
    version, so it cannot wait for the disk as a verdict does, and acknowledges nothing.

    The cloud names its next version as it accepts an update or a gateway's batch. It answers
    ``NodeState.awaits`` with its next version if the update waits for that, and else with its
    newest.

    A gateway passes the cloud's receipt on to each node of a batch. It names its own newest version
    if the cloud acknowledges without a receipt, and for ``awaits`` unless the update still waits
    there for the cloud. Before a local version with new work of a node, it names that version, with
    ``local``.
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
    """The number of the ``Sync``."""


@message(7)
class Sync(Message):
    """A synchronisation begins: flush, and hold for at most ``deadline_seconds`` from now."""

    sync: Count
    """Its number."""
    deadline_seconds: Seconds
    signature: Signature = b""
    certificate: Certificate = b""


@message(8)
class Pull(Message):
    """Asks a node to send its progress now, however small, because its last update is stale."""


@message(9)
class TierConfirmed(Message):
    """Confirms the bandwidth class that a node has proposed, which applies from now on."""

    tier: Name


@message(93)
class CodecAccepted(Message):
    """The newest codec version that an aggregator accepts, for a node that writes another.

    A node that sets ``NodeState.codec`` states that it reads version 3, and can rebuild a model
    from ``Planes``. Either may arrive from then on. The value is the version that it writes. It
    starts with 1, and returns to 1 in each new cell and after a verdict with the reason
    ``payload``.

    This answer comes while the node follows versions or is idle. The node then writes version
    3 if the answer names 3 or more, and otherwise 1, which is always accepted. A gateway accepts
    what its cloud accepts. Private jobs never answer, and use only version 1.
    """

    codec: Count


@message(94)
class FleetMoments(Message):
    """The fleet's mean squared gradients, from which a node starts Adam's second moment.

    A node that sets ``NodeState.moments`` gets a newer one ahead of an invitation to train, and
    while it trains. It uses the newest, but only on versions with the same ``terms``.
    """

    run_id: Digest
    """The run of ``version``."""
    version: Count
    """The version with which the cloud published it."""
    terms: Digest
    """BLAKE2b-64 of the run's name, a space, and the task's ``parameters``."""
    summary: Summary
    """A summary of second moments. It is empty once the job has stopped sharing them."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(114)
class FleetClasses(Message):
    """The fleet's class shares, by which a node offsets its classifier's logits in a turn.

    A node that sets ``NodeState.classes`` gets them as it would ``FleetMoments``.
    """

    run_id: Digest
    """The run of ``version``."""
    version: Count
    """The version with which the cloud published them."""
    terms: Digest
    """As in ``FleetMoments``."""
    shares: ClassShares
    """A class whose byte is 0 gets no offset."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(10)
class JobOrder(Message):
    """A job's desired state and rules (retained). Until this message arrives, its nodes train."""

    number: Count
    """A later message has a greater number."""
    state: Name
    """``running``: its nodes train; anything else: they are idle."""
    train_when: Rules = ()
    """All must hold for a vehicle to train."""
    send_when: Rules = ()
    """All must hold for a vehicle to use its link."""
    signature: Signature = b""
    certificate: Certificate = b""

    @property
    def trains(self) -> bool:
        """Whether nodes are to train."""
        return self.state == "running"


@message(13)
class WantedJob(Message):
    """A job that is assigned to a vehicle."""

    job: Name
    task: Text = ""
    """As ``module:Class``, never a file; empty: its nodes train in loops of their own."""
    package: PackageName = ""
    """The file of its ``TaskPackage``; empty: the code is installed on the vehicle."""
    needs: Rules = ()
    """What a machine must have."""


@message(14)
class Assignment(Message):
    """The jobs, releases and recordings that are assigned to a vehicle (retained). Until the
    vehicle has accepted a job, its heartbeat names the job ``none``, with ``follows`` false."""

    node: Name
    number: Count
    """A later message has a greater number."""
    jobs: Annotated[tuple[WantedJob, ...], Field(max_length=ASSIGNED_MAX)] = ()
    """The most important first; it works on the first that neither its owner nor its machine
    refuses.
    """
    releases: Annotated[tuple[bytes, ...], Field(max_length=RELEASES_MAX)] = ()
    """Frames: a ``Release`` for each model, and perhaps a ``Recall``, ``RecordPlans``,
    ``Shadows``, ``Alternatives`` and ``Publishers``. Omitting a model, or offering an older
    release, changes nothing."""
    signature: Signature = b""
    certificate: Certificate = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Content(Message):
    """What every content has that goes to an aggregator."""

    node: Name
    """The sender."""
    seq: Count
    """Rises with each content of the node. A number counts once, unless it returns with a newer
    base version, as after the node was reflashed."""
    run_id: Digest = ""
    """The run of versions that base versions count in."""
    sync: Count | None = None
    """The synchronisation that this flushes for, if any."""
    payload: Payload = field(default=b"", repr=False)
    """The content itself, as described above."""
    frame: Payload = field(default=b"", init=False, compare=False, repr=False)
    """How it came, for those who store it or pass it on; a changed copy has none."""


@message(16)
class Update(Content):
    """What a node has learnt since its last update; the payload is the encoded delta."""

    base_version: Count
    """The version that the node holds."""
    examples: Count
    """The number of the node's training examples, from 1 to 2^40."""
    steps: Count
    """The steps in this update, from 1 to 2^32."""
    layout: Digest
    """The layout digest of the model that the delta is of."""
    integers: tuple[Integer, ...] = ()
    """The whole int64 vector: absolute values, which are merged by maximum."""
    covers: tuple[Count, Count] = WHOLE
    """The range of values that the node trains, without its end. The delta is zero elsewhere."""
    moments: Summary = field(default=b"", metadata=SPARSE)
    """A summary of the node's recent squared gradients, or empty. A malformed one is ignored."""
    progress: tuple[Loss, Count] | None = field(default=None, metadata=SPARSE)
    """The mean training loss, without a long turn's extra steps, as a multiple of the node's first.
    Then 2 if a quarter of its data is new since it last trained while the job improved, 1 if any is
    new since its last update, and otherwise 0."""
    saved_on: Count | None = field(default=None, metadata=SPARSE)
    """The base version of any work in it that the node found on its disk at its start. It stands
    for ``base_version`` if ``seq`` is taken, since a copy of that disk may have sent the work."""
    batch_norm: BatchReport = field(default=b"", metadata=SPARSE)
    """A report on the node's batches. If it is empty, the node ignores fixed statistics."""
    classes: ClassShares = field(default_factory=dict, metadata=SPARSE)
    """The shares of the classes among the node's labels, if its job and invitation ask for them."""


QUARANTINED_MAX = 32
Quarantined = Annotated[
    tuple[tuple[Name, Count, ShortText], ...], Field(max_length=QUARANTINED_MAX)
]


@message(17)
class PartialSums(Content):
    """A gateway's partial. The payload is the sums of each group, one after the other: int64, or
    encoded where ``group_bytes`` says how long each is.
    """

    groups: tuple[tuple[Count, Count], ...]
    """(base version, its cap of examples) in the order of the payload."""
    integers: tuple[Integer, ...]
    contributions: tuple[tuple[Name, Count, Count, Count, Count, Count, Number], ...]
    """The fields of each ``aggregation.update.Contribution`` but the last."""
    parts: tuple[tuple[tuple[Count, Count], tuple[Count, ...]], ...] = ()
    """Which contributions, by their place, cover only a part of the model."""
    group_bytes: tuple[Count, ...] = ()
    """Of each group's payload of the codec; empty: the sums are exact."""
    moments: tuple[tuple[Name, Count, Summary], ...] = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Update.moments`` of a sample of the contributions."""
    progress: tuple[tuple[Name, Count, Loss, Count], ...] = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Update.progress`` of the contributions that have one."""
    saved_on: tuple[tuple[Name, Count, Count], ...] = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Update.saved_on`` of the contributions that have one."""
    batch_norm: tuple[tuple[Name, Count, BatchReport], ...] = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Update.batch_norm`` of the newest contributions, even if that is
    empty. Beyond 512 KiB, only the first byte is kept. Without entries, all count as empty."""
    classes: tuple[tuple[Name, Count, ClassShares], ...] = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Update.classes`` of a sample of the contributions."""
    is_chain: bool = field(default=False, metadata=SPARSE)
    """Whether the contributions built on each other through local versions. The only group then
    names the version that those began with, and its cap gives every mass. Its sums are how far the
    model has moved, times the contributions' mean mass, over that cap."""
    is_ordered: bool = field(default=False, metadata=SPARSE)
    """Whether a chain's contributions are in the order of its steps. It is false only in a batch
    that a gateway has stored before its upgrade to 0.9.0."""
    discarded: Count = field(default=0, metadata=SPARSE)
    """How many updates the gateway has dropped since its last merged batch, because their run had
    ended, or they had built on updates that the cloud left out."""
    quarantined: Quarantined = field(default=(), metadata=SPARSE)
    """The node, ``seq`` and ``Reason`` of the newest updates that the gateway has quarantined since
    its last merged batch."""


@message(19)
class Bundle(Content):
    """Updates that a gateway accepted and passes on one by one, so that each is examined again. The
    payload is their frames, one after the other.
    """

    statistics: dict[Count, Statistics]
    """Of their base versions, as the gateway had them: the cloud may have forgotten some."""
    sizes: tuple[Count, ...]
    """Bytes of each frame."""
    discarded: Count = field(default=0, metadata=SPARSE)
    """As in ``PartialSums``."""
    quarantined: Quarantined = field(default=(), metadata=SPARSE)
    """As in ``PartialSums``."""


@message(18)
class ModelContent(Message):
    """A version that is sent to nodes; the payload is the encoded model or difference."""

    version: Count
    sync: Count | None
    """The synchronisation that it ends."""
    base: Digest
    """Digest of the model that the difference applies to; empty: the payload is the whole model;
    ``*``: there is no payload, and the model is rebuilt from ``Planes``."""
    model: Digest
    """Digest of the model that results."""
    size: Annotated[int, Field(ge=1, lt=1 << 31)]
    """The length of the float32 vector."""
    integers: tuple[Integer, ...]
    """The whole int64 vector."""
    config: JobConfig
    local: Count = 0
    """Counts the models that a gateway without its cloud makes on a version; 0: the cloud's own."""
    signature: Signature = b""
    """The aggregator's signature over the whole header, or empty if it has no key."""
    certificate: Certificate = b""
    """The certificate of the aggregator's key, as DER."""
    payload: Payload = field(default=b"", repr=False)
    """The model or the difference, as the codec writes it."""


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
    moment_gain: float = 0.0
    """The factor on steps with the fleet's second moment; 0: the job shares none."""
    moments: Summary = b""
    """The fleet's summary; empty: the optimiser keeps its own second moment."""
    reports_batch_norm: bool = field(default=False, metadata=SPARSE)
    """Whether the job wants ``Trained.batch_norm``."""
    reports_losses: bool = field(default=False, metadata=SPARSE)
    """Whether the turn needs ``Trained.losses``."""
    offsets_classes: bool = field(default=False, metadata=SPARSE)
    """Whether to count a classifier's labels, and to offset its logits by ``classes``."""
    classes: ClassShares = field(default_factory=dict, metadata=SPARSE)
    """The fleet's shares; empty: they are not known yet."""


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
    moments: Summary = b""
    """A summary of the node's squared gradients, if these steps have measured any."""
    skipped_batches: Count = field(default=0, metadata=SPARSE)
    """How many bad batches it has skipped since its last report. They are not among ``steps``."""
    skip_cause: Text = field(default="", metadata=SPARSE)
    """What was wrong with the latest of them."""
    rate_collapsed_after: Count = field(default=0, metadata=SPARSE)
    """As in ``NodeState``."""
    offset_failure: Name | None = field(default=None, metadata=SPARSE)
    """As in ``NodeState``."""
    batch_norm: BatchReport = field(default=b"", metadata=SPARSE)
    """As in ``Update``."""
    classes: ClassShares = field(default_factory=dict, metadata=SPARSE)
    """As in ``Update``."""
    losses: tuple[Number, ...] = field(default=(), metadata=SPARSE)
    """Each step's loss; empty: only their mean is known."""
    skipped_data: tuple[Count, Count] | None = field(default=None, metadata=SPARSE)
    """As in ``NodeState``."""
    payload: Payload = b""
