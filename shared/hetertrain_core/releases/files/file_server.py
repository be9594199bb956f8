"""Gives nodes the pieces of files that they ask for (``exchanges.files``): the cloud its own cell,
and a gateway the vehicles of its cell.
"""

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger, silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileChunk, FileRequest
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.releases.files.compression import compress
from hetertrain_core.storage.stored_files import StoredFile

ANSWERS_MAX = 8
"""So many pieces wait for the broker at a time: 32 MiB at most."""
VERIFIED_MAX = 1024
"""Files whose checksums are kept, at 64 bytes for each MiB."""


class FileServer:
    """Answers in turn, as fast as the broker takes it; one thread owns it."""

    def __init__(
        self,
        folder: Path,
        publish: Callable[[tuple[Outgoing, ...]], None],
        log: Logger | None = None,
    ) -> None:
        self._log = log or silent_logger()
        self._verified = lru_cache(VERIFIED_MAX)(StoredFile)
        self._folder = folder
        self.stock: Path | None = None
        """A further folder, which another process fills."""
        self._publish = publish
        self._waiting: dict[str, FileRequest] = {}
        """What each node asks for, the first first."""
        self._answers: set[int] = set()
        self._number = 0

    def receive(self, topic: str, frame: bytes) -> str:
        """Take a request; return the name of the file if it is not here, else an empty text.

        Raises:
            FrameError: it is none, or in another node's name.
        """
        asked = unpack_as(FileRequest, frame)
        if topics.sender_of(topic) != asked.node:
            raise FrameError("identity", f"a request on {topic} in the name of {asked.node}")
        path = self._path(asked.file)
        if path.exists():
            self._waiting[asked.node] = asked
            self._answer()  # It sets a damaged file aside.
        return "" if path.exists() else asked.file

    def _path(self, file: str) -> Path:
        if self.stock is not None and (self.stock / file).exists():
            return self.stock / file
        return self._folder / file

    def delivered(self, number: int) -> None:
        """Make room for the next answer: the broker has taken or refused the end of this one."""
        self._answers.discard(number)
        self._answer()

    def disconnected(self) -> None:
        """Nothing is on its way any more; who misses something asks again."""
        self._answers.clear()
        self._waiting.clear()

    def _answer(self) -> None:
        while self._waiting and len(self._answers) < ANSWERS_MAX:
            node = next(iter(self._waiting))
            chunks = self._read(self._waiting.pop(node))
            if chunks:
                self._number += 1
                self._answers.add(self._number)
                topic, last = topics.inbox(node), len(chunks) - 1
                self._publish(
                    tuple(
                        Outgoing(topic, pack(chunk), token=self._number if i == last else None)
                        for i, chunk in enumerate(chunks)
                    )
                )

    def _read(self, asked: FileRequest) -> list[FileChunk]:
        """Return a piece; empty: the file is damaged, was deleted meanwhile, or ends before."""
        try:
            file = self._verified(self._path(asked.file))
            content = memoryview(file.read(asked.start, asked.num_bytes))
        except StoreError as error:
            self._log.error("file_not_served", file=asked.file, error=str(error))
            return []
        chunks = [
            FileChunk(
                file=asked.file,
                start=asked.start + start,
                size_bytes=file.size_bytes,
                payload=content[start : start + asked.chunk_bytes],
            )
            for start in range(0, len(content), asked.chunk_bytes)
        ]
        return list(map(compress, chunks)) if asked.accepts_zstd else chunks
