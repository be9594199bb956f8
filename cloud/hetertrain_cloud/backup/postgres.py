"""Dumps and loads the current schema of a PostgreSQL database, whatever tables it has.

``pg_dump`` must be as new as the server, and the cloud's machine or image may have none. So the
definitions come from the server's catalogue, and the rows by COPY. Owners, grants and views are the
administrator's, and are left out. A test compares a copy with its original by ``pg_dump``.
"""

import json
from pathlib import Path
from typing import Any, cast

import psycopg
from sqlalchemy import Connection

from hetertrain_cloud.backup.archive import BLOCK_BYTES
from hetertrain_cloud.control.db.engines import BULK_SILENCE_SECONDS, limit_silence
from hetertrain_core.base.errors import BackupError

SCHEMA_FILE = "schema.json"
_OURS = """
WITH space AS (SELECT oid FROM pg_namespace WHERE nspname = current_schema()),
ours AS (
    SELECT oid, relkind, quote_ident(relname) AS name FROM pg_class
    WHERE relnamespace IN (TABLE space) AND relkind IN ('r', 'p', 'S')
    AND oid NOT IN (
        SELECT objid FROM pg_depend WHERE deptype = 'e' AND classid = 'pg_class'::regclass
    )
),
tables AS (SELECT * FROM ours WHERE relkind <> 'S'),
columns AS (
    SELECT name, relkind, a.* FROM tables JOIN pg_attribute a ON attrelid = tables.oid
    WHERE attnum > 0 AND NOT attisdropped
),
triggers AS (
    SELECT t.* FROM pg_trigger t JOIN tables ON tgrelid = tables.oid WHERE NOT tgisinternal
)
"""
_UNSUPPORTED = """
SELECT name || '.' || attname FROM columns JOIN pg_type t ON t.oid = atttypid
WHERE relkind = 'p' OR attidentity <> '' OR attgenerated <> ''
    OR typnamespace <> 'pg_catalog'::regnamespace
"""
_BEFORE_ROWS = (
    """SELECT format(
        'CREATE SEQUENCE %s AS %s INCREMENT %s MINVALUE %s MAXVALUE %s START %s',
        name, seqtypid::regtype, seqincrement, seqmin, seqmax, seqstart
    ) FROM ours JOIN pg_sequence ON seqrelid = ours.oid""",
    """SELECT format('CREATE TABLE %s (%s)', name, string_agg(concat_ws(' ',
        quote_ident(attname), format_type(atttypid, atttypmod),
        'DEFAULT ' || pg_get_expr(adbin, adrelid), CASE WHEN attnotnull THEN 'NOT NULL' END
    ), ', ' ORDER BY attnum))
    FROM columns LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) GROUP BY name""",
)
_AFTER_ROWS = (
    """SELECT format('SELECT setval(%L, %s)', name, last_value)
    FROM ours JOIN pg_sequences ON quote_ident(sequencename) = name
    WHERE schemaname = current_schema() AND last_value IS NOT NULL""",
    """SELECT format('ALTER SEQUENCE %s OWNED BY %s.%I', ours.name, columns.name, attname)
    FROM ours JOIN pg_depend ON objid = ours.oid AND classid = 'pg_class'::regclass
    JOIN columns ON (attrelid, attnum) = (refobjid, refobjsubid) WHERE ours.relkind = 'S'""",
    """SELECT pg_get_indexdef(indexrelid, 0, true)
    FROM tables JOIN pg_index ON indrelid = tables.oid
    WHERE indexrelid NOT IN (SELECT conindid FROM pg_constraint WHERE contype <> 'f')""",
    """SELECT format(
        'ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(c.oid)
    ) FROM tables JOIN pg_constraint c ON conrelid = tables.oid
    WHERE contype IN ('p', 'u', 'c', 'x', 'f') ORDER BY contype = 'f'""",
    """SELECT replace(
        pg_get_functiondef(oid), format('FUNCTION %I.', current_schema()), 'FUNCTION '
    ) FROM pg_proc WHERE oid IN (SELECT tgfoid FROM triggers) AND pronamespace IN (TABLE space)""",
    "SELECT pg_get_triggerdef(oid, true) FROM triggers",
)
Server = psycopg.Connection[Any]


def server_of(connection: Connection) -> Server:
    """Return the driver's connection, which COPY needs, with time for long statements."""
    limit_silence(connection, BULK_SILENCE_SECONDS)
    return cast(Server, connection.connection.driver_connection)


def begin_reading(server: Server) -> None:
    """Pin the database, in a transaction that has done nothing yet."""
    server.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
    server.execute("SET LOCAL lock_timeout = '60s'")
    # So that a server with other settings reads the same values.
    server.execute("SET LOCAL datestyle = ISO; SET LOCAL extra_float_digits = 3")
    if tables := _ask(server, "SELECT name FROM tables"):  # Only a migration waits for this lock.
        server.execute(f"LOCK TABLE {', '.join(tables)} IN ACCESS SHARE MODE")


def dump(server: Server, folder: Path) -> None:
    """Write a pinned database into a folder.

    Raises:
        BackupError: a column would not come back as it is.
    """
    if columns := _ask(server, _UNSUPPORTED):
        raise BackupError(
            "unsupported",
            f"the column {columns[0]} is generated, partitioned or of a custom type: move tables "
            "that are not Heter-Train's to another schema",
        )
    schema = {
        "before": _ask(server, *_BEFORE_ROWS),
        "tables": _ask(server, "SELECT name FROM tables ORDER BY name"),
        "after": _ask(server, *_AFTER_ROWS),
    }
    (folder / SCHEMA_FILE).write_text(json.dumps(schema, indent=2), encoding="utf-8")
    for index, table in enumerate(schema["tables"]):
        with (
            (folder / f"{index}.rows").open("wb") as file,
            server.cursor().copy(f"COPY {table} TO STDOUT") as rows,
        ):
            file.writelines(rows)


def load(server: Server, folder: Path) -> None:
    """Create what ``dump`` wrote, within the caller's transaction."""
    schema = json.loads((folder / SCHEMA_FILE).read_bytes())
    server.execute("SET LOCAL lock_timeout = '60s'")
    for statement in schema["before"]:
        server.execute(statement)
    for index, table in enumerate(schema["tables"]):
        with (
            (folder / f"{index}.rows").open("rb") as file,
            server.cursor().copy(f"COPY {table} FROM STDIN") as rows,
        ):
            while block := file.read(BLOCK_BYTES):
                rows.write(block)
    for statement in schema["after"]:
        server.execute(statement)


def _ask(server: Server, *queries: str) -> list[str]:
    return [text for query in queries for (text,) in server.execute(_OURS + query)]
