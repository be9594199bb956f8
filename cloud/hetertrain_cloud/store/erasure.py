"""Takes a vehicle out of stored records. What counts and weights rest on stays, under a random
alias that is noted nowhere beside the name.
"""

import json
import re
import secrets
import sqlite3
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from hetertrain_cloud.store.history import (
    ALIAS_PREFIX,
    LADDER,
    PROGRESS_NOTE,
    RESTORED_FILE,
)
from hetertrain_cloud.store.supervisor_files import GROUPS_FILE
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE, SUSPECTS_NOTE
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.database import (
    PAGE_BYTES,
    log_of,
    open_database,
    shorten_log,
    store_errors,
)
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.store import FILE, LOG_BYTES

ERASED = "erased"
"""Stands for a text that the vehicle has sent."""
COMPACT_TRIES, COMPACT_PAUSE_SECONDS = 20, 0.1
_NAMING = frozenset({"absent", "contributors", "dominant", "left_out", "nodes", "problems"})
"""The fields of evaluations, rollbacks and releases that have nodes' names as values or keys."""


def new_alias() -> str:
    """Return a name to stand for a forgotten vehicle."""
    return ALIAS_PREFIX + secrets.token_hex(6)


def in_text(text: str, node: str, alias: str) -> str:
    """Return a text for people with an alias wherever it has a node's whole name."""
    return re.sub(rf"(?<![\w.-]){re.escape(node)}(?![\w-]|\.\w)", alias, text)


def in_record(value: Any, node: str, alias: str, field: str = "") -> Any:
    """Return a JSON value with an alias for a node. A metric of the same name keeps it."""
    match value:
        case str() if field in _NAMING:
            return alias if value == node else value
        case str() if field == "doubts":
            return in_text(value, node, alias)
        case list():
            return [in_record(each, node, alias, field) for each in value]
        case dict() if field in _NAMING and node in value:
            kept = ERASED if isinstance(value[node], str) else value[node]
            return dict((alias, kept) if each[0] == node else each for each in value.items())
        case dict():
            return {key: in_record(each, node, alias, key) for key, each in value.items()}
    return value


def erase_history(directory: Path, nodes: Iterable[str], publish: Callable[[], object]) -> None:
    """Take vehicles out of the history of a job whose folder the caller owns; a repeat is harmless.
    The journal and the checkpoints stay as they are: they keep updates from counting twice.

    Args:
        directory: the job's folder.
        nodes: the vehicles' names.
        publish: copies all changes to the shared database, if there is one.

    Raises:
        StoreError: the disk is full or broken, or a reader does not finish.
    """
    with store_errors(f"erase in {directory}"):
        (directory / GROUPS_FILE.name).unlink(missing_ok=True)  # Each start of the job writes it.
    if not (path := directory / FILE).exists():
        return
    with store_errors(f"erase in {path}"):
        database, damage = open_database(path, LADDER, PAGE_BYTES, LOG_BYTES)
        with closing(database):
            if damage:  # The aggregator will not see that any more, and must begin a new run.
                get_logger().error("journal_damaged", job=directory.name, damage=damage)
                (directory / RESTORED_FILE).touch()
            database.execute("PRAGMA synchronous = FULL")
            with database:
                database.execute("BEGIN")
                for node in nodes:
                    _erase_rows(database, node, new_alias())
            publish()
            if database.execute("SELECT 1 FROM sqlite_master WHERE name = 'outbox'").fetchall():
                database.execute("DELETE FROM outbox")  # Names are among its keys.
    compact(path)


def _erase_rows(database: sqlite3.Connection, node: str, alias: str) -> None:
    given = {"node": node, "alias": alias, "quoted": json.dumps(node)}
    database.create_function("in_text", 1, partial(in_text, node=node, alias=alias))
    for statement in (
        "DELETE FROM results WHERE node = :node",
        "DELETE FROM roster WHERE node = :node",
        "UPDATE refusals SET node = :alias, detail = '', measured = NULL WHERE node = :node",
        "UPDATE refusals SET detail = in_text(detail) WHERE instr(detail, :node)",
        """UPDATE versions SET contributions = replace(contributions, :quoted, '"' || :alias || '"')
        WHERE instr(contributions, :quoted)""",
    ):
        database.execute(statement, given)
    naming = "SELECT rowid, record FROM evaluations WHERE instr(record, :quoted)"
    for row, text in database.execute(naming, given).fetchall():
        with suppress(ValueError):  # No reader takes a damaged row.
            record = json.dumps(in_record(json.loads(text), node, alias))
            database.execute("UPDATE evaluations SET record = ? WHERE rowid = ?", (record, row))
    notes = "SELECT name, text FROM notes WHERE name IN (?, ?, ?)"
    names = SUSPECTS_NOTE.name, ROLLBACKS_NOTE.name, PROGRESS_NOTE.name
    for name, sealed in database.execute(notes, names).fetchall():
        if text := unseal(sealed):
            noted = json.loads(text)
            if name == SUSPECTS_NOTE.name:
                noted.pop(node, None)
            elif name == PROGRESS_NOTE.name:
                noted["known"].pop(node, None)
                noted["sums"].pop(node, None)
            text = seal(json.dumps(in_record(noted, node, alias)))
            database.execute("UPDATE notes SET text = ? WHERE name = ?", (text, name))


def compact(path: Path) -> None:
    """Rewrite a SQLite database, so that neither its free pages nor its write-ahead log have what
    was deleted. Other writers wait meanwhile.

    Raises:
        StoreError: the disk is full or broken, or a reader does not finish.
    """
    with (
        store_errors(f"compact {path}"),
        closing(sqlite3.connect(path, isolation_level=None, timeout=10.0)) as database,
    ):
        for pragma in ("wal_autocheckpoint = 0", "journal_size_limit = 0", "synchronous = FULL"):
            database.execute(f"PRAGMA {pragma}")
        database.execute("VACUUM")
        (schema,) = database.execute("PRAGMA user_version").fetchone()
        (page_bytes,) = database.execute("PRAGMA page_size").fetchone()
        for _ in range(COMPACT_TRIES):
            # Only this checkpoint is safe beside writers. The next write then truncates the log.
            shorten_log(path)
            database.execute(f"PRAGMA user_version = {schema:d}")
            if log_of(path).stat().st_size < 2 * page_bytes:
                return
            time.sleep(COMPACT_PAUSE_SECONDS)
    raise StoreError(f"cannot empty {log_of(path)}: a reader, such as a backup, still uses it")
