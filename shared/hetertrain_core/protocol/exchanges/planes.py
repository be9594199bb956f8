"""The messages with which a node rebuilds a large model from one that it holds (``codec.planes``).

A node asks for the stages that its segments need next, a window at a time. The aggregator keeps no
state of the transfer, and never learns which model the node started from.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Annotated

import numpy as np
from pydantic import Field

from hetertrain_core.base.errors import FrameError
from hetertrain_core.codec.payload import Floats, Memory, runs
from hetertrain_core.codec.planes import (
    DONE,
    FLOATS,
    INDEX,
    SEGMENT_VALUES,
    PlaneReplica,
    PlaneSource,
    Segments,
    num_segments,
    stage_bytes,
)
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import PIECE_BYTES_MAX
from hetertrain_core.protocol.frames import Message, Payload, message
from hetertrain_core.protocol.messages import Digest, Name
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_core.protocol.transfer import chunk_bytes_for, transfer_timeout_seconds

ANY_BASE = "*"
"""The ``base`` of a ``ModelContent`` without a payload, whose model is to be rebuilt."""
PARTS_MAX, MASK_BYTES_MAX, PART_BYTES_MAX = 64, 8192, 1 << 20
AHEAD_SHARE = 0.02
"""Once few segments are left, a node asks for several planes at a time, to save round trips. They
take up to this share of one plane of the whole model."""
USUAL_PLANES = 4
BACKOFF_MAX, BACKOFF_DECAY = 8.0, 0.95
"""A timeout doubles a node's patience, and each answered request shortens it a little."""

Part = tuple[
    Annotated[int, Field(ge=INDEX, le=FLOATS)],
    Annotated[int, Field(ge=0, lt=1 << 31)],
    Annotated[bytes, Field(max_length=MASK_BYTES_MAX)],
]
"""A stage, the first segment, and a bit for each segment from there on, the lowest bit first."""


@message(90)
class PlaneRequest(Message):
    """Asks for parts of a model, on the topic of updates. One frame in the inbox answers each part.

    A node keeps one request open, each answer within the chunk size of its bandwidth class, and all
    answers within its window. It asks again after the last answer, or after a timeout with backoff.

    A request gets no answer if its model is not on offer, or if the aggregator does not count the
    node as online. Nor does it if a part selects no segment or one beyond the model, if a part's
    payload would exceed 1 MiB, or if all together would exceed 4 MiB.
    """

    node: Name
    model: Digest
    """The digest of a bandwidth class's model, or the name of a candidate's blob."""
    is_candidate: bool
    parts: Annotated[tuple[Part, ...], Field(max_length=PARTS_MAX)]
    """Each is ``[stage, first, mask]``. Bit i of the mask, from the lowest bit of the first byte,
    selects segment ``first`` + i."""


@message(91)
class Planes(Message):
    """One part of a bandwidth class's model."""

    model: Digest
    """As requested."""
    part: Part
    """As requested."""
    payload: Payload
    """That stage of each selected segment, in ascending order."""


@message(92)
class CandidatePlanes(Planes):
    """One part of a model to evaluate."""


def segments_of(part: Part) -> Segments:
    """Return the segments that a part names."""
    _, first, mask = part
    return first + np.flatnonzero(np.unpackbits(np.frombuffer(mask, np.uint8), bitorder="little"))


def check_request(request: PlaneRequest, source: PlaneSource) -> None:
    """Raise ``FrameError`` if a request names segments that do not exist, or asks for too much."""
    total = 0
    for part in request.parts:
        segments = segments_of(part)
        total += (num_bytes := segments.size * stage_bytes(part[0]))
        if not segments.size or segments[-1] >= num_segments(source.vector.size):
            raise FrameError("size", f"{request.node} asks for no segment, or one beyond the model")
        if num_bytes > PART_BYTES_MAX or total > PIECE_BYTES_MAX:
            raise FrameError("size", f"{request.node} asks for too many planes at once")


def serve(
    request: PlaneRequest,
    source: PlaneSource,
    publish: Callable[[str, Message], None],
    traffic: Traffic,
) -> int:
    """Answer a request that has passed ``check_request``; return the bytes of the payloads."""
    kind, total = CandidatePlanes if request.is_candidate else Planes, 0
    for part in request.parts:
        payload = source.read(part[0], segments := segments_of(part))
        publish(topics.inbox(request.node), kind(model=request.model, part=part, payload=payload))
        # The index is the one stage that each segment has exactly once.
        traffic.went(
            len(payload), len(payload), (part[0] == INDEX) * segments.size * SEGMENT_VALUES
        )
        total += len(payload)
    return total


@dataclass(slots=True)
class Fetch:
    """One model that a node is rebuilding."""

    model: str
    replica: PlaneReplica
    is_candidate: bool = False
    awaits_base: bool = False
    """Nothing is requested until the trainer has put the task's initial weights in the replica."""
    _ask_at: float = 0.0
    _patience_seconds: float = 0.0
    _backoff: float = 1.0
    _last: Part | None = None
    """The part that ends the open request."""

    @property
    def ask_at(self) -> float:
        """When to call ``request``."""
        return inf if self.awaits_base else self._ask_at

    @property
    def awaited_bytes(self) -> int:
        """An estimate of what is still to come."""
        stages = self.replica.stages
        planes = np.maximum(USUAL_PLANES + 1 - stages[stages < FLOATS].astype(np.int8), 1).sum()
        return int(planes * stage_bytes(1) + (stages == FLOATS).sum() * stage_bytes(FLOATS))

    def restart(self, model: str, first_stage: int = INDEX) -> None:
        """Begin again, from what the replica holds by now."""
        self.model, self.replica = model, PlaneReplica(self.replica.vector, first_stage)
        self.resume(0.0)

    def resume(self, at: float) -> None:
        """Repeat the open request at this time: its answers may be lost."""
        self._ask_at, self._last = at, None

    def request(
        self, node: str, tier: Tier, packet_bytes_max: int | None, now: float
    ) -> PlaneRequest:
        """Ask for as much as the tier lets be in flight."""
        chunk_bytes = chunk_bytes_for(tier.chunk_bytes, packet_bytes_max)
        window_bytes = min(chunk_bytes * tier.window_chunks, PIECE_BYTES_MAX)
        parts: list[Part] = []
        total = own_bytes = 0
        for part, num_bytes in islice(self._wanted(chunk_bytes), PARTS_MAX):
            total, own_bytes = total + num_bytes, own_bytes + len(part[2]) + 16
            if parts and (total > window_bytes or own_bytes > chunk_bytes):
                break
            parts.append(part)
        # The link may be slower than its tier, and a repeated window is paid for twice.
        growth = BACKOFF_DECAY if self._last is None else 2.0
        self._backoff = min(max(growth * self._backoff, 1.0), BACKOFF_MAX)
        seconds = self._backoff * transfer_timeout_seconds(tier.seconds_for(window_bytes))
        self._last, self._patience_seconds = parts[-1], seconds
        self._ask_at = now + self._patience_seconds
        return PlaneRequest(
            node=node, model=self.model, is_candidate=self.is_candidate, parts=tuple(parts)
        )

    def _wanted(self, chunk_bytes: int) -> Iterator[tuple[Part, int]]:
        """Yield the parts that are needed next, each with the size of its answer."""
        stages = self.replica.stages
        in_planes = (stages > INDEX) & (stages < FLOATS)
        ahead = int(AHEAD_SHARE * stages.size / max(int(in_planes.sum()), 1))
        mask_bytes = min(chunk_bytes // 8, MASK_BYTES_MAX)
        for stage in range(int(stages.min()), DONE):
            is_wanted, width = stages == stage, stage_bytes(stage)
            if stage < FLOATS:
                is_wanted |= in_planes & (stages < stage) & (stages > stage - min(ahead, 4, stage))
            segments = np.flatnonzero(is_wanted)
            while segments.size:
                first, taken = (
                    int(segments[0]),
                    segments[: (chunk_bytes - mask_bytes) // width or 1],
                )
                taken = taken[taken < first + 8 * mask_bytes]
                mask = np.packbits(is_wanted[first : taken[-1] + 1], bitorder="little").tobytes()
                yield (stage, first, mask), taken.size * width
                segments = segments[taken.size :]

    def on_planes(self, planes: Planes, now: float) -> bool:
        """Apply an answer, and return whether the replica is complete.

        Raises:
            PayloadError: the answer is malformed.
        """
        if planes.model != self.model or self.awaits_base:
            return False
        if self.replica.write(planes.part[0], segments_of(planes.part), planes.payload):
            self._ask_at = now + self._patience_seconds
        if planes.part == self._last:
            self.resume(now)
        return self.replica.is_done


def replica_of(base: Floats | None, memory: Memory) -> PlaneReplica:
    """Return a replica in ``memory`` that starts from ``base``, if that has the same size."""
    if base is not None and base.size == memory.size:
        for run in runs(base.size):
            memory[run] = base[run]
    return PlaneReplica(memory)
