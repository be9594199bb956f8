"""Converts a job's folder of version 0.1.0, in two steps.

The history needs no task, so the cloud converts it for stopped jobs too. The journal needs the
model's layout, so the job's aggregator converts it: it is repeated, its open version is cut, and
the result becomes the first checkpoint in today's format. Other model files are read as they are.
"""

import json
import sqlite3
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.aggregator.upgrade import old_journal
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_cloud.store.old_models import moved, old_layout
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.database import PAGE_BYTES
from hetertrain_core.storage.upgrade.formats import OLD_INBOX
from hetertrain_core.storage.upgrade.old_stores import (
    CONVERTED,
    OldStore,
    new_store,
    note,
    notes_of,
    retire,
)

_VERSIONS, _METRICS = "versions.jsonl", "metrics.jsonl"
_REFUSALS = ("refusals.older.jsonl", "refusals.jsonl")
_HISTORY = (_METRICS, *_REFUSALS, "outcome.json", _VERSIONS)
_JOURNAL = "SELECT content FROM marks JOIN records USING (id) WHERE marks.mark >= ? ORDER BY id"
Row = dict[str, Any]


def convert_history(directory: Path, ladder: tuple[str, ...]) -> None:
    """Move versions, metrics and refusals into the job's store, whose schemas are ``ladder``."""
    OldStore(directory / OLD_INBOX)  # It refuses the folder of other software versions.
    if not any((directory / name).exists() for name in _HISTORY):
        return
    with new_store(directory, ladder, PAGE_BYTES) as database:
        has_versions = database.execute("SELECT 1 FROM versions").fetchone()
        if has_versions and CONVERTED not in notes_of(database):
            # The job was begun again under version 0.2.0: these numbers mean other models now.
            get_logger().warning("old_state_set_aside", path=str(directory))
        else:
            _copy_history(directory, database)
    retire(directory, _HISTORY, keeps=True)


def _copy_history(directory: Path, database: sqlite3.Connection) -> None:
    note(database, CONVERTED, "")
    for row in _rows(directory / _VERSIONS, "version", "lineage", "digest", "contributions"):
        _add_version(database, row | {"run_id": row["lineage"]})
    for row in _rows(directory / _METRICS, "version", "metrics", "uplink_bytes"):
        _add(database, "metrics", row | {"traffic": {"uplink_bytes": row["uplink_bytes"]}})
    for name in _REFUSALS:
        for row in _rows(directory / name, "number", "reason"):
            reason = "run_id" if row["reason"] == "lineage" else row["reason"]
            _add(database, "refusals", row | {"reason": reason})


def repeat_journal(
    directory: Path,
    ladder: tuple[str, ...],
    layout: ParameterLayout,
    checkpoint: Checkpoint,
    snapshot: Mapping[str, Any],
) -> tuple[Checkpoint, Row, bool]:
    """Repeat the journal from an old checkpoint, and add to the history what that lacks.

    Return the newest model, its snapshot, and whether each version came out as the history has it.
    """
    inbox, old = OldStore(directory / OLD_INBOX), old_layout(layout)
    machine = old_journal.restored(moved(checkpoint, layout, old), snapshot)
    with new_store(directory, ladder, PAGE_BYTES) as database:
        note(database, CONVERTED, "")
        query = "SELECT version, digest FROM versions WHERE version > ?"
        digests = dict(database.execute(query, (checkpoint.version,)))
        for row in map(_row_of, _versions(machine, inbox)):
            if row["version"] not in digests:
                _add_version(database, row)
            elif digests[row["version"]] != row["digest"]:
                inbox.report(FrameError("digest", f"version {row['version']} is another model"))
    is_whole = not inbox.is_damaged and machine.checkpoint.version >= max(digests, default=0)
    converted = machine.snapshot()
    del converted["newest_work"]  # The old journal's updates have bypassed it.
    return moved(machine.checkpoint, old, layout), converted, is_whole


def _versions(machine: Aggregator, inbox: OldStore) -> Iterator[NewVersion]:
    for (record,) in inbox.rows(_JOURNAL, machine.checkpoint.version):
        try:
            if made := old_journal.repeat(machine, record):
                yield made
        except (FrameError, ValueError, KeyError) as error:
            inbox.report(error)
    # These updates were acknowledged, and today's gate might refuse them.
    if machine.open.contributions and (made := old_journal.repeat(machine, old_journal.CUT)):
        yield made


def _row_of(made: NewVersion) -> Row:
    return {
        "version": made.model.version,
        "sync": made.model.sync,
        "run_id": made.model.config.run_id,
        "digest": made.model.checkpoint.digest(),
        "contributions": [
            [item.node, item.seq, item.base_version, item.examples, item.steps, round(weight, 3)]
            for item, weight in zip(made.contributions, made.weights, strict=True)
        ],
    }


def _add_version(database: sqlite3.Connection, row: Row) -> None:
    """What a crash left unknown of a version is taken from the one before."""
    query = """SELECT at, elapsed_seconds, traffic, bytes_until FROM versions
    WHERE version < ? ORDER BY version DESC LIMIT 1"""
    before = database.execute(query, (row["version"],)).fetchone()
    at, seconds, traffic, num_bytes = before or (time.time(), 0.0, "{}", 0)
    derived = {
        "at": row.get("at") or at,
        "elapsed_seconds": row.get("elapsed_seconds", seconds),
        "traffic": row.get("traffic") or json.loads(traffic),
        "parameters": {},
        "num_updates": len(row["contributions"]),
        "num_nodes": len({item[0] for item in row["contributions"]}),
        "bytes_until": num_bytes + len(json.dumps(row)),
    }
    _add(database, "versions", row | derived)


def _add(database: sqlite3.Connection, table: str, row: Row) -> None:
    found = (row.get(column[1]) for column in database.execute(f"PRAGMA table_info({table})"))
    values = [json.dumps(each) if isinstance(each, dict | list) else each for each in found]
    marks = ", ".join("?" * len(values))
    database.execute(f"INSERT OR REPLACE INTO {table} VALUES ({marks})", values)  # noqa: S608  # our own names


def _rows(path: Path, *needed: str) -> Iterator[Row]:
    """Read JSON lines; one that a power cut has torn is reported and left out."""
    if not path.exists():
        return
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            try:
                row = json.loads(line)
            except ValueError:
                row = None
            if isinstance(row, dict) and row.keys() >= set(needed):
                yield row
            else:
                get_logger().error("old_state_damaged", path=str(path), line=number)
