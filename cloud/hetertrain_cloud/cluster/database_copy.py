"""Copies the control plane's database of any release into an empty PostgreSQL, and compares it."""

import hashlib
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

from sqlalchemy import Connection, delete, func, insert, inspect, select
from sqlalchemy import Table as Rows
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.backup import postgres
from hetertrain_cloud.backup.places import name_of, sqlite_file
from hetertrain_cloud.cluster.outbox import storable
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditHead, Table
from hetertrain_core.base.errors import BackupError
from hetertrain_core.storage.database import log_of

BATCH_ROWS = 1000


def readable(source: Database, scratch: Path) -> Database:
    """Return a database to read in the source's place: even reading changes SQLite's files, so
    that is a copy, at this release's schema.

    Raises:
        FormatError: its schema is unknown or newer.
    """
    if (file := sqlite_file(source)) is None:
        return source
    copy = scratch / "control.db"
    for path, target in ((file, copy), (log_of(file), log_of(copy))):
        if path.exists():
            shutil.copyfile(path, target)
    database = Database(f"sqlite:///{copy}")
    database.migrate()
    return database


def copy_database(
    source: Database, target: Database, scratch: Path, finish: Callable[[Transaction], None]
) -> None:
    """Copy a ``readable`` database in one transaction, which ``finish`` ends. One from PostgreSQL
    keeps its schema, which may be an earlier release's.

    Raises:
        BackupError: the target is in use, or the copy differs; then nothing is committed.
    """
    in_use = BackupError("not_empty", f"{name_of(target)} is in use: name a new, empty database")
    with target.read() as transaction:
        has_tables = bool(inspect(transaction.connection()).get_table_names())
        # An interrupted copy from SQLite leaves the schema without rows.
        if has_tables and (source.is_shared or _has_rows(transaction.connection())):
            raise in_use
    if not source.is_shared:
        target.migrate()
    with closing(source.engine.connect()) as reading, target.begin() as transaction:
        if source.is_shared:
            _copy_dump(reading, transaction.connection(), scratch)
        else:
            _copy_rows(reading, transaction.connection())
        finish(transaction)


def _has_rows(connection: Connection) -> bool:
    names = set(inspect(connection).get_table_names()) - {"alembic_version"}
    if names != Table.metadata.tables.keys():
        return True
    tables = (Table.metadata.tables[name] for name in names - {AuditHead.__tablename__})
    return any(connection.execute(select(table).limit(1)).first() for table in tables)


def _copy_rows(source: Connection, target: Connection) -> None:
    target.execute(delete(AuditHead))
    for table in Table.metadata.sorted_tables:
        rows = _rows(source, table)
        while batch := list(islice(rows, BATCH_ROWS)):
            target.execute(insert(table), batch)
        if (counted := table.autoincrement_column) is not None:
            sequence = func.pg_get_serial_sequence(table.name, counted.name)
            target.execute(select(func.setval(sequence, func.max(counted))))
        if checksum(_rows(source, table)) != checksum(_rows(target, table)):
            raise _differs(table.name)


def _rows(connection: Connection, table: Rows) -> Iterator[dict[str, Any]]:
    found = connection.execute(select(table).execution_options(yield_per=BATCH_ROWS))
    return (storable(dict(row)) for row in found.mappings())


def _copy_dump(source: Connection, target: Connection, scratch: Path) -> None:
    (before := scratch / "source").mkdir()
    (after := scratch / "target").mkdir()
    reading, writing = postgres.server_of(source), postgres.server_of(target)
    postgres.begin_reading(reading)
    postgres.dump(reading, before)
    postgres.load(writing, before)
    writing.execute("SET LOCAL datestyle = ISO; SET LOCAL extra_float_digits = 3")
    zone = reading.execute("SHOW timezone").fetchone()
    writing.execute("SELECT set_config('timezone', %s, true)", zone)
    postgres.dump(writing, after)
    for path in before.glob("*.rows"):
        with path.open("rb") as original, (after / path.name).open("rb") as copy:
            if checksum(original) != checksum(copy):
                raise _differs(f"number {path.stem}")


def checksum(rows: Iterable[object]) -> int:
    """Return a checksum of rows that does not depend on their order."""
    return sum(int.from_bytes(hashlib.sha256(repr(row).encode()).digest()) for row in rows)


def _differs(table: str) -> BackupError:
    return BackupError("damaged", f"the copy of the table {table} differs from its source")
