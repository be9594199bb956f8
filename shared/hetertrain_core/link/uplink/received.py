"""Why a vehicle downloads: the one place that gives each received frame its cause."""

from collections.abc import Mapping
from enum import StrEnum

from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileChunk
from hetertrain_core.protocol.frames import HEAD, carries, unpack_as
from hetertrain_core.protocol.messages import NodeState


class DownloadCause(StrEnum):
    """The reason for a download. Heartbeats list their counts in this order."""

    PACKAGE = "package"
    RELEASE = "release"
    VERSIONS = "versions"
    CATCH_UP = "catch_up"
    EVALUATION = "evaluation"


OTHER = "other"
"""The rest of the total: control messages, packet headers, and frames that nothing asked for."""
_INBOX = {
    **dict.fromkeys((2, 3, 91), DownloadCause.CATCH_UP),  # Begin, Chunk and Planes
    **dict.fromkeys(
        (25, 26, 92), DownloadCause.EVALUATION
    ),  # EvaluationPlan, BlobChunk, CandidatePlanes
}
"""By the frame's kind."""


class ReceivedBytes:
    """The connection's thread counts; any other may read the counts, and replace ``files``."""

    def __init__(self) -> None:
        self.files: Mapping[str, DownloadCause] = {}
        """Why each file is being fetched."""
        self._bytes = dict.fromkeys(DownloadCause, 0)

    @property
    def counts(self) -> tuple[int, ...]:
        """The bytes of each ``DownloadCause``."""
        return tuple(self._bytes.values())

    def of(self, cause: DownloadCause) -> int:
        """Return the bytes of one cause."""
        return self._bytes[cause]

    def count(self, topic: str, frame: bytes) -> None:
        """Add a frame, which may be malformed, to its cause."""
        if (cause := self._cause_of(topic, frame)) is not None:
            self._bytes[cause] += len(frame)

    def _cause_of(self, topic: str, frame: bytes) -> DownloadCause | None:
        if topics.is_down(topic):
            return DownloadCause.VERSIONS
        if len(frame) < HEAD.size:
            return None
        if not carries(frame, FileChunk):
            return _INBOX.get(HEAD.unpack_from(frame)[2])
        try:
            return self.files.get(unpack_as(FileChunk, frame, is_verified=True).file)
        except FrameError:
            return None


def is_for_evaluation(frame: bytes) -> bool:
    """Tell whether a frame, which may be malformed, has a plan or a part of a candidate."""
    return (
        len(frame) >= HEAD.size
        and _INBOX.get(HEAD.unpack_from(frame)[2]) is DownloadCause.EVALUATION
    )


def by_cause(state: NodeState) -> dict[str, int] | None:
    """Split a heartbeat's ``bytes_down`` exactly; None: it has no counts, or impossible ones."""
    counts = {cause.value: each for cause, each in zip(DownloadCause, state.received, strict=False)}
    rest = state.bytes_down - sum(counts.values())
    return counts | {OTHER: rest} if counts and rest >= 0 else None
