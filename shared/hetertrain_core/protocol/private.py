"""The messages of a private job (docs/reference/protocol/privacy.md).

Each has a kind of its own, so a node that knows no private jobs can use none of them: it gets no
model, and so has nothing to send.
"""

from dataclasses import field, fields
from typing import Annotated

from pydantic import Field

from hetertrain_core.protocol.frames import Message, message
from hetertrain_core.protocol.messages import (
    Certificate,
    Content,
    Count,
    Digest,
    ModelContent,
    Name,
    NodeState,
    Number,
    Signature,
    TrainCommand,
)

PRIVATE = "private"
"""The name of a private job's ``SyncPolicy``."""
PRIVATE_FACT = "private_training"
PRIVATE_NEED = f"{PRIVATE_FACT} == true"
"""Marks a private job in an assignment. An agent that cannot train privately says so."""
READY_MAX = 64
STEPS_MAX = 1000
"""Of a report, which is one order to the trainer."""
TURN_SECONDS_MIN, TURN_SECONDS_MAX = 2.0, 540.0
"""Of a pinned vehicle's turn. After 600 s its place would go to another."""
INTERRUPTED = "interrupted"
"""The ``failure`` of a trainer that was stopped before it had a delta."""
Key = tuple[str, int]
"""A report's vehicle and number."""
Epsilon = Annotated[float, Field(ge=0, allow_inf_nan=False)]


@message(80)
class PrivateState(NodeState):
    """The heartbeat of a node in a private job, and of a pinned vehicle in any job."""

    call: Count = 0
    """Number of the ``Call`` that it holds; 0: none."""
    ready: Annotated[dict[Count, Count], Field(max_length=READY_MAX)] = field(default_factory=dict)
    """How many vehicles could begin a report, by the first batch that each may join."""
    busy: Count = 0
    """Reports that are being made or delivered."""
    epsilon_spent: Epsilon | None = None
    """In the vehicle's life, at its owner's δ; None: unknown, or a report had no noise."""
    epsilon_left: Epsilon | None = None
    """The ε of the costliest further plan that its owner's budgets admit; None: unknown, or no
    limit."""


@message(81)
class Call(Message):
    """Tells a node a private job's plan, and how many reports are requested from it.

    An aggregator gives out as many places as its batch lacks reports. They go to the vehicles that
    have been ready for the most batches, and at random among equals. A place is given to another
    vehicle after 10 minutes without a report. When a report arrives, the next call goes out before
    the verdict.

    A gateway reports its cell's ``ready`` and ``busy``, hands its places on, and forwards the
    frames of reports unchanged. The cloud verifies each vehicle's signature, and counts a vehicle's
    number once.
    """

    node: Name
    """The recipient."""
    number: Count
    """A later one has a greater number."""
    plan: Annotated[bytes, Field(max_length=2048)] = b""
    """As the key holder has signed it; empty: the job is not private."""
    batch: Count = 0
    """The one that is being collected, from 1, plus a lead; 0: the plan is over. The lead never
    decreases within a run. While vehicles are held back, it grows by 1 whenever a batch is overdue,
    and at once by what the planned fleet needs to fill the batch."""
    places: Count = 0
    """How many reports the node may have under way: a vehicle one, a gateway those of its cell."""
    steps: Annotated[int, Field(ge=0, le=STEPS_MAX)] = 0
    """The steps of SGD for a report, unless the version's policy has ``pace_steps``."""
    learning_rate: Number = 0.0
    run_id: Digest = ""
    """The run of ``version``."""
    version: Count = 0
    """The oldest version that a vehicle may train on."""
    online: Count = 0
    """The nodes of the cell, for the backoff after an outage."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(82)
class PrivateModel(ModelContent):
    """A private job's version. Its policy has the name ``private``."""


@message(83)
class MaskedReport(Content):
    """A vehicle's report, which is the payload. The signature is for the cloud, whichever gateway
    the report passes.

    ``seq`` is that of the transfer, since the report has a number of its own. ``run_id`` and
    ``sync`` are unused.
    """

    base_version: Count
    """The version that it trained on."""
    digest: Digest
    """BLAKE2b-128 of the payload."""
    signature: Signature = b""
    certificate: Certificate = b""


@message(84)
class ReportBundle(Content):
    """Reports that a gateway forwards; the payload is their frames, one after the other."""

    sizes: Annotated[tuple[Count, ...], Field(max_length=1024)]
    """Bytes of each frame."""


@message(85)
class PrivateCommand(TrainCommand):
    """To a trainer: make ``steps`` with plain SGD, and leave the delta instead of the model."""

    learning_rate: float
    step_bound: float | None = None
    """The greatest Euclidean norm of one step; None: steps are not bounded."""
    due_at: float | None = None
    """The time of the machine's monotonic clock by which the delta is needed. A slow trainer makes
    fewer steps, but at least one. None: it makes all of them."""


def turn_seconds(stated: float, steps: int) -> float:
    """Return how long a pinned vehicle's turn of so many steps takes.

    ``stated`` is the ``budget_seconds`` of the version's policy. Its default is below
    ``TURN_SECONDS_MIN``, and means that the job states no time.
    """
    usual = 30.0 + 0.25 * max(0, steps - 1)
    return min(stated, TURN_SECONDS_MAX) if stated >= TURN_SECONDS_MIN else usual


def restate(state: NodeState, *, is_private: bool) -> NodeState:
    """Return a gateway's heartbeat as that of a private job, or of a plain one."""
    common = {each.name: getattr(state, each.name) for each in fields(NodeState)}
    return PrivateState(**common) if is_private else NodeState(**common)
