"""The files that a node fetches from its cell (``exchanges.files``), one after the other, into a
folder. What has come of a file stays over a restart.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import filterfalse
from pathlib import Path
from typing import Protocol

from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import (
    FILE_BYTES_MAX,
    PIECE_BYTES_MAX,
    Download,
    FileChunk,
)
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.releases.files.compression import decompress
from hetertrain_core.releases.packages.package_reuse import PackageReuse
from hetertrain_core.storage.files import sha256_of, sync
from hetertrain_core.storage.stored_files import DAMAGED
from hetertrain_core.storage.writer import Then

PART = ".part"
RETRY_SECONDS = 60.0
"""After a failure of the disk."""
RETRY_SECONDS_MAX = 3600.0
"""A source that is damaged itself must not use up the month's traffic."""
PACKAGE_BYTES_MAX = 1040 << 20
"""A package's 1 GiB of files, with their names and its signatures."""
OTHER_BYTES_MAX = 80 << 20
"""Of a file whose size neither a manifest nor the owner's budgets have allowed."""
_FILE_NAME = re.compile("[0-9a-f]{64}")


def is_file_name(name: str) -> bool:
    """Tell whether ``name`` is a SHA-256. Anything else might lead out of a folder, to a file that
    would then be deleted as damaged.
    """
    return _FILE_NAME.fullmatch(name) is not None


class FileThread(Protocol):
    """Works on files beside the thread that owns the downloads, as a ``Store`` does."""

    def write_file(self, do: Callable[[], object], now: float, then: Then) -> None:
        """Have ``do`` called in that thread, and ``then`` in the owner's."""


class Downloads:
    """Fetches the files of one node; the thread that owns its link owns it."""

    def __init__(
        self,
        folder: Path,
        log: Logger,
        bytes_max: int = OTHER_BYTES_MAX,
        own_files: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """``bytes_max``: of each file that is not named to ``expect`` or ``pace``. ``own_files``
        returns the paths of files that a package may have in it, and that are then not fetched.
        """
        self.folder = folder
        self._reuse = PackageReuse(own_files)
        self._bytes_max = bytes_max
        self._expected: Mapping[str, int] = {}
        self._paced: Mapping[str, int] = {}
        self._log = log
        self._wanted: tuple[str, ...] | None = None
        self._download: Download | None = None
        self._damaged_seconds = 0.0
        """How long to wait if the next file arrives damaged."""
        self.store: FileThread | None = None
        """Whose thread for files syncs a file that has come; None: the caller's does."""
        self._syncing: set[str] = set()
        self.failure = ""
        """Why the last file could not be kept; empty: it could."""

    def want(self, files: Sequence[str]) -> None:
        """Fetch these files, the first one first, and keep no others."""
        if tuple(files) == self._wanted:
            return
        self._wanted = tuple(files)
        if self._download is not None and (self.failure or self._download.file != self._next()):
            self._download = None
        self.failure, self._damaged_seconds = "", 0.0
        for file in filterfalse(is_file_name, files):
            self._log.error("file_name_refused", file=repr(file[:128]))
        for path in self.folder.glob("*"):
            name = path.name.removesuffix(PART)
            if name not in files and is_file_name(name.removesuffix(DAMAGED)):
                with suppress(OSError):
                    path.unlink()

    def expect(self, bytes_max: Mapping[str, int]) -> None:
        """Set the most that files may have, by a signed manifest. After a restart, a download may
        have been refused as too large before its order came again.
        """
        if bytes_max != self._expected:
            self._expected = bytes_max
            if self._download is not None and self._download.file in bytes_max:
                self._download, self.failure = None, ""

    def pace(self, packages: Mapping[str, int]) -> None:
        """Name the files that are packages, with the most to ask for next. With 0, a package keeps
        what has come of it, and other files go first.
        """
        self._paced = packages
        if self._download is not None and packages.get(self._download.file) == 0:
            self._download = None

    def verify(self, file: str) -> bool:
        """Tell whether a fetched file is still intact; if not, delete it to be fetched again. Any
        thread may call this.
        """
        if not is_file_name(file):
            return False
        if sha256_of(self.folder / file) == file:
            return True
        self._log.warning("file_damaged", file=file)
        with suppress(OSError):
            (self.folder / file).unlink()
        return False

    def find(self, file: str) -> Path | None:
        """Return where a file is; None: not all of it has come."""
        path = self.folder / file
        return path if is_file_name(file) and path.exists() else None

    def share(self, file: str) -> float:
        """Return how much of a file has come, from 0 to 1."""
        if self._download is None or self._download.file != file:
            return float(file in self._syncing or self.find(file) is not None)
        return self._download.num_bytes / (self._download.size_bytes or 1)

    @property
    def is_fetching(self) -> bool:
        """Whether a file has begun to arrive, and is not whole yet."""
        return self._download is not None

    def wakes_at(self, uplink: Uplink) -> float:
        """Return when to call ``tick``, if nothing comes before."""
        is_asking = uplink.is_connected and self._download is not None
        return self._download.ask_at if is_asking and self._download else float("inf")

    def tick(self, uplink: Uplink, now: float) -> tuple[Outgoing, ...]:
        """Ask for what is due."""
        if not uplink.is_connected:
            return ()
        if self._download is None and (file := self._next()):
            self._download = self._resume(file, 0.0)
        if self._download is None or now < self._download.ask_at:
            return ()
        state, download = uplink.state, self._download
        if download.is_awaited:
            asked = download.probe(state.node, now)
        else:
            most = self._prepare(download)
            asked = download.request(state.node, uplink.tier, uplink.packet_bytes_max, now, most)
            # The files of a release are packed already.
            asked = replace(asked, accepts_zstd=download.file not in self._expected)
        asked = replace(asked, cell_inbox=state.cell_inbox)
        return (Outgoing(topics.files(state.node, state.cell), pack(asked)),)

    def _prepare(self, download: Download) -> int:
        """Add what the node has itself; return the most to ask for next."""
        most = PIECE_BYTES_MAX
        # After damage all is fetched: one of our own files may have been the wrong one.
        if not self._damaged_seconds and download.file not in self._expected:
            part = self.folder / f"{download.file}{PART}"
            download.num_bytes, most = self._reuse.extend(part, download.num_bytes)
        return min(most, self._paced.get(download.file, most))

    def _next(self) -> str:
        """Return the first file that is neither whole nor held; empty: there is none."""
        files = (f for f in self._wanted or () if is_file_name(f) and f not in self._syncing)
        return next((f for f in files if self._paced.get(f) != 0 and not self.find(f)), "")

    def _resume(self, file: str, ask_at: float) -> Download:
        """Go on from what is on the disk, less a byte: nobody answers a request for nothing."""
        num_bytes = 0
        with suppress(OSError):
            num_bytes = max(0, (self.folder / f"{file}{PART}").stat().st_size - 1)
        return Download(file, num_bytes, ask_at=ask_at)

    def take(self, frame: bytes, now: float) -> bool:
        """Take a frame from the inbox; False: it is about something else."""
        if not carries(frame, FileChunk):
            return False
        try:
            chunk = decompress(unpack_as(FileChunk, frame))
        except FrameError as error:
            self._log.warning("frame_refused", reason=error.reason, detail=str(error))
            return True
        download = self._download
        if download is not None:
            try:
                self._add(download, chunk, now)
            except OSError as error:
                self._fail(download.file, error, now)
        return True

    def _fail(self, file: str, error: OSError, now: float) -> None:
        self._log.error("file_not_kept", file=file, error=str(error))
        self.failure = error.strerror or str(error)
        self._download = self._resume(file, now + RETRY_SECONDS)

    def _add(self, download: Download, chunk: FileChunk, now: float) -> None:
        usual = PACKAGE_BYTES_MAX if download.file in self._paced else self._bytes_max
        most = min(self._expected.get(download.file, usual), FILE_BYTES_MAX)
        if chunk.file == download.file and chunk.size_bytes > most:
            self.failure = f"a file has {chunk.size_bytes} bytes, and may have {most}"
            self._log.error("file_not_kept", file=download.file, error=self.failure)
            download.ask_at = now + RETRY_SECONDS_MAX
            return
        content = download.take(chunk, now)
        if not content:
            return
        part = self.folder / f"{download.file}{PART}"
        self.folder.mkdir(parents=True, exist_ok=True)
        with part.open("ab") as file:
            if file.tell() > chunk.start:
                file.seek(file.truncate(chunk.start))
            file.write(content)
            is_as_noted = file.tell() == download.num_bytes
        if not self._damaged_seconds:
            self.failure = ""
        if download.is_whole and is_as_noted:
            self._end(download, part, now)
        elif not is_as_noted:
            part.unlink()
            self._download = None

    def _end(self, download: Download, part: Path, now: float) -> None:
        """Keep a file that is what it is called; else fetch it once more."""
        self._download, self.failure = None, ""
        if sha256_of(part) != download.file:
            self._log.warning("file_damaged", file=download.file)
            part.unlink()
            seconds, self.failure = self._damaged_seconds, "a file has arrived damaged"
            self._download = Download(download.file, ask_at=now + seconds)
            self._damaged_seconds = min(max(4 * seconds, RETRY_SECONDS), RETRY_SECONDS_MAX)
            return
        self._damaged_seconds = 0.0
        self._keep(download, part, now)

    def _keep(self, download: Download, part: Path, now: float) -> None:
        """Give a file its name once it is on the disk, so that a power cut leaves none torn."""
        file, errors = download.file, list[OSError]()

        def rename() -> None:
            try:
                sync(part)
                part.rename(self.folder / file)
                sync(self.folder)
            except OSError as error:
                errors.append(error)
            self._syncing.discard(file)  # Not in ``end``, which a store that fails never reaches.

        def end(now: float) -> None:
            if not errors:
                self._log.info("file_fetched", file=file, bytes=download.size_bytes)
            elif file in (self._wanted or ()):
                self._fail(file, errors[0], now)

        if self.store is None:
            rename()
            end(now)
        else:
            self._syncing.add(file)
            self.store.write_file(rename, now, end)
