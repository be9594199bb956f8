"""Files on their way to nodes, each named by its SHA-256: code packages, and models of releases.

A node asks its cell for the next piece of a file, and finds it in its inbox. Who answers keeps
nothing in mind: any number of nodes may ask, and a download goes on after a break of any length.
"""

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol.frames import SPARSE, Message, Payload, message
from hetertrain_core.protocol.messages import Count, Name
from hetertrain_core.protocol.transfer import chunk_bytes_for, transfer_timeout_seconds

CHUNK_BYTES_MAX = 1 << 20
PIECE_BYTES_MAX = 4 << 20
FILE_BYTES_MAX = 4 << 30
FileName = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]


@message(21)
class FileRequest(Message):
    """Asks for the next piece of a file, which is named by its SHA-256. A node asks for a window of
    chunks at a time. It takes only the chunk whose ``start`` it expects, asks again after the
    piece, and checks the SHA-256 at the end. The sender keeps no state, so a download resumes after
    any interruption.

    After a timeout, a node first asks for one byte: the piece was lost only if that byte is the
    next to arrive.
    """

    node: Name
    file: FileName
    start: Count
    """Where it begins, in bytes."""
    num_bytes: Annotated[int, Field(ge=1, le=PIECE_BYTES_MAX)]
    """The size of the piece."""
    chunk_bytes: Annotated[int, Field(ge=256, le=CHUNK_BYTES_MAX)]
    """It comes in chunks of this size."""
    accepts_zstd: bool = field(default=False, metadata=SPARSE)
    """Whether chunks may come compressed. All offsets and sizes still count plain bytes."""
    cell_inbox: bool = field(default=False, metadata=SPARSE)
    """As in ``NodeState``. A gateway does not hear the heartbeats of a vehicle without a job."""


@message(22)
class FileChunk(Message):
    """A part of the piece that was asked for. Chunks come to the inbox in their order."""

    file: FileName
    start: Count
    """Where the payload begins in the file, in bytes."""
    size_bytes: Count
    """The size of the whole file."""
    payload: Payload
    """The bytes from ``start``."""
    is_zstd: bool = field(default=False, metadata=SPARSE)
    """Whether the payload is one zstd frame, which states its content's size. A ``BlobChunk`` is
    never compressed."""


@dataclass(slots=True)
class Download:
    """One file that a node fetches from its front to its end."""

    file: str
    num_bytes: int = 0
    """How much has come."""
    size_bytes: int | None = None
    """Of the whole file; None: not known yet."""
    ask_at: float = 0.0
    _asked_until: int = 0
    _patience_seconds: float = 0.0
    _probed_at: int | None = None
    """The place of the last ``probe``."""

    @property
    def is_awaited(self) -> bool:
        """Whether some of the last request has not come."""
        return self.num_bytes < self._asked_until

    @property
    def is_whole(self) -> bool:
        """Whether all of it is here."""
        return self.num_bytes == self.size_bytes

    def request(
        self,
        node: str,
        tier: Tier,
        packet_bytes_max: int | None,
        now: float,
        bytes_max: int = PIECE_BYTES_MAX,
    ) -> FileRequest:
        """Ask for what comes next: as much as the tier lets be on its way, up to ``bytes_max``."""
        chunk_bytes = chunk_bytes_for(tier.chunk_bytes, packet_bytes_max)
        num_bytes = min(chunk_bytes * tier.window_chunks, bytes_max, PIECE_BYTES_MAX)
        self._asked_until = self.num_bytes + num_bytes
        self._patience_seconds = transfer_timeout_seconds(tier.seconds_for(num_bytes))
        self.ask_at = now + self._patience_seconds
        return FileRequest(
            node=node,
            file=self.file,
            start=self.num_bytes,
            num_bytes=num_bytes,
            chunk_bytes=chunk_bytes,
        )

    def probe(self, node: str, now: float) -> FileRequest:
        """Ask for a single byte, instead of repeating an overdue piece that may only be slow.

        Answers keep their order. So if that byte is the next to come, the piece was lost.
        """
        self._probed_at, self.ask_at = self.num_bytes, now + self._patience_seconds
        return FileRequest(
            node=node, file=self.file, start=self.num_bytes, num_bytes=1, chunk_bytes=256
        )

    def take(self, chunk: FileChunk, now: float) -> bytes | memoryview:
        """Return what a chunk adds to the end; empty: it is not the next one, which will come
        again, or it reaches beyond the file's end.
        """
        if (chunk.file, chunk.start) != (self.file, self.num_bytes):
            return b""
        if chunk.start + len(chunk.payload) > chunk.size_bytes:
            return b""
        self.size_bytes = chunk.size_bytes
        self.num_bytes += len(chunk.payload)
        if (chunk.start, len(chunk.payload)) == (self._probed_at, 1):
            self._asked_until = self.num_bytes
        # The link may be slower than its tier, so only silence counts as a loss.
        self.ask_at = max(self.ask_at, now + self._patience_seconds)
        if self.num_bytes >= min(self._asked_until, self.size_bytes):
            self.ask_at = now
        return chunk.payload
