"""Moving one payload in chunks: the sender's and the receiver's state machine.

::

    sender     Begin -> chunks, at most ``window`` unacknowledged -> wait -> verdict -> done
                 ^------ no verdict in time, or reconnected ----------'

    receiver   Begin -> collect -> all there and digest right -> content
                         '-- Begin again while chunks are missing --> Missing(bitmap)

The broker's acknowledgement only opens the window; a transfer is done when the application's
verdict is in. So it survives brokers that drop, connections that break, and a restart of either
end: chunks are idempotent.
"""

import hashlib
from collections import deque
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.frames import is_intact
from hetertrain_core.protocol.messages import Begin, Chunk, Missing

RETRY_SECONDS_MIN = 5.0
FRAME_BYTES_MAX = 1024
"""What topic, packet and frame add to a chunk at most."""
CHUNK_BYTES_MIN = 256
"""The least that the protocol allows."""
MEASURE_SECONDS = 2.0
"""A slow transfer is measured so often, not only at its end."""
WINDOW_LIMITED = 0.8
"""Near a window per round trip, it is the window that limits, and not the link."""
ROUND_TRIP_SHARE_MAX = 0.75
"""Of a span, at most so much counts as waiting for the round trip."""


def transfer_timeout_seconds(airtime_seconds: float) -> float:
    """Return how long to wait for data that occupies its link for ``airtime_seconds``."""
    return RETRY_SECONDS_MIN + 2 * airtime_seconds


def chunk_bytes_for(chunk_bytes: int, packet_bytes_max: int | None) -> int:
    """Return a tier's chunk size, or less where the broker takes no packets so large."""
    if packet_bytes_max is None:
        return chunk_bytes
    return max(CHUNK_BYTES_MIN, min(chunk_bytes, packet_bytes_max - FRAME_BYTES_MAX))


def chunks_in(num_bytes: int, chunk_bytes: int) -> int:
    """Return how many whole chunks there are in so many bytes, and at least one."""
    return max(1, num_bytes // chunk_bytes)


def content_digest(*parts: bytes | memoryview) -> str:
    """Digest a whole content (BLAKE2b, 128 bits)."""
    hasher = hashlib.blake2b(digest_size=16)
    for part in parts:
        hasher.update(part)
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class SplitBytes:
    """Bytes in two parts, so that a model's numbers need not be copied behind their head."""

    head: bytes
    body: memoryview

    def __len__(self) -> int:
        return len(self.head) + len(self.body)

    def part(self, start: int, stop: int) -> bytes | memoryview:
        """Return a range of it."""
        border = len(self.head)
        if start >= border:
            return self.body[start - border : stop - border]
        return self.head[start:stop] + bytes(self.body[: max(0, stop - border)])

    def digest(self) -> str:
        """Digest it as a whole."""
        return content_digest(self.head, self.body)


@dataclass(frozen=True, slots=True)
class Goodput:
    """How fast chunks were taken over a span of time."""

    bits_per_second: float
    num_chunks: int


@dataclass(slots=True)
class Sender:
    """Sends one content; ``due`` yields what may go out now."""

    node: str
    seq: int
    content: bytes
    chunk_bytes: int
    window: int
    airtime_seconds: float
    """How long the whole content takes on this link: the patience before asking again."""
    relays: bool = False
    """The content is of other nodes' work."""
    _todo: deque[int | None] = field(default_factory=deque)
    """Chunk indices to send; None stands for Begin."""
    _unacknowledged: deque[tuple[int, float]] = field(default_factory=deque)
    """Bytes (0: a Begin) and time of each message that the broker has not taken yet."""
    ask_at: float = 0.0
    """When ``due`` has something to say again, if nothing arrives before."""
    _round_trip_seconds: float = 0.0
    _span_began_at: float | None = None
    """When the first chunk went out that is not measured yet."""
    _span_bytes: int = 0
    _span_chunks: int = 0
    _digest: str = ""

    def __post_init__(self) -> None:
        self._digest = content_digest(self.content)
        self._todo.extend((None, *range(self.num_chunks)))

    @property
    def num_chunks(self) -> int:
        """How many chunks the content has."""
        return -(-len(self.content) // self.chunk_bytes)

    @property
    def num_unacknowledged(self) -> int:
        """How many messages the broker has not taken yet."""
        return len(self._unacknowledged)

    def announcement(self, now: float) -> Begin | None:
        """Return the ``Begin`` that ``due`` would start with now, if any, and leave it unsent."""
        self._ask_again(now)
        message = self._message(None) if self._todo and self._todo[0] is None else None
        return message if isinstance(message, Begin) else None

    def _ask_again(self, now: float) -> None:
        if not self._todo and now >= self.ask_at and not self._unacknowledged:
            self._todo.append(None)

    def due(self, now: float) -> list[Begin | Chunk]:
        """Return what the window allows now; each must be reported as ``delivered``."""
        self._ask_again(now)
        messages: list[Begin | Chunk] = []
        while self._todo and self.num_unacknowledged < self.window:
            message = self._message(self._todo.popleft())
            num_bytes = len(message.payload) if isinstance(message, Chunk) else 0
            if num_bytes and self._span_began_at is None:
                self._span_began_at, self._span_bytes, self._span_chunks = now, 0, 0
            messages.append(message)
            self._unacknowledged.append((num_bytes, now))
            self.ask_at = now + transfer_timeout_seconds(self.airtime_seconds)
        return messages

    def delivered(self, now: float) -> Goodput | None:
        """Note that the broker has taken one message; return what can be said of the link."""
        if not self._unacknowledged:
            return None
        num_bytes, sent_at = self._unacknowledged.popleft()
        if not num_bytes or self._span_began_at is None:
            self._round_trip_seconds = now - sent_at
            return None
        self._span_bytes += num_bytes
        self._span_chunks += 1
        is_last = not self._todo and not self._unacknowledged
        if not is_last and now < self._span_began_at + MEASURE_SECONDS:
            return None
        goodput = Goodput(self._bits_per_second(now - self._span_began_at), self._span_chunks)
        self._span_began_at = None if is_last else now
        self._span_bytes = self._span_chunks = 0
        return goodput

    def _bits_per_second(self, span: float) -> float:
        """Return the link's rate, from what went over it in ``span`` seconds."""
        span, waits = max(span, 1e-6), self._round_trip_seconds
        window_bytes = self.window * self.chunk_bytes
        if self._span_bytes * waits > WINDOW_LIMITED * window_bytes * max(span - waits, 0.0):
            # The link idled while a full window waited for its acknowledgement.
            waits *= -(-self._span_chunks // self.window)
        return 8 * self._span_bytes / (span - min(waits, ROUND_TRIP_SHARE_MAX * span))

    def reconnected(self) -> None:
        """Start with a question: what had arrived before the connection broke is not sent again."""
        self._unacknowledged.clear()
        self._span_began_at = None
        self._todo.clear()
        self._todo.append(None)

    def denied(self, now: float) -> None:
        """Note that the broker refused a message: ask later whether it lets us now."""
        self.reconnected()
        self._todo.clear()
        self.ask_at = now + transfer_timeout_seconds(self.airtime_seconds)

    def missing(self, asked: Missing) -> None:
        """Send the chunks again that are asked for."""
        if asked.seq != self.seq:
            return  # It was about the content before.
        waiting = set(self._todo)
        indices = missing_chunks(asked, self.num_chunks)
        self._todo.extend(index for index in indices if index not in waiting)

    def _message(self, index: int | None) -> Begin | Chunk:
        if index is None:
            return Begin(
                node=self.node,
                seq=self.seq,
                size_bytes=len(self.content),
                chunk_bytes=self.chunk_bytes,
                digest=self._digest,
                relays=self.relays,
            )
        start = index * self.chunk_bytes
        payload = memoryview(self.content)[start : start + self.chunk_bytes]
        return Chunk(node=self.node, seq=self.seq, index=index, payload=payload)


@dataclass(slots=True)
class Receiver:
    """Collects the chunks of one announced content. Its size is bounded by the caller; memory is
    taken as chunks arrive, not for what was only announced.

    Raises:
        FrameError: there is not so much memory (``size``).
    """

    begin: Begin
    moved_at: float = 0.0
    """When a chunk came last that was missing."""
    _content: NDArray[np.uint8] = field(init=False)
    _is_missing: NDArray[np.bool_] = field(init=False)
    _num_missing: int = field(init=False)
    _unverified: dict[int, bytes] = field(default_factory=dict, init=False)
    """By chunk, the head of a frame that was not compared with its digest."""

    def __post_init__(self) -> None:
        size_bytes = self.begin.size_bytes
        try:
            # The system gives zeroed pages when they are first written to.
            self._content = np.zeros(size_bytes, np.uint8)
        except MemoryError:
            text = f"there is no memory for the {size_bytes} bytes that are announced"
            raise FrameError("size", text) from None
        self._num_missing = -(-self.begin.size_bytes // self.begin.chunk_bytes)
        self._is_missing = np.ones(self._num_missing, np.bool_)

    @property
    def num_chunks(self) -> int:
        """How many chunks were announced."""
        return self._is_missing.size

    @property
    def missing_bytes(self) -> int:
        """How much has not arrived, to within a chunk."""
        return min(self.begin.size_bytes, self._num_missing * self.begin.chunk_bytes)

    def lacks(self, chunk: Chunk) -> bool:
        """Tell whether a chunk is of this content, fits, and has not arrived yet."""
        is_ours = (chunk.node, chunk.seq) == (self.begin.node, self.begin.seq)
        return is_ours and self._fits(chunk) and bool(self._is_missing[chunk.index])

    def _fits(self, chunk: Chunk) -> bool:
        place = self._place(chunk.index)
        return chunk.index < self.num_chunks and len(chunk.payload) == place.stop - place.start

    def _place(self, index: int) -> slice:
        start = index * self.begin.chunk_bytes
        return slice(start, min(start + self.begin.chunk_bytes, self.begin.size_bytes))

    def take(self, chunk: Chunk, now: float, unverified_head: bytes = b"") -> memoryview | None:
        """Take one chunk; return the content when it is whole, for the caller to keep.

        ``unverified_head`` is its frame without the payload, if that was not compared with its
        digest. The content's digest covers the same bytes, so the frame's is needed only to find
        the damaged chunks of a content that is wrong.

        Raises:
            FrameError: the chunk does not fit (``chunk``); chunks were damaged, and are missing
                again (``digest``); or the whole is not what was announced, and all chunks are
                missing again (``content``).
        """
        index, data = chunk.index, chunk.payload
        if not self._fits(chunk):
            raise FrameError(
                "chunk", f"chunk {index} of {len(data)} bytes does not fit its transfer"
            )
        if self._is_missing[index]:
            self._content[self._place(index)] = np.frombuffer(data, np.uint8)
            if unverified_head:
                self._unverified[index] = unverified_head
            self._is_missing[index] = False
            self._num_missing -= 1
            self.moved_at = now
        if self._num_missing:
            return None
        content = self._content.data
        if content_digest(content) != self.begin.digest:
            raise self._drop_damaged()
        return content

    def _drop_damaged(self) -> FrameError:
        """Forget the damaged chunks of a wrong content, or all if none is; return the cause."""
        heads, self._unverified = self._unverified, {}
        content = self._content.data
        damaged = [i for i, head in heads.items() if not is_intact(head, content[self._place(i)])]
        self._is_missing[damaged or slice(None)] = True
        self._num_missing = len(damaged) or self.num_chunks
        if damaged:
            return FrameError("digest", f"damaged in transit: {len(damaged)} of its chunks")
        return FrameError("content", "the chunks are not what was announced")

    def missing(self) -> Missing:
        """Ask for the chunks that have not arrived, or for the first of them where they are many:
        what the sender's chunks fit through, the answer fits through as well.
        """
        first = int(self._is_missing.argmax()) // 8 * 8
        bits = self._is_missing[first : first + 8 * self.begin.chunk_bytes]
        bitmap = np.packbits(bits, bitorder="little").tobytes()
        return Missing(seq=self.begin.seq, first=first, payload=bitmap)


def missing_chunks(asked: Missing, num_chunks: int) -> list[int]:
    """Return the indices of the chunks that a receiver asks for, of a content that has so many."""
    bits = np.unpackbits(np.frombuffer(asked.payload, np.uint8), bitorder="little")
    there = bits[: max(0, num_chunks - asked.first)]
    return [asked.first + index for index in np.flatnonzero(there).tolist()]
