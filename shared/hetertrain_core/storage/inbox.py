"""What an aggregator has accepted, in the order of arrival: the records of its store.

A record is durable before its sender hears so. After a restart the cloud repeats the records since
its last durable checkpoint; a gateway takes up those that the cloud has not settled.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from hetertrain_core.storage.store import Store

Read = Callable[[str, tuple[object, ...]], Iterable[tuple[Any, ...]]]
"""Asks a database a query with values."""
LARGE_BYTES = 8 << 20
"""From this size on, a record is written straight into its pages."""


class Inbox:
    """The records of one store; the store's owner owns it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        ((newest,),) = store.read("SELECT coalesce(max(id), 0) FROM records")
        self._newest_id = int(newest)
        self.began_empty = not newest

    def append(self, contents: Sequence[bytes | memoryview], version: int = 0) -> range:
        """Add records, which an aggregator accepted into a version; return their ids. They are
        durable when what the store does ``then`` is done. A gateway's ``version`` is the number of
        the record's ``LocalStep``.
        """
        first = self._newest_id + 1
        self._newest_id += len(contents)
        ids = range(first, self._newest_id + 1)
        rows = [(each, version, content) for each, content in zip(ids, contents, strict=True)]
        self._store.write(partial(_insert, rows), num_bytes=sum(map(len, contents)))
        return ids

    def since(self, version: int) -> Iterator[bytes]:
        """Read the records of a version and later ones, oldest first; at a start only."""
        return records_since(self._store.read, version)

    def all(self) -> Iterator[tuple[int, bytes]]:
        """Read all records with their ids, oldest first; at a start only."""
        return self._store.read("SELECT id, content FROM records ORDER BY id")

    def versions(self) -> dict[int, int]:
        """Read what each record was given as its version, by id; at a start only."""
        return dict(self._store.read("SELECT id, version FROM records"))

    def delete(self, ids: Iterable[int]) -> None:
        """Forget some records. After a crash they may be there again."""
        rows = [(each,) for each in ids]
        self._store.write(
            lambda database: database.executemany("DELETE FROM records WHERE id = ?", rows),
            can_wait=True,
        )


def _insert(
    rows: Iterable[tuple[int, int, bytes | memoryview]], database: sqlite3.Connection
) -> None:
    for number, version, content in rows:
        if len(content) < LARGE_BYTES:
            database.execute("INSERT INTO records VALUES (?, ?, ?)", (number, version, content))
            continue
        # SQLite copies a bound value twice before it fills the pages, each time into fresh memory.
        # The empty pages must stay in its cache meanwhile, or the log is written twice.
        database.execute(f"PRAGMA cache_spill = -{(len(content) + LARGE_BYTES) >> 10}")  # KiB
        try:
            row = number, version, len(content)
            database.execute("INSERT INTO records VALUES (?, ?, zeroblob(?))", row)
            with database.blobopen("records", "content", number) as blob:
                blob.write(content)
        finally:
            database.execute("PRAGMA cache_spill = 1")


def read_records(database: sqlite3.Connection, ids: Iterable[int]) -> list[bytes]:
    """Read some records, as part of a batch; one that is missing is left out."""
    query = "SELECT content FROM records WHERE id = ?"
    found = (database.execute(query, (each,)).fetchone() for each in ids)
    return [row[0] for row in found if row is not None]


def forget_before(database: sqlite3.Connection, version: int) -> None:
    """Delete the records that were accepted into versions before this one."""
    # Versions rise with ids: so only what goes is looked at, and one row more.
    query = "SELECT id FROM records WHERE version >= ? ORDER BY id LIMIT 1"
    row = database.execute(query, (version,)).fetchone()
    first = "SELECT coalesce(max(id), 0) + 1 FROM records"
    (end,) = row or database.execute(first).fetchone()
    database.execute("DELETE FROM records WHERE id < ?", (end,))


def records_since(read: Read, version: int, end: int | None = None) -> Iterator[bytes]:
    """Read the records that were accepted into ``version`` to before ``end``, oldest first."""
    # From the end: the journal of a whole job may be long.
    before = "SELECT id FROM records WHERE version < ? ORDER BY id DESC LIMIT 1"
    last = next((each for (each,) in read(before, (version,))), 0)
    query = "SELECT version, content FROM records WHERE id > ? ORDER BY id"
    for accepted_into, content in read(query, (last,)):
        if end is None or accepted_into < end:
            yield content
