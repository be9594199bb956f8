"""Bounds a job's metrics and evaluations: the newest stay whole, and the older ones are thinned
evenly, so that a chart still spans the job's life. What a job had before it first ran with this
bound is exempt: an upgrade discards nothing.
"""

import json
import sqlite3
from collections.abc import Collection

from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

ROWS_MAX = 200_000
"""Of metrics, and of each source's evaluations. Half of it is never thinned."""
LOOK_VERSIONS = 1000
"""Counting reads all rows, so it is done once in this many versions."""
_NOTE = Note[int | None]("thinned after", None)


class Thinning:
    """Of one job's store."""

    def __init__(self, store: Store) -> None:
        """Fix what is exempt, at the job's start."""
        if (exempt := _NOTE.read(store)) is None:
            ((exempt,),) = store.read("SELECT coalesce(max(version), 0) FROM versions")
            _NOTE.write(store, exempt)
        self._exempt, self._due = exempt, 0

    def thin(self, database: sqlite3.Connection, version: int, kept: Collection[int]) -> None:
        """Thin what is over the bound, but for the ``kept`` versions; part of a store's batch."""
        if version < self._due:
            return
        self._due = version + LOOK_VERSIONS
        rows = f"WHERE version > {self._exempt}"
        _thin(database, f"metrics {rows}", "TRUE", kept)
        for source in ("cloud", "nodes"):
            # A metric that stays keeps the record of what it rests on.
            unused = "version NOT IN (SELECT version FROM metrics)"
            _thin(database, f"evaluations {rows} AND source = '{source}'", unused, kept)


def _thin(database: sqlite3.Connection, rows: str, may_go: str, kept: Collection[int]) -> None:
    count, first = database.execute(f"SELECT count(*), min(version) FROM {rows}").fetchone()  # noqa: S608  # our own names
    if count <= ROWS_MAX:
        return
    newest = f"SELECT version FROM {rows} ORDER BY version DESC LIMIT 1 OFFSET ?"  # noqa: S608
    (last,) = database.execute(newest, (ROWS_MAX // 2,)).fetchone()
    # A power of two, so that the next thinning keeps a subset of what this one keeps.
    stride = 1 << ((last - first) // (ROWS_MAX // 4)).bit_length()
    query = f"""
DELETE FROM {rows} AND version <= ? AND {may_go}
AND version NOT IN (SELECT min(version) FROM {rows} GROUP BY version / ?)
AND version NOT IN (SELECT value FROM json_each(?))
"""  # noqa: S608
    database.execute(query, (last, stride, json.dumps(list(kept))))
