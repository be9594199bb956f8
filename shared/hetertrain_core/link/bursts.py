"""A broadcast on its way: burst by burst, at its tier's rate, and never far ahead of its nodes.

Brokers keep little for a subscriber that reads slowly, and drop the rest without a word. So nodes
say how far a long broadcast has come to them: the next burst waits for the slowest of them, and
goes out at once when all have this one, as links are often faster than their tier. A node that
makes no headway is waited for once: it asks for what it missed when the broadcast is over.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol.frames import pack_head
from hetertrain_core.protocol.messages import Begin, Chunk
from hetertrain_core.protocol.transfer import SplitBytes, chunks_in, transfer_timeout_seconds

BURST_BYTES = 4 << 20
"""A longer broadcast goes out in bursts. A node reports after as many bytes."""
AHEAD_BYTES = 4 * BURST_BYTES
"""The most that is between an aggregator and a node: every queue on the way holds that much."""

POLL_SECONDS = 0.01


@dataclass(slots=True, eq=False)
class ContentOffer:
    """A content that nodes of the tier may ask for."""

    begin: Begin
    content: SplitBytes
    base: str
    """Digest of the model that it applies to; empty: it is whole."""
    model: str
    """Digest of the model that it leads to."""
    due_at: float
    """When its broadcast should have arrived everywhere."""
    _heads: dict[int, bytes] = field(default_factory=dict, init=False)
    """By chunk, its frame without the payload. All nodes get the same frame, so its digest is
    computed once."""

    def frames(self, indices: Iterable[int]) -> Iterator[tuple[bytes, bytes | memoryview]]:
        """Yield the frames of the chunks of ``indices``, each as its head and its payload."""
        size = self.begin.chunk_bytes
        for index in indices:
            payload = self.content.part(index * size, (index + 1) * size)
            if index not in self._heads:
                chunk = Chunk(
                    node=self.begin.node, seq=self.begin.seq, index=index, payload=payload
                )
                self._heads[index] = pack_head(chunk, payload)
            yield self._heads[index], payload

    @property
    def num_chunks(self) -> int:
        """How many chunks the content has."""
        return -(-len(self.content) // self.begin.chunk_bytes)


@dataclass(slots=True)
class Bursts:
    """One content on its way to the nodes of one tier."""

    offer: ContentOffer
    tier: Tier
    nodes: Iterable[str]
    """The nodes that are there to take it."""
    next_at: float
    """When the next burst may go out."""
    next_chunk: int = 0
    _arrived: dict[str, int] = field(init=False)
    """How many chunks have come to each node that is waited for."""
    _patient_until: float = field(init=False)

    def __post_init__(self) -> None:
        self._arrived = dict.fromkeys(self.nodes, 0)
        self._patient_until = self.next_at + self._patience_seconds

    def report(self, node: str, num_chunks: int) -> None:
        """A node says how far the broadcast has come to it."""
        if node in self._arrived:
            self._arrived[node] = max(self._arrived[node], num_chunks)

    def forget(self, node: str) -> None:
        """A node is gone."""
        self._arrived.pop(node, None)

    def take(self, now: float) -> range:
        """Return the chunks to send now; none while a node is to catch up."""
        all_have_it = (
            self.next_chunk > 0 and min(self._arrived.values(), default=0) >= self.next_chunk
        )
        if now < self.next_at and not all_have_it:
            return range(0)
        size = self.offer.begin.chunk_bytes
        start = self.next_chunk
        stop = min(start + chunks_in(BURST_BYTES, size), self.offer.num_chunks)
        behind = stop - chunks_in(AHEAD_BYTES, size)
        slow = [node for node, arrived in self._arrived.items() if arrived < behind]
        if slow and now < self._patient_until:
            return range(0)
        for node in slow:
            del self._arrived[node]
        self.next_chunk = stop
        self.next_at = now + self.tier.seconds_for((stop - start) * size)
        self._patient_until = now + self._patience_seconds
        return range(start, stop)

    def wake_at(self, now: float) -> float:
        """When to call ``take`` again; a report may open the way before."""
        return max(self.next_at, now + POLL_SECONDS)

    @property
    def is_done(self) -> bool:
        """Whether all of it went out."""
        return self.next_chunk == self.offer.num_chunks

    @property
    def _patience_seconds(self) -> float:
        return transfer_timeout_seconds(self.tier.seconds_for(AHEAD_BYTES))
