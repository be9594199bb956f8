"""Versions that are arriving at a node: what is broadcast to its tier, and what it is given alone.

Chunks that do not come are asked for, a window at a time, and given up where nobody answers: then
the node's heartbeat says which model it holds, and its aggregator starts again.
"""

from dataclasses import dataclass, field

from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.link.bursts import BURST_BYTES
from hetertrain_core.protocol.messages import Begin, Chunk, Missing
from hetertrain_core.protocol.transfer import Receiver, chunks_in, transfer_timeout_seconds

MODEL_BYTES_MAX = 1 << 32
ASKED_MAX = 4


@dataclass(slots=True)
class _Arrival:
    """A content that is arriving."""

    receiver: Receiver
    num_expected: int = 0
    """Chunks that are on their way without being asked for."""
    num_asked: int = 0
    """How often in a row the node asked and nothing came."""
    ask_at: float = 0.0
    report_at: int | None = None
    """The chunk with which to say how far a broadcast has come; None: it is not one."""


@dataclass(slots=True)
class Reassembly:
    """What one node is receiving, by topic."""

    tier: Tier
    _by_topic: dict[str, _Arrival] = field(default_factory=dict)
    _reports: list[Missing] = field(default_factory=list)

    @property
    def awaited_bytes(self) -> int:
        """How much is still to come."""
        return sum(arrival.receiver.missing_bytes for arrival in self._by_topic.values())

    def clear(self) -> None:
        """Give up all of it."""
        self._by_topic.clear()

    def resume(self, now: float) -> list[Missing]:
        """Go on after a reconnect. Return the requests to send before the first heartbeat, so that
        the aggregator does not answer that with chunks which have already arrived.
        """
        for arrival in self._by_topic.values():
            arrival.ask_at, arrival.num_asked = now, 0
        return self.due(now)

    def begin(self, topic: str, begin: Begin, now: float, *, is_given: bool) -> None:
        """A content is announced: broadcast, which comes whole, or given, a window at a time.

        Raises:
            FrameError: it is too large, or there is no memory for it.
        """
        if begin.size_bytes > MODEL_BYTES_MAX:
            raise FrameError("size", f"a model of {begin.size_bytes} bytes")
        # A broadcast that a break has interrupted is given again, and keeps its chunks.
        known = next((t for t, a in self._by_topic.items() if a.receiver.begin == begin), None)
        arrival = self._by_topic[topic] = (
            _Arrival(Receiver(begin), ask_at=float("inf"))
            if known is None
            else self._by_topic.pop(known)
        )
        num_chunks = arrival.receiver.num_chunks
        arrival.num_expected = min(self.tier.window_chunks, num_chunks) if is_given else num_chunks
        # A repeated announcement brings no chunks, so it must not postpone the request for them.
        arrival.ask_at = min(arrival.ask_at, now + self._patience_seconds(arrival))
        arrival.report_at = None if is_given else chunks_in(BURST_BYTES, begin.chunk_bytes)

    def on_chunk(self, chunk: Chunk, now: float) -> tuple[str, memoryview] | None:
        """Take a chunk; return the topic and the content that it completes, if it does.

        Raises:
            FrameError: it does not fit what was announced, or the content is not what was.
        """
        # A missing chunk of a broadcast is sent to this node alone, so the topic does not tell.
        found = ((t, a) for t, a in self._by_topic.items() if a.receiver.begin.seq == chunk.seq)
        topic, arrival = next(found, ("", None))
        if arrival is None:
            return None  # Joined in the middle: the heartbeat tells what is missing.
        content = arrival.receiver.take(chunk, now)
        arrival.num_expected -= 1
        arrival.num_asked = 0
        waits = self._patience_seconds(arrival) if arrival.num_expected > 0 else 0.0
        arrival.ask_at = now + waits
        if content is None:
            self._report(arrival, chunk.index + 1)
            return None
        del self._by_topic[topic]
        return topic, content

    def _report(self, arrival: _Arrival, num_chunks: int) -> None:
        """Say how far a long broadcast has come, so that the next burst follows."""
        if arrival.report_at is not None and num_chunks >= arrival.report_at:
            begin = arrival.receiver.begin
            arrival.report_at = num_chunks + chunks_in(BURST_BYTES, begin.chunk_bytes)
            self._reports.append(Missing(seq=begin.seq, first=num_chunks))

    def due(self, now: float) -> list[Missing]:
        """Return what to say and to ask for now."""
        asks, self._reports = self._reports, []
        for topic, arrival in list(self._by_topic.items()):
            if now < arrival.ask_at:
                continue
            arrival.num_asked += 1
            if arrival.num_asked > ASKED_MAX:
                del self._by_topic[topic]
                continue
            arrival.num_expected = self.tier.window_chunks
            arrival.ask_at = now + self._patience_seconds(arrival)
            asks.append(arrival.receiver.missing())
        return asks

    @property
    def wake_at(self) -> float:
        """When to call ``due``."""
        return min((arrival.ask_at for arrival in self._by_topic.values()), default=float("inf"))

    def _patience_seconds(self, arrival: _Arrival) -> float:
        num_bytes = max(arrival.num_expected, 1) * arrival.receiver.begin.chunk_bytes
        return transfer_timeout_seconds(self.tier.seconds_for(num_bytes))
