"""Copies a job's history from its own store to the shared database: a transactional outbox.

Triggers note the key of each row that is written or deleted, in the transaction that does it. The
publisher copies those rows as they are by then, so a repetition does no harm, and the shared tables
inherit every bound of the job's own. A store on one machine has neither triggers nor outbox.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sqlalchemy import Table, bindparam, delete, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.shared_tables import HISTORY, columns_of, upsert
from hetertrain_cloud.store.history import LADDER
from hetertrain_core.storage.database import read_database, store_errors
from hetertrain_core.storage.store import FILE

BATCH_ROWS_MAX = 1000
BATCH_BYTES_MAX = 8 << 20
_HAS_OUTBOX = "SELECT count(*) FROM sqlite_master WHERE name = 'outbox'"
_KEYS = {
    name: [column.name for column in table.primary_key if column.name != "job"]
    for name, table in HISTORY.items()
}
Row = dict[str, Any]


def install(database: sqlite3.Connection, *, is_published: bool = False) -> None:
    """Give a job's store an outbox, unless it has one, within the caller's transaction.
    ``is_published``: the rows that it has need not be copied.
    """
    if database.execute(_HAS_OUTBOX).fetchone()[0]:
        return
    database.execute("CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, name, one, two)")
    for name, keys in _KEYS.items():
        add = f"INSERT INTO outbox (name, {', '.join(('one', 'two')[: len(keys)])}) SELECT '{name}'"
        for event, row in (("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD")):
            values = ", ".join(f"{row}.{key}" for key in keys)
            trigger = f"CREATE TRIGGER {name}_{event} AFTER {event} ON {name}"
            database.execute(f"{trigger} BEGIN {add}, {values}; END")
        if not is_published:
            database.execute(f"{add}, {', '.join(keys)} FROM {name}")


def trim(database: sqlite3.Connection, last: int) -> None:
    """Delete the entries that are published, up to the id ``last``."""
    database.execute("DELETE FROM outbox WHERE id <= ?", (last,))


@dataclass(slots=True)
class ChangedRows:
    """Changed rows, by table."""

    last: int
    """The id of the last entry that it covers."""
    written: defaultdict[str, list[Row]] = field(default_factory=lambda: defaultdict(list))
    deleted: defaultdict[str, list[Row]] = field(default_factory=lambda: defaultdict(list))

    def write(self, transaction: Transaction, job: str) -> None:
        """Apply it to the shared tables."""
        for name, rows in self.written.items():
            upsert(transaction, HISTORY[name], [row | {"job": job} for row in rows])
        for name, keys in self.deleted.items():
            table = HISTORY[name]
            same = (table.c[key] == bindparam(key) for key in _KEYS[name])
            transaction.connection().execute(delete(table).where(table.c.job == job, *same), keys)


def read_batch(directory: Path, after: int) -> ChangedRows | None:
    """Return the next changes after an id; None: there are none.

    Raises:
        StoreError: the job's store cannot be read.
    """
    path = directory / FILE
    with closing(read_database(path, LADDER)) as database, store_errors(f"read {path}"):
        if not database.execute(_HAS_OUTBOX).fetchone()[0]:
            return None
        query = "SELECT id, name, one, two FROM outbox WHERE id > ? ORDER BY id LIMIT ?"
        entries = database.execute(query, (after, BATCH_ROWS_MAX)).fetchall()
        batch, seen, num_bytes = ChangedRows(after), set[tuple[object, ...]](), 0
        for batch.last, name, *values in entries:
            if name in HISTORY and (name, *values) not in seen:
                seen.add((name, *values))
                num_bytes += _add(batch, database, name, dict(zip(_KEYS[name], values)))  # noqa: B905  # a key has one or two parts
            if num_bytes > BATCH_BYTES_MAX:
                break
    return batch if entries else None


def _add(batch: ChangedRows, database: sqlite3.Connection, name: str, key: Row) -> int:
    """Add a row as it is now; return about how many bytes it has."""
    table, where = HISTORY[name], " AND ".join(f"{column} = :{column}" for column in key)
    if not _is_sound(table, key):
        return 0
    found = next(_rows(database, name, where, key), None)
    if found is None:
        batch.deleted[name].append(storable(key))
        return 0
    batch.written[name].append(found)
    return sum(len(value) for value in found.values() if isinstance(value, str))


def _rows(database: sqlite3.Connection, name: str, where: str, values: Row) -> Iterator[Row]:
    """Read rows as the shared database takes them. One that it would refuse, and so block all later
    ones, is damaged, and is left out.
    """
    table = HISTORY[name]
    cursor = database.execute(f"SELECT {columns_of(table)} FROM {name} WHERE {where}", values)  # noqa: S608  # our own names
    cursor.row_factory = sqlite3.Row
    return (storable(row) for row in map(dict, cursor) if _is_sound(table, row))


def _is_sound(table: Table, row: Row) -> bool:
    return all(
        table.c[name].nullable if value is None else type(value) is table.c[name].type.python_type
        for name, value in row.items()
    )


def storable(row: Row) -> Row:
    """Return a row without NUL in its texts: PostgreSQL refuses it, and a node may send it."""
    return {
        name: value.replace("\0", "\N{REPLACEMENT CHARACTER}") if isinstance(value, str) else value
        for name, value in row.items()
    }


def own_rows(database: sqlite3.Connection, name: str) -> Iterator[Row]:
    """Return the rows of a table of history in a job's own store, as they are published."""
    return _rows(database, name, "TRUE", {})


def shared_rows(transaction: Transaction, job: str, name: str) -> Iterator[Row]:
    """Return a job's rows of a shared table of history."""
    table = HISTORY[name]
    query = select(*(column for column in table.c if column.name != "job"))
    query = query.where(table.c.job == job).execution_options(yield_per=100)
    return map(dict, transaction.execute(query).mappings())
