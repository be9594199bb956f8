"""Reads the SQLite files of version 0.1.0, fills today's store, and retires the originals."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import FormatError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.database import open_database
from hetertrain_core.storage.files import sync
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.store import FILE, LOG_BYTES
from hetertrain_core.storage.upgrade.formats import OLD_INBOX, OLD_OUTBOX

ORIGINALS = "before-upgrade"
"""Folder of the originals that are kept after a conversion; nothing reads them."""
CONVERTED = "converted"
"""The note that a conversion writes in its transaction."""
_SCHEMAS = {OLD_INBOX: 2, OLD_OUTBOX: 3}


class OldStore:
    """An inbox or outbox, which is only read. Damage ends a query and not the conversion: a part
    starts without hands, and says what it may have lost.
    """

    def __init__(self, path: Path) -> None:
        """Raises ``FormatError`` if the file has another schema than 0.1.0's."""
        self.path, self.is_damaged = path, False
        for (schema,) in self.rows("PRAGMA user_version"):
            if schema != _SCHEMAS[path.name]:
                raise FormatError.of(path, f"schema {schema}")

    def rows(self, query: str, *values: object) -> Iterator[tuple[Any, ...]]:
        """Yield what can be read; nothing if there is no file."""
        if not self.path.exists():
            return
        try:
            uri = f"{self.path.absolute().as_uri()}?mode=ro"
            with closing(sqlite3.connect(uri, uri=True)) as database:
                database.text_factory = lambda text: text.decode(errors="replace")
                yield from database.execute(query, values)
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise
            self.report(error)

    def report(self, error: Exception) -> None:
        """Note that something of it is lost."""
        self.is_damaged = True
        get_logger().error("old_state_damaged", path=str(self.path), error=str(error))


@contextmanager
def new_store(
    directory: Path, ladder: tuple[str, ...], page_bytes: int
) -> Iterator[sqlite3.Connection]:
    """Write to a folder's store in one transaction, which is durable at the end."""
    database, damage = open_database(directory / FILE, ladder, page_bytes, LOG_BYTES)
    if damage:
        get_logger().error("store_damaged", damage=damage)
    with closing(database), database:
        database.execute("PRAGMA synchronous = FULL")
        database.execute("BEGIN IMMEDIATE")
        yield database


def note(database: sqlite3.Connection, name: str, text: str) -> None:
    """Write a note as a ``Store`` does."""
    database.execute("INSERT OR REPLACE INTO notes VALUES (?, ?)", (name, seal(text)))


def notes_of(database: sqlite3.Connection) -> dict[str, str | None]:
    """Read the notes of a ``Store``; None: damaged."""
    return {name: unseal(text) for name, text in database.execute("SELECT * FROM notes")}


def retire(directory: Path, names: Iterable[str], *, keeps: bool) -> None:
    """Delete originals in this order, or move them to ``ORIGINALS``."""
    for path in filter(Path.exists, (directory / name for name in names)):
        if path.name in _SCHEMAS:
            # This takes the write-ahead log into the file, so that one rename moves all of it.
            with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(path)) as database:
                database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        if keeps:
            (directory / ORIGINALS).mkdir(exist_ok=True)
            path.rename(directory / ORIGINALS / path.name)
        else:
            path.unlink()
        sync(directory)
