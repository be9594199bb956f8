"""A vector on a node's disk and what it is: a model, unsent progress, a gateway's residual.

The file is a frame as on the wire, so its digest tells a damaged one. Large vectors would wear out
a disk; what can be lost is written at most every ``SAVE_SECONDS``, and large ones less often still.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hetertrain_core import codec
from hetertrain_core.base.errors import FrameError, PayloadError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.learning.layout import Vector
from hetertrain_core.protocol.frames import PAYLOAD, Message, pack_head, unpack_as
from hetertrain_core.storage.files import write_whole

SAVE_SECONDS = 30.0
SAVE_BYTES_PER_SECOND = 1 << 20


class VectorFile[M: Message]:
    """One such file: a ``head_class`` that says what the vector is, which is its payload."""

    def __init__(self, path: Path, head_class: type[M], log: Logger) -> None:
        self.path = path
        self._head_class = head_class
        self._log = log

    def load(self) -> tuple[M, Vector] | None:
        """Return what was saved; None: nothing was, or the log says why it cannot be used."""
        if not self.path.exists():
            return None
        try:
            head = unpack_as(self._head_class, bytearray(self.path.read_bytes()))
            payload: memoryview = getattr(head, PAYLOAD)
            return head, codec.decode_owned(payload, codec.announced_size(payload))
        except (OSError, FrameError, PayloadError) as error:
            self._log.error("saved_vector_unusable", path=str(self.path), error=str(error))
            return None

    def save(
        self,
        head: M,
        vector: Vector,
        budget_bytes: int | None = None,
        tolerance: float = 0.0,
        tensors: Sequence[codec.Tensor] | None = None,
    ) -> None:
        """Write the file: exactly, or with ``budget_bytes`` compressed as by ``codec.encode``.

        Raises:
            StoreError: the disk is full or broken, or the vector is not finite; what was there
            stays.
        """
        try:
            parts: tuple[bytes | memoryview, ...] = (
                codec.whole(vector)
                if budget_bytes is None
                else (codec.encode(vector, budget_bytes, tolerance, tensors=tensors).payload,)
            )
        except PayloadError as error:
            raise StoreError(f"cannot write {self.path}: {error}") from error
        write_whole(self.path, (pack_head(head, *parts), *parts))

    def remove(self) -> None:
        """Delete a file that is void. If that fails, it only takes room."""
        with suppress(OSError):
            self.path.unlink(missing_ok=True)


def pause_seconds(vector: Vector) -> float:
    """Return how long to write nothing more after a vector of this size."""
    return max(SAVE_SECONDS, vector.nbytes / SAVE_BYTES_PER_SECOND)
