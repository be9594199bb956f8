"""Storage for privacy ledgers, which must never forget: damage stops them, nothing is salvaged.

A ledger is one checksummed file that each commit replaces atomically. Large or secret values are
*parts*: files named by their SHA-256, which the ledger's content refers to. A *witness* file
repeats the number of the last commit, and so reveals a ledger that is missing or was rolled back.
Rolling back ledger and witness together is noticed only by a process that runs meanwhile.

A commit syncs parts, ledger and witness in this order; the ledger's rename is the commit point.
Processes and threads may share a ledger, and take turns by ``locked``.
"""

import hashlib
import os
import re
import threading
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

from hetertrain_core.base.errors import FormatError, LedgerError, StoreError
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import reserved_temporary, sync, write_whole
from hetertrain_core.storage.notes import seal, unseal

FORMAT = b"hetertrain-ledger-1"
LEDGER_FILE, PARTS_FOLDER = "ledger", "parts"
LOCK_SECONDS = 60.0
_PART = re.compile(r"[0-9a-f]{64}(\.tmp)?")


def part_name(content: bytes) -> str:
    """Return the name under which a part is stored."""
    return hashlib.sha256(content).hexdigest()


class LedgerStore(Protocol):
    """Where a ledger is kept. Hold ``locked``, and ``read`` before anything else.

    Every method raises ``LedgerError`` for damage, and ``StoreError`` if the disk fails.
    """

    def locked(self) -> AbstractContextManager[object]:
        """Exclude all other users."""

    def read(self) -> bytes:
        """Return the content of the last commit, which is durable; empty: there was none."""

    def part(self, name: str) -> bytes:
        """Return a part."""

    def commit(self, content: bytes, parts: Iterable[bytes] = ()) -> None:
        """Replace the content and add parts: atomically, and durably on return."""

    def sweep(self, kept: Collection[str]) -> None:
        """Delete all parts but these."""


class MemoryLedger:
    """A ``LedgerStore`` for simulations, which ends with its process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._content = b""
        self._parts: dict[str, bytes] = {}

    def locked(self) -> AbstractContextManager[object]:
        """Exclude other threads."""
        return self._lock

    def read(self) -> bytes:
        """Return the content."""
        return self._content

    def part(self, name: str) -> bytes:
        """Return a part."""
        return self._parts[name]

    def commit(self, content: bytes, parts: Iterable[bytes] = ()) -> None:
        """Replace the content, and add parts."""
        self._parts |= {part_name(part): part for part in parts}
        self._content = content

    def sweep(self, kept: Collection[str]) -> None:
        """Delete all parts but these."""
        self._parts = {name: part for name, part in self._parts.items() if name in kept}


class LedgerFolder:
    """A ``LedgerStore`` on disk."""

    def __init__(
        self,
        directory: Path,
        witness: Path | None = None,
        *,
        has_secrets: bool = False,
        is_read_only: bool = False,
    ) -> None:
        """``witness`` None: beside the folder. ``has_secrets``: overwrite parts before they are
        deleted. ``is_read_only``: reading creates and completes nothing.
        """
        self.directory = directory = directory.absolute()
        self._file, self._parts = directory / LEDGER_FILE, directory / PARTS_FOLDER
        self._witness = witness or directory.with_name(f"{directory.name}.witness")
        self._has_secrets, self._is_read_only = has_secrets, is_read_only
        self._number = -1
        """Of the last commit that this object has seen."""

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other processes and threads, waiting ``LOCK_SECONDS`` at most."""
        if self._is_read_only and not self.directory.exists():
            yield
            return
        with store_errors(f"open {self.directory}"):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            deadline = time.monotonic() + LOCK_SECONDS
            while not self._try_lock(descriptor):
                if time.monotonic() > deadline:
                    raise StoreError(f"another process keeps {self.directory} locked: end it")
                time.sleep(0.01)
            yield
        finally:
            os.close(descriptor)

    def _try_lock(self, descriptor: int) -> bool:
        import fcntl  # Windows lacks it, and must be able to import this module.

        with store_errors(f"lock {self.directory}"):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    def read(self) -> bytes:
        """Return the content of the last commit; empty: there was none."""
        with store_errors(f"read {self._file}"):
            witnessed, digest = self._read_witness()
            if not self._file.exists():
                if max(witnessed, self._number) >= 0 or self._part_files():
                    raise self._damage(self._file, "is missing")
                return b""
            number, checksum, content = self._read_file()
            if witnessed < 0 and (number > 0 or self._part_files()):
                raise self._damage(self._witness, "is missing")
            is_forked = number == witnessed and checksum != digest
            if number < max(witnessed, self._number) or is_forked:
                raise self._damage(self._file, "was rolled back")
            if number > witnessed and not self._is_read_only:  # A commit was interrupted.
                sync(self.directory)
                self._write_witness(number, checksum)
            self._number = number
            return content

    def _read_file(self) -> tuple[int, str, bytes]:
        checksum, _, rest = self._file.read_bytes().partition(b"\n")
        if checksum != part_name(rest).encode():
            raise self._damage(self._file, "is damaged")
        if not rest.startswith(FORMAT + b"\n"):
            raise FormatError.of(self._file, "a format")
        _, number, content = rest.split(b"\n", 2)
        return int(number), checksum.decode(), content

    def _read_witness(self) -> tuple[int, str]:
        if not self._witness.exists():
            return -1, ""
        text = unseal(self._witness.read_text(encoding="utf-8", errors="replace"))
        if text is None:
            raise self._damage(self._witness, "is damaged")
        number, checksum = text.split()
        return int(number), checksum

    def part(self, name: str) -> bytes:
        """Return a part."""
        path = self._parts / name
        with store_errors(f"read {path}"):
            if not path.exists():
                raise self._damage(path, "is missing")
            content = path.read_bytes()
        if part_name(content) != name:
            raise self._damage(path, "is damaged")
        return content

    def commit(self, content: bytes, parts: Iterable[bytes] = ()) -> None:
        """Replace the content and add parts: atomically, and durably on return."""
        assert not self._is_read_only, "it was opened for writing"
        if self._number < 0:  # First an empty ledger: parts without one would count as damage.
            with store_errors(f"write {self.directory}"):
                self._parts.mkdir(exist_ok=True)
                sync(self.directory.parent)
            self._write(b"")
        for part in parts:
            write_whole(self._parts / part_name(part), (part,), mode=0o600)
        self._write(content)

    def _write(self, content: bytes) -> None:
        number = self._number + 1
        rest = b"%s\n%d\n%s" % (FORMAT, number, content)
        checksum = part_name(rest)
        write_whole(self._file, (checksum.encode(), b"\n", rest), mode=0o600)
        self._number = number
        self._write_witness(number, checksum)

    def _write_witness(self, number: int, checksum: str) -> None:
        text = seal(f"{number} {checksum}").encode()
        write_whole(self._witness, (text,), reserved_temporary(self._witness), mode=0o600)

    def sweep(self, kept: Collection[str]) -> None:
        """Delete all parts but these, and what an interrupted commit left."""
        with store_errors(f"clean {self._parts}"):
            for path in self._part_files():
                if path.name in kept:
                    continue
                if self._has_secrets:
                    with path.open("r+b") as file:
                        file.write(bytes(path.stat().st_size))
                        file.flush()
                        os.fsync(file.fileno())
                path.unlink()

    def _part_files(self) -> list[Path]:
        return [path for path in self._parts.glob("*") if _PART.fullmatch(path.name)]

    def _damage(self, path: Path, state: str) -> LedgerError:
        return LedgerError(
            f"the privacy ledger is unusable: {path} {state}. It is never repaired or restored, "
            "because that could forget what was spent. To begin a new one, remove "
            f"{self.directory} and {self._witness}"
        )
