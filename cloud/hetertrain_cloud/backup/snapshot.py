"""A folder as it was at one instant, taken without stopping or locking out its writers.

Our files are only ever replaced or appended to, so an open descriptor and a size pin one, even if
it is pruned afterwards. A read transaction pins a database. If the folder lists the same before
and after all is pinned, the pins show what a kill at that instant would have left, and every part
recovers from that. Pinning copies nothing, so even a busy job soon leaves a gap for it.
"""

import os
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import IO

from hetertrain_cloud.store.checkpoints import FINAL_DUE_FILE
from hetertrain_cloud.store.history import NEWEST_FILE
from hetertrain_cloud.store.reserve import RESERVE_FILE
from hetertrain_core.base.errors import BackupError
from hetertrain_core.storage.database import LOCK_FILE

PIN_SECONDS = 120.0
LOCK_SECONDS = 10.0
_TRANSIENT = (".tmp", "-wal", "-shm", "-journal")
_NO_STATE = (LOCK_FILE, NEWEST_FILE, FINAL_DUE_FILE, RESERVE_FILE, "lost+found")
Files = dict[str, tuple[IO[bytes], int]]
"""By name in the archive: the open file, and its bytes at the instant."""


def files_in(folder: Path, prefix: str) -> dict[str, Path]:
    """Return the files of a folder that are state, by their names below ``prefix``. Links are
    followed. Unlike a glob, it raises ``OSError`` for a folder that cannot be read.
    """
    found: dict[str, Path] = {}
    for path in sorted(folder.iterdir()):
        name = path.name
        if name.endswith(_TRANSIENT) or name in _NO_STATE:
            continue
        if path.is_dir():
            found |= files_in(path, f"{prefix}/{name}")
        elif path.is_file() or not path.exists():  # One that has just moved must fail the attempt.
            found[f"{prefix}/{name}"] = path
    return found


@contextmanager
def pinned[T](
    what: Path, listing: Callable[[], Mapping[str, Path]], begin: Callable[[ExitStack], T]
) -> Iterator[tuple[Files, T]]:
    """Pin the files of ``listing``, and the databases that ``begin`` opens on the stack.

    Raises:
        BackupError: the files did not stand still once within ``PIN_SECONDS``.
        OSError: one cannot be read.
    """
    deadline = time.monotonic() + PIN_SECONDS
    while time.monotonic() < deadline:
        with ExitStack() as stack:
            try:
                files = {n: stack.enter_context(p.open("rb")) for n, p in listing().items()}
                before = {n: _identity(os.fstat(file.fileno())) for n, file in files.items()}
                begun = begin(stack)
                if before != {name: _identity(path.stat()) for name, path in listing().items()}:
                    continue
            except FileNotFoundError as error:
                if Path(error.filename).is_symlink() or not what.exists():
                    raise
                continue
            yield {name: (file, before[name][1]) for name, file in files.items()}, begun
            return
    raise BackupError("busy", f"{what} kept changing for {PIN_SECONDS:g} s: try again")


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_ino, status.st_size


def begin_reading(path: Path, stack: ExitStack) -> sqlite3.Connection:
    """Pin a SQLite database of any schema. Damage is left for ``copy_database`` to report."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    database = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=LOCK_SECONDS)
    stack.callback(database.close)
    with _damage():
        database.execute("BEGIN")
        database.execute("SELECT count(*) FROM sqlite_master").fetchone()
    return database


def copy_database(source: sqlite3.Connection, target: Path) -> bool:
    """Copy a pinned database, and close it so that its log can shrink; False: it is damaged."""
    with _damage(), closing(sqlite3.connect(target)) as copy:
        with closing(source):
            copy.execute("PRAGMA synchronous = OFF")
            source.backup(copy)
        return bool(copy.execute("PRAGMA quick_check(1)").fetchone() == ("ok",))
    return False


@contextmanager
def _damage() -> Iterator[None]:
    """Suppress the errors of a damaged database, and no others."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise
