"""A backup's file: a plain tar stream, written and read in one pass, so that it fits a pipe.

The first member is the ``ArchiveHeader``. The last has the SHA-256 of all before it, in the form of
``sha256sum``; an archive without it is truncated.
"""

import hashlib
import io
import json
import tarfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import IO, Literal, cast

from pydantic import AwareDatetime, BaseModel

from hetertrain_core.base.errors import BackupError

FORMAT = 1
HEADER, CHECKSUMS = "hetertrain-backup.json", "SHA256SUMS"
CONTROL, JOBS, DATABASE = "control", "jobs", "database"
AUTHORITY, SQLITE_FILE = f"{CONTROL}/authority", f"{DATABASE}/control.db"
BLOCK_BYTES = 1 << 20
HEADER_BYTES_MAX = 16 << 20
Progress = Callable[[str, int], None]
"""Takes the current member's name, and the bytes of all members so far."""


class ArchiveHeader(BaseModel):
    """What an archive is a backup of."""

    format: int = FORMAT
    id: str
    created_at: AwareDatetime
    written_by: str
    database: Literal["sqlite", "postgresql"]
    schema_revision: str
    jobs: list[str] = []
    key_holder: str = ""
    """The fingerprint of the cloud's own, if the archive has its signing key."""


class BackupSummary(ArchiveHeader):
    """What a command has written or read."""

    files: int
    bytes: int
    warnings: list[str] = []


def is_member_name(name: str) -> bool:
    """Tell whether a file of this name stays in our folders, and fits a line of checksums."""
    top, *rest = name.split("/")
    is_inside = top in (CONTROL, JOBS, DATABASE) and not {"", ".", ".."}.intersection(rest)
    return bool(rest) and is_inside and name.isprintable()


class _Tally:
    """Checksums and counts of the members that have passed."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self.digests: dict[str, str] = {}
        self._num_bytes = 0

    def blocks(self, name: str, file: io.Reader[bytes], size: int) -> Iterator[bytes]:
        hasher = hashlib.sha256()
        while size:
            if not (block := file.read(min(size, BLOCK_BYTES))):
                raise BackupError("truncated", f"{name} ended while it was read")
            hasher.update(block)
            size -= len(block)
            self._num_bytes += len(block)
            self._progress(name, self._num_bytes)
            yield block
        self.digests[name] = hasher.hexdigest()

    def lines(self) -> dict[str, bytes]:
        return {name: f"{digest}  {name}\n".encode() for name, digest in self.digests.items()}

    def summary(self, header: ArchiveHeader) -> BackupSummary:
        return BackupSummary(**header.model_dump(), files=len(self.digests), bytes=self._num_bytes)


class ArchiveWriter:
    """Writes one archive; all methods raise ``OSError``."""

    def __init__(self, stream: IO[bytes], header: ArchiveHeader, progress: Progress) -> None:
        self._stream, self._header, self._tally = stream, header, _Tally(progress)
        text = header.model_dump_json(indent=2).encode()
        self.add(HEADER, io.BytesIO(text), len(text))

    def add(self, name: str, file: IO[bytes], size: int) -> str:
        """Add the next ``size`` bytes of a file; return their SHA-256."""
        self._write(name, size, self._tally.blocks(name, file, size))
        return self._tally.digests[name]

    def finish(self) -> BackupSummary:
        """Write the checksums, which make the archive complete."""
        lines = self._tally.lines().values()
        self._write(CHECKSUMS, sum(map(len, lines)), lines)
        self._stream.write(bytes(2 * tarfile.BLOCKSIZE))
        self._stream.flush()
        return self._tally.summary(self._header)

    def _write(self, name: str, size: int, blocks: Iterable[bytes]) -> None:
        member = tarfile.TarInfo(name)
        member.size, member.mode = size, 0o600
        member.mtime = int(self._header.created_at.timestamp())
        self._stream.write(member.tobuf(tarfile.PAX_FORMAT, "utf-8"))
        for block in blocks:
            self._stream.write(block)
        self._stream.write(bytes(-size % tarfile.BLOCKSIZE))


class _Forward:
    """A stream in which ``tarfile`` may seek ahead. Its own mode for pipes would copy each byte of
    a member three more times.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream, self._position = stream, 0

    def read(self, size: int, /) -> bytes:
        content = self._stream.read(size)
        while len(content) < size and (more := self._stream.read(size - len(content))):
            content += more
        self._position += len(content)
        return content

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        while position > self._position and self.read(min(position - self._position, BLOCK_BYTES)):
            pass
        if position != self._position:
            raise tarfile.ReadError("unexpected end of data")


class _Content:
    """The next ``size`` bytes of an archive; raises ``tarfile.ReadError`` if it ends before."""

    def __init__(self, stream: _Forward, size: int) -> None:
        self._stream, self._rest = stream, size

    def read(self, size: int = -1, /) -> bytes:
        size = self._rest if size < 0 else min(size, self._rest)
        if len(content := self._stream.read(size)) < size:
            raise tarfile.ReadError("unexpected end of data")
        self._rest -= size
        return content


class ArchiveReader:
    """Reads one archive. Nothing of it is verified until ``read`` has returned."""

    def __init__(self, stream: IO[bytes], name: str, progress: Progress) -> None:
        """Read the header; errors call the archive ``name``.

        Raises:
            BackupError: the archive is foreign, newer, truncated or damaged.
        """
        self.name, self._stream, self._tally = name, _Forward(stream), _Tally(progress)
        foreign = BackupError("foreign", f"{name} is not an archive of hetertrain backup")
        try:
            self._tar = tarfile.TarFile(fileobj=cast("IO[bytes]", self._stream), encoding="utf-8")
            first = self._tar.next()
        except tarfile.TarError as error:
            raise foreign from error
        if first is None or first.name != HEADER or first.size > HEADER_BYTES_MAX:
            raise foreign
        with self._errors():
            text = b"".join(self._tally.blocks(HEADER, self._open(first), first.size))
        try:
            if (found := json.loads(text)["format"]) > FORMAT:
                raise self.newer(f"format {found}")
            self.header = ArchiveHeader.model_validate_json(text)
        except (ValueError, KeyError, TypeError) as error:
            raise self.damaged(f"{HEADER} cannot be read") from error

    def read(self, take: Callable[[str, Iterator[bytes]], object]) -> BackupSummary:
        """Offer each member's name and content to ``take``, then verify all of them.

        Raises:
            BackupError: the archive is truncated or damaged.
        """
        with self._errors():
            while (member := self._tar.next()) is not None:
                if member.name == CHECKSUMS:
                    self._verify(self._open(member))
                    self._stream.read(
                        BLOCK_BYTES
                    )  # The padding: else a pipe breaks for its writer.
                    return self._tally.summary(self.header)
                if not is_member_name(member.name) or member.name in self._tally.digests:
                    raise self.damaged(f"{member.name!r} does not belong in it")
                blocks = self._tally.blocks(member.name, self._open(member), member.size)
                take(member.name, blocks)
                for _ in blocks:
                    pass
            raise tarfile.ReadError("no checksums")

    def damaged(self, what: str) -> BackupError:
        """Return the refusal of this archive as damaged."""
        return BackupError("damaged", f"{self.name}: {what}; use another backup")

    def newer(self, what: str) -> BackupError:
        """Return the refusal of this archive as a later release's."""
        return BackupError(
            "newer", f"{self.name} has {what} of a newer software version: upgrade first"
        )

    def _open(self, member: tarfile.TarInfo) -> _Content:
        if not member.isreg() or member.issparse():
            raise self.damaged(f"{member.name!r} is not a plain file")
        self._stream.seek(member.offset_data)
        return _Content(self._stream, member.size)

    def _verify(self, checksums: _Content) -> None:
        for name, line in self._tally.lines().items():
            if checksums.read(len(line)) != line:
                raise self.damaged(f"{name} does not match its checksum")
        if checksums.read(1):
            raise self.damaged("files are missing")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except tarfile.TarError as error:
            last = next(reversed(self._tally.digests), "its first bytes")
            text = f"{self.name} is truncated after {last}: copy it again, or use another backup"
            raise BackupError("truncated", text) from error
