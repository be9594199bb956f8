"""Opens the SQLite file of a part's store: write-ahead log, which the store syncs itself,
beside its writes. A directory of state has one owner at a time.

A damaged file is set aside, and what can still be read of it goes into a new one: a part starts
without hands, and says what it may have lost.

A file says which schema it has (SQLite's ``user_version``). A store's *ladder* holds the statements
of each schema after the one before: a new file takes all of them, one of an earlier release those
that it lacks, and a later release's file is refused as it is.
"""

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from io import TextIOWrapper
from pathlib import Path

from hetertrain_core.base.errors import FormatError, StoreError
from hetertrain_core.storage.files import sync
from hetertrain_core.storage.full_disk import is_disk_full
from hetertrain_core.storage.modes import PASSED

LOCK_FILE = "owner.lock"
PAGE_BYTES = 1 << 16
"""The largest there is: contents are long, and with SQLite's own 4 KiB one of a model's size takes
1.7 times as long. Where many are short, a file has smaller ones: each commit writes whole pages."""
DAMAGED_KEPT = 3
"""Damaged files that stay beside a store; a worn disk may make one at every start."""
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_TEXT = partial(str, encoding="utf-8", errors="replace")
"""A damaged text reaches its reader, who notices; else it would end each start."""


@contextmanager
def store_errors(doing: str) -> Iterator[None]:
    """Turn the database's errors into StoreError."""
    try:
        yield
    except (OSError, sqlite3.Error) as error:
        is_vague = isinstance(error, sqlite3.Error) and is_disk_full(error)
        cause = "database or disk is full" if is_vague else error
        raise StoreError(
            f"cannot {doing}: {cause}; check the disk, its free space and permissions"
        ) from error


def open_database(
    path: Path, ladder: tuple[str, ...], page_bytes: int, log_bytes: int
) -> tuple[sqlite3.Connection, str]:
    """Open or create a database that one thread uses at a time, and bring it up to the ladder's
    last schema; say too what was damaged, if anything was. A new file has pages of ``page_bytes``.
    The write-ahead log is emptied by ``shorten_log`` only; what is left of it then takes
    ``log_bytes`` at most.

    Raises:
        StoreError: the file cannot be opened, or is a later release's.
    """
    with store_errors(f"open {path}"):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            if path.exists():
                _snapshot(path, ladder).close()
            return _open(path, ladder, page_bytes, log_bytes), ""
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode & 0xFF not in _DAMAGED:
                raise
            aside = _set_aside(path)
            database = _open(path, ladder, page_bytes, log_bytes)
            num_rows = _copy(aside, database)
            return database, f"{error}: {num_rows} rows were saved from it; it is now {aside}"


def read_database(path: Path, ladder: tuple[str, ...]) -> sqlite3.Connection:
    """Open what is committed in a database at this moment, to read only; its owner writes on.
    It needs no room on the disk.

    Raises:
        StoreError: the file is missing, damaged or not readable, or a later release's.
    """
    with store_errors(f"read {path}"):
        try:
            return _snapshot(path, ladder)
        except sqlite3.Error as error:
            if not is_disk_full(error):
                raise
        # Without an owner, the first reader must write the log's index. This one keeps that in
        # memory, and still takes the locks that an owner who starts meanwhile heeds.
        return _snapshot(path, ladder, "&readonly_shm=1")


def log_of(path: Path) -> Path:
    """Return the write-ahead log of a database."""
    return path.with_name(f"{path.name}-wal")


def shorten_log(path: Path) -> None:
    """Bring what the write-ahead log has into the file, while others write on.

    Every checkpoint beside a writer must come from here. Before SQLite 3.51.3, one that begins on
    a log that is already copied loses later commits, if a writer restarts the log at that moment
    (the WAL-reset bug). An open read excludes this by SQLite's own locks, in any process: on a
    copied log it keeps the checkpoint from copying, and on any other it keeps writers from
    restarting the log. Writers do not wait for it.

    Raises:
        StoreError: the disk is full or broken.
    """
    with (
        store_errors(f"write {path}"),
        closing(sqlite3.connect(path, isolation_level=None, timeout=5.0)) as database,
        closing(sqlite3.connect(path, isolation_level=None, timeout=5.0)) as reader,
    ):
        database.execute("PRAGMA synchronous = NORMAL")
        reader.execute("BEGIN")
        reader.execute("PRAGMA user_version").fetchone()  # It takes the lock.
        database.execute("PRAGMA wal_checkpoint(PASSIVE)")


def used_bytes(path: Path) -> int:
    """Return how much a database holds. Its file does not shrink when something is deleted; what
    comes next goes there.

    Raises:
        StoreError: the file is missing, damaged or not readable.
    """
    uri = f"{path.absolute().as_uri()}?mode=ro"
    with (
        store_errors(f"read {path}"),
        closing(sqlite3.connect(uri, uri=True, timeout=5.0)) as database,
    ):
        pragmas = ("page_count", "freelist_count", "page_size")
        pages, free, size = (database.execute(f"PRAGMA {p}").fetchone()[0] for p in pragmas)
        return int((pages - free) * size)


def _snapshot(path: Path, ladder: tuple[str, ...], options: str = "") -> sqlite3.Connection:
    uri = f"{path.absolute().as_uri()}?mode=ro{options}"
    database = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=5.0)
    database.text_factory = _TEXT
    try:
        database.execute("BEGIN")
        # A transaction begins with what it reads first.
        (schema,) = database.execute("PRAGMA user_version").fetchone()
        if schema > len(ladder):
            raise FormatError.of(path, f"schema {schema}")
        (num_tables,) = database.execute("SELECT count(*) FROM sqlite_master").fetchone()
        if schema < 0 or (num_tables and not schema):
            raise FormatError.of(path, f"schema {schema}")
    except sqlite3.Error, StoreError:
        database.close()
        raise
    return database


def _open(
    path: Path, ladder: tuple[str, ...], page_bytes: int, log_bytes: int
) -> sqlite3.Connection:
    if not path.exists():
        _create(path, ladder, page_bytes)
    database = sqlite3.connect(path, isolation_level=None, timeout=5.0, check_same_thread=False)
    try:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = NORMAL")
        database.execute("PRAGMA wal_autocheckpoint = 0")
        database.execute(f"PRAGMA journal_size_limit = {log_bytes}")
        # Some builds overwrite what is deleted, and so write it all to the log once more.
        database.execute("PRAGMA secure_delete = FAST")
        database.text_factory = _TEXT
        _climb(database, ladder)
        (verdict,) = database.execute("PRAGMA quick_check(1)").fetchone()
        if verdict != "ok":
            damaged = sqlite3.DatabaseError(verdict)
            damaged.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
            raise damaged
    except sqlite3.Error:
        database.close()
        raise
    return database


def _create(path: Path, ladder: tuple[str, ...], page_bytes: int) -> None:
    """Write an empty database, which is there as a whole or not at all. It is synced once, at its
    end: SQLite's own way takes eight syncs, and on a worn disk a part would be long in starting.
    """
    temporary = path.with_name(f"{path.name}.tmp")
    temporary.unlink(missing_ok=True)  # A kill may have left it.
    with closing(sqlite3.connect(temporary, isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = OFF")
        database.execute(f"PRAGMA page_size = {page_bytes}")
        database.execute("PRAGMA journal_mode = WAL")
        _climb(database, ladder)
    sync(temporary)
    temporary.rename(path)
    sync(path.parent)


def _climb(database: sqlite3.Connection, ladder: tuple[str, ...]) -> None:
    (schema,) = database.execute("PRAGMA user_version").fetchone()
    for number, statements in enumerate(ladder[schema:], schema + 1):
        # All of a step or nothing, whenever the power goes.
        step = f"BEGIN; {statements} PRAGMA user_version = {number}; COMMIT"
        database.executescript(step)


def _set_aside(path: Path) -> Path:
    aside = path.with_name(f"{path.name}.damaged-{time.time_ns()}")
    for end in ("", "-wal", "-shm"):
        with suppress(FileNotFoundError):
            path.with_name(path.name + end).rename(aside.with_name(aside.name + end))
    # The first has the most history, and the clock may have gone back since any of them.
    ours = path.parent.glob(f"{path.name}.damaged-*")
    earlier = sorted(p for p in ours if p != aside and p.name.rpartition("damaged-")[2].isdigit())
    for old in earlier[1:][::-1][DAMAGED_KEPT - 2 :]:
        for end in ("-wal", "-shm", ""):
            old.with_name(old.name + end).unlink(missing_ok=True)
    return aside


def _copy(aside: Path, database: sqlite3.Connection) -> int:
    """Copy all rows that can be read; return how many."""
    num_rows = 0
    tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    with closing(sqlite3.connect(aside)) as damaged, database:
        database.execute("BEGIN")
        for (table,) in tables:
            with suppress(sqlite3.DatabaseError):
                for row in damaged.execute(f"SELECT * FROM {table}"):  # noqa: S608  # our own names
                    marks = ", ".join("?" * len(row))
                    database.execute(f"INSERT OR IGNORE INTO {table} VALUES ({marks})", row)  # noqa: S608
                    num_rows += 1
    return num_rows


def owner_of(directory: Path) -> int | None:
    """Return the process that owns a directory of state; None: none, or it cannot be known.

    It only reads what the system says of its locks: to try the lock would disturb one that starts.
    """
    try:
        file = directory / LOCK_FILE
        inode, owner = file.stat().st_ino, int(file.read_text(encoding="utf-8"))
        locks = Path("/proc/locks").read_text(encoding="utf-8")
    except OSError, ValueError:
        return None
    for lock in locks.splitlines():
        words = lock.split()
        if words[1] == "FLOCK" and words[4] == str(owner) and words[5].endswith(f":{inode}"):
            return owner
    return None


def own_directory(directory: Path) -> TextIOWrapper:
    """Make this process the owner of a directory of state, for as long as it keeps the result.

    The lock is the system's (flock): it ends with its process, however that ends, and one that is
    only paused keeps it. So of two that are started for one job the second is refused, and none can
    write behind the other's back.

    Raises:
        StoreError: another process owns the directory, or it cannot be written.
    """
    import fcntl  # Windows lacks it, and must be able to import this module.

    try:
        directory.parent.mkdir(PASSED, parents=True, exist_ok=True)
        directory.mkdir(PASSED, exist_ok=True)
        file = (directory / LOCK_FILE).open("a+", encoding="utf-8")
    except OSError as error:
        raise StoreError(
            f"cannot use {directory}: {error}; check the disk and its permissions"
        ) from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.seek(0)
        owner = file.read().strip() or "unknown"
        file.close()
        raise StoreError(
            f"{directory} belongs to the running process {owner}: stop that process first. Two "
            "processes cannot share a state directory"
        ) from error
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file
