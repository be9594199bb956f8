"""A bounded SQLite table of bytes by key, which several applications share.

An application that runs as another user cannot create or delete files in this folder. The agent
therefore creates the database and its journal, which are truncated but never deleted. Each
operation reopens the database under a file lock, so the files can be emptied at any time.
"""

import os
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from hetertrain._inference.released import PENDING, PENDING_JOURNAL
from hetertrain_core.base.errors import StoreError

FILE_BYTES_MAX = 1 << 25
LOCK_SECONDS = 5.0
# Without the exclusive mode, the recovery from a power cut would try to delete the journal.
_OPEN = """PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = TRUNCATE;
PRAGMA temp_store = MEMORY; CREATE TABLE IF NOT EXISTS pending (key TEXT UNIQUE, content BLOB)"""
_USED_BYTES = """SELECT (page_count - freelist_count) * page_size
FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""
_OLDEST = "SELECT key FROM pending ORDER BY rowid LIMIT 1"
_DELETE = "DELETE FROM pending WHERE key = ?"


class PendingFile:
    """The table in a model's folder. Its methods raise ``StoreError``; damage empties it."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / PENDING

    @property
    def has_rows(self) -> bool:
        """Whether anything is stored."""
        with suppress(OSError):
            return self._path.stat().st_size > 0
        return False

    def read(self, keys: Iterable[str]) -> dict[str, bytes]:
        """Return the content of those keys that are stored."""
        if not self.has_rows:
            return {}
        with self._locked(), self._opened() as database:
            query = "SELECT key, content FROM pending WHERE key = ?"
            return dict(row for key in keys for row in database.execute(query, (key,)))

    def write(
        self, gone: Iterable[str], new: Mapping[str, bytes], changed: Mapping[str, bytes]
    ) -> list[str]:
        """Delete, insert and update rows at once; return the old keys that had to make room."""
        room_bytes, dropped = FILE_BYTES_MAX - sum(map(len, new.values())), []
        with self._locked():
            with self._opened() as database, database:
                run = database.execute
                database.executemany(_DELETE, zip(gone))
                while (
                    run(_USED_BYTES).fetchone()[0] > room_bytes
                    and (oldest := run(_OLDEST).fetchone())
                    and run(_DELETE, oldest).rowcount
                ):
                    dropped.append(oldest[0])
                database.executemany("REPLACE INTO pending VALUES (?, ?)", new.items())
                for key, content in changed.items():
                    run("UPDATE pending SET content = ? WHERE key = ?", (content, key))
                is_empty = not run("SELECT 1 FROM pending LIMIT 1").fetchall()
            if is_empty:
                self._truncate()
        return dropped

    def erase(self) -> None:
        """Empty the database and its journal."""
        with self._locked():
            self._truncate()

    def _truncate(self) -> None:
        for path in (self._path.with_name(PENDING_JOURNAL), self._path):
            with open(path, "wb", opener=without_links) as file:
                os.fsync(file.fileno())

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        try:
            # Our own lock is held, with which SQLite's would conflict on some systems.
            address = f"{self._path.absolute().as_uri()}?nolock=1"
            with closing(sqlite3.connect(address, uri=True)) as database:
                database.executescript(_OPEN)
                yield database
        except (sqlite3.Error, UnicodeDecodeError) as error:
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
            if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
                self._truncate()
            raise StoreError(f"cannot use {self._path}: {error}") from error

    @contextmanager
    def _locked(self) -> Iterator[None]:
        import fcntl  # Windows lacks it, and must be able to import this module.

        deadline = time.monotonic() + LOCK_SECONDS
        try:
            with open(self._path, "ab", opener=without_links) as file:
                while time.monotonic() < deadline:
                    with suppress(BlockingIOError):
                        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        break
                    time.sleep(0.002)
                else:
                    raise TimeoutError("another process keeps it locked")
                try:
                    yield
                finally:  # A forked child may hold the descriptor too.
                    fcntl.flock(file, fcntl.LOCK_UN)
        except OSError as error:
            raise StoreError(f"cannot use {self._path}: {error}") from error


def without_links(path: str, flags: int) -> int:
    """Open a file for ``open``, unless it is a symbolic link."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o666)
