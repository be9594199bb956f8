"""A job's history, in tables of its store: which update went into which version, what each version
measured, and what was refused.

A version's row is written in the transaction that makes its cut durable, so history and journal
always agree. The history of versions is bounded: beyond ``VERSIONS_BYTES_MAX`` the oldest go,
unless they are promoted or the job keeps its whole journal. The aggregator alone writes; everybody
else reads through ``JobHistory``.
"""

import json
import os
import sqlite3
from base64 import b64decode, b64encode
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from string import Template
from typing import Any

from pydantic import TypeAdapter

from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord, Source
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE, NotedHeadline
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.evaluation.outliers import Probed
from hetertrain_core.learning.metrics import statistics_of, with_statistics
from hetertrain_core.storage.database import read_database, store_errors
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.storage.store import LADDER as COMMON_LADDER

_EVALUATIONS = """
CREATE TABLE evaluations (version INTEGER, source TEXT, record TEXT, PRIMARY KEY (source, version));
CREATE TABLE results (version INTEGER, node TEXT, result TEXT, PRIMARY KEY (version, node));
CREATE TABLE roster (node TEXT PRIMARY KEY, at REAL);
"""
LADDER = (
    COMMON_LADDER[0],
    """
CREATE TABLE versions (
    version INTEGER PRIMARY KEY, at REAL, elapsed_seconds REAL, sync INTEGER, run_id TEXT,
    digest TEXT, rolled_back_to INTEGER, traffic TEXT, num_updates INTEGER, num_nodes INTEGER,
    bytes_until INTEGER, parameters TEXT, package TEXT, contributions TEXT
);
CREATE TABLE metrics (
    version INTEGER PRIMARY KEY, at REAL, elapsed_seconds REAL, traffic TEXT, metrics TEXT
);
CREATE TABLE refusals (
    number INTEGER PRIMARY KEY, at REAL, first_at REAL, count INTEGER, node TEXT, reason TEXT,
    outcome TEXT, seq INTEGER, base_version INTEGER, measured REAL, "limit" REAL, detail TEXT
);
CREATE INDEX refusals_by_node ON refusals (node, reason, count);
""",
    _EVALUATIONS,
)
"""The schemas of a job's store: that of every part, and then its own tables."""
VERSIONS_BYTES_MAX = 256 << 20
"""With an update a second, 500 nodes write as much in three hours, a dozen in four days."""
NEWEST_FILE = "newest"
"""Run and number of the newest version. A write-ahead log that lost its end looks whole, and a lost
database says nothing: this file tells that there was more."""
PROGRESS_NOTE = Note[dict[str, Any]]("progress", {})
"""It identifies vehicles, so ``erasure`` covers it."""
DISCARDED_NOTE = Note[int]("discarded", 0)
"""How many updates of gateways' backlogs were discarded, or counted for almost nothing."""
LOSS_KEY = "relative_loss"
"""The fleet's training loss in the column ``traffic``, which says how far the job had come."""
RESTORED_FILE = "restored"
"""Marks a folder that comes from a backup, until its owner has started."""
ALIAS_PREFIX = "forgotten-"
"""Begins what stands for the name of a vehicle that was erased."""
ALL = (1 << 63) - 1
"""No limit."""
_JSON = ("contributions", "metrics", "parameters", "record", "result", "traffic")
"""Columns that SQLite has no type for."""
_SOURCES = {
    name: name
    for name in ("evaluations", "metrics", "notes", "refusals", "results", "roster", "versions")
}
"""What ``$table`` stands for in a query: a job's own store has no rows of other jobs."""
_LATEST = ALL
JUDGED_NOTE = Note[int]("judged from", 0)
_RECORD = TypeAdapter(EvaluationRecord)
_RESULT: TypeAdapter[Result] = TypeAdapter(Probed | Result)
_STATISTICS = TypeAdapter(dict[str, str])


def open_store(directory: Path) -> Store:
    """Open the store of the job whose folder this is, as its one writer.

    Raises:
        StoreError: it cannot be opened.
    """
    return Store(directory / FILE, ladder=LADDER)


def add_row(database: sqlite3.Connection, table: str, row: Mapping[str, Any]) -> None:
    """Add a row to a table, in place of an earlier one of its number."""
    values = [json.dumps(value) if name in _JSON else value for name, value in row.items()]
    names, marks = ", ".join(f'"{name}"' for name in row), ", ".join("?" * len(row))
    database.execute(f"INSERT OR REPLACE INTO {table} ({names}) VALUES ({marks})", values)  # noqa: S608  # our own names


def select(database: sqlite3.Connection, query: str, **values: object) -> Iterator[dict[str, Any]]:
    """Read rows of these tables; one that the disk has damaged is left out."""
    cursor = database.cursor()
    cursor.row_factory = sqlite3.Row
    yield from decoded(map(dict, cursor.execute(query, values)))


def decoded(rows: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Parse the JSON in rows of these tables; a damaged one is left out."""
    for row in rows:
        with suppress(ValueError):
            yield row | {name: json.loads(row[name] or "null") for name in _JSON if name in row}


def add_version(
    database: sqlite3.Connection, new_version: NewVersion, known: Mapping[str, Any]
) -> None:
    """Add a version with what went into it; ``known``: the other columns."""
    model, items = new_version.model, new_version.contributions
    contributions = [
        [item.node, item.seq, item.base_version, item.examples, item.steps, round(weight, 3)]
        for item, weight in zip(items, new_version.weights, strict=True)
    ]
    row = {
        "version": model.version,
        "sync": model.sync,
        "digest": model.checkpoint.digest(),
        "parameters": json.loads(model.config.policy.parameters),
        "num_updates": len(items),
        "num_nodes": len({item.node for item in items}),
        "contributions": contributions,
        **known,
    }
    before = "SELECT bytes_until FROM versions WHERE version < ? ORDER BY version DESC LIMIT 1"
    (num_bytes,) = database.execute(before, (model.version,)).fetchone() or (0,)
    add_row(database, "versions", row | {"bytes_until": num_bytes + len(json.dumps(row))})


def add_metrics(database: sqlite3.Connection, version: int, metrics: Mapping[str, float]) -> None:
    """Add what a version measured, and how far the job had come by then: that stays longer."""
    copy = "SELECT version, at, elapsed_seconds, traffic, ? FROM versions WHERE version = ?"
    database.execute(f"INSERT OR REPLACE INTO metrics {copy}", (json.dumps(metrics), version))


def add_evaluation(database: sqlite3.Connection, record: EvaluationRecord) -> None:
    """Add what a version's metrics rest on."""
    row = {"version": record.version, "source": record.source, "record": asdict(record)}
    add_row(database, "evaluations", row)


def add_result(
    database: sqlite3.Connection, result: Result, route: str = "", *, is_usual: bool = True
) -> None:
    """Add one node's result, in place of its earlier one for the version.

    A relayed result has a ``route``, and ``is_usual`` tells whether that is the node's usual one.
    """
    plain = asdict(result)
    if route:
        plain["route"] = route, is_usual
    if statistics := statistics_of(result.metrics):
        plain["statistics"] = {name: b64encode(each).decode() for name, each in statistics.items()}
    add_row(database, "results", {"version": result.version, "node": result.node, "result": plain})


def forget_results(database: sqlite3.Connection, kept: Iterable[int], since: float) -> None:
    """Delete the results of all other versions, and roster entries from before ``since``."""
    query = "DELETE FROM results WHERE version NOT IN (SELECT value FROM json_each(?))"
    database.execute(query, (json.dumps(list(kept)),))
    database.execute("DELETE FROM roster WHERE at < ?", (since,))


def forget_outdated(database: sqlite3.Connection, version: int, nodes: Iterable[str]) -> None:
    """Delete these nodes' results for a version."""
    query = "DELETE FROM results WHERE version = ? AND node IN (SELECT value FROM json_each(?))"
    database.execute(query, (version, json.dumps(list(nodes))))


def forget_versions(database: sqlite3.Connection, promoted: Iterable[int]) -> None:
    """Delete the oldest versions, but for the ``promoted`` ones, until the others take no more than
    ``VERSIONS_BYTES_MAX``.
    """

    def bytes_until(version: int) -> int:
        query = "SELECT bytes_until FROM versions WHERE version >= ? ORDER BY version LIMIT 1"
        return int(database.execute(query, (version,)).fetchone()[0])

    (newest,) = database.execute("SELECT max(version) FROM versions").fetchone()
    too_many = bytes_until(newest) - VERSIONS_BYTES_MAX
    first = bisect_right(range(newest), too_many, key=bytes_until)
    if not first:
        return
    kept = "SELECT value FROM json_each(?)"
    database.execute(
        f"DELETE FROM versions WHERE version < ? AND version NOT IN ({kept})",  # noqa: S608
        (first, json.dumps(list(promoted))),
    )


class HistoryError(StoreError):
    """A job's history cannot be read, so nothing is known of its versions."""


class JobHistory:
    """Reads the history of one job, while its aggregator goes on writing; any thread may use it.

    Every method raises ``HistoryError`` if it cannot be read. Whoever goes through all jobs catches
    that for each, because one job's damaged file must not hide the others.

    ``bucket.history`` runs the same queries on PostgreSQL, so they use only SQL that both
    dialects accept, with ``:name`` for a parameter and ``$table`` for this job's rows of a table.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._failure = ""

    def newest(self) -> int | None:
        """Return the newest version; None: there is none yet."""
        rows = self._read("SELECT max(version) AS version FROM $versions")
        return rows[0]["version"] if rows else None

    def page(self, before: int | None, limit: int) -> list[dict[str, Any]]:
        """Return versions below ``before``, newest first, with their metrics and the seconds since
        the version before; without what went into them.
        """
        columns = (
            "version, at, elapsed_seconds, sync, run_id, digest, parameters, package, "
            "rolled_back_to, traffic"
        )
        return self._versions(f"{columns}, num_updates, num_nodes", before, limit)

    def row(self, version: int) -> dict[str, Any] | None:
        """Return one version with all that is known of it; None: it is not known."""
        found = self._versions("*", version + 1, 1)
        return found[0] if found and found[0]["version"] == version else None

    def _versions(self, columns: str, before: int | None, limit: int) -> list[dict[str, Any]]:
        query = f"""
SELECT {columns}, (SELECT metrics FROM $metrics WHERE version = this.version) AS metrics,
    at - (
        SELECT at FROM $versions WHERE version < this.version ORDER BY version DESC LIMIT 1
    ) AS seconds
FROM (SELECT * FROM $versions) AS this WHERE version < :before ORDER BY version DESC LIMIT :limit
"""  # noqa: S608  # our own names
        found = self._read(query, before=_LATEST if before is None else before, limit=limit)
        for row in found:
            if row["seconds"] is not None and row["seconds"] < 0:
                row["seconds"] = None  # A clock that was put back tells nothing.
        return found

    def after(self, version: int, limit: int = ALL) -> list[dict[str, Any]]:
        """Return the versions that followed one, oldest first, with what went into them."""
        query = "SELECT * FROM $versions WHERE version > :version ORDER BY version LIMIT :limit"
        return self._read(query, version=version, limit=limit)

    def times(self, limit: int) -> list[float]:
        """Return when the newest versions were made, in seconds since 1970, oldest first."""
        rows = self._read(
            "SELECT at FROM $versions ORDER BY version DESC LIMIT :limit", limit=limit
        )
        return [row["at"] for row in reversed(rows)]

    def metrics(self, limit: int = ALL) -> list[dict[str, Any]]:
        """Return the newest measurements, oldest first."""
        query = "SELECT * FROM $metrics ORDER BY version DESC LIMIT :limit"
        return self._read(query, limit=limit)[::-1]

    def measured(self, version: int) -> dict[str, float]:
        """Return what one version measured; nothing: it was not measured."""
        rows = self._read("SELECT metrics FROM $metrics WHERE version = :version", version=version)
        return rows[0]["metrics"] if rows else {}

    def metrics_after(self, version: int, limit: int) -> list[dict[str, Any]]:
        """Return the measurements that followed a version, oldest first."""
        query = "SELECT * FROM $metrics WHERE version > :version ORDER BY version LIMIT :limit"
        return self._read(query, version=version, limit=limit)

    def contributors(self, num_versions: int) -> dict[str, float]:
        """Return who contributed to the newest versions, and when last, in seconds since 1970."""
        query = "SELECT at, contributions FROM $versions ORDER BY version DESC LIMIT :limit"
        rows = reversed(self._read(query, limit=num_versions))
        found = {item[0]: row["at"] for row in rows for item in row["contributions"] or ()}
        return {node: at for node, at in found.items() if not node.startswith(ALIAS_PREFIX)}

    def first_contribution(self, node: str, since: int = 0) -> int | None:
        """Return the oldest known version from ``since`` on with a node's work; None: none has."""
        query = """
SELECT min(version) AS version FROM $versions
WHERE replace(contributions, :entry, '') <> contributions AND version >= :since
"""
        rows = self._read(query, entry=f"[{json.dumps(node)},", since=since)
        return rows[0]["version"] if rows else None

    def parameters(self, version: int) -> str | None:
        """Return, as JSON, the parameters that trained a version; None: it is not known."""
        query = "SELECT parameters FROM $versions WHERE version = :version"
        rows = self._read(query, version=version)
        return json.dumps(rows[0]["parameters"] or {}, sort_keys=True) if rows else None

    def parameter_changes(self, after: int, until: int) -> list[dict[str, Any]]:
        """Return the versions in a range whose parameters differ from the previous version's,
        oldest first. ``earlier`` has those as JSON.
        """
        query = """
SELECT this.version, this.elapsed_seconds, this.traffic, this.parameters,
    other.parameters AS earlier
FROM (SELECT * FROM $versions) AS this
JOIN (SELECT * FROM $versions) AS other ON other.version = this.version - 1
WHERE this.version > :after AND this.version <= :until AND this.parameters <> other.parameters
ORDER BY this.version
"""
        return self._read(query, after=after, until=until)

    def rollbacks(self, after: int, until: int) -> list[dict[str, Any]]:
        """Return the versions in a range that continue from an older one, oldest first."""
        query = """
SELECT version, elapsed_seconds, traffic, rolled_back_to FROM $versions
WHERE version > :after AND version <= :until AND rolled_back_to IS NOT NULL ORDER BY version
"""
        return self._read(query, after=after, until=until)

    def evaluations(
        self, versions: Iterable[int], source: Source | None = None
    ) -> dict[int, EvaluationRecord]:
        """Return the evaluations of versions; of two, the cloud's, unless a ``source`` is given."""
        wanted = ", ".join(f"{version:d}" for version in versions) or "NULL"
        query = f"""
SELECT record FROM $evaluations
WHERE source IN (:one, :other) AND version IN ({wanted}) ORDER BY source DESC
"""  # noqa: S608  # integers
        rows = self._read(query, one=source or "nodes", other=source or "cloud")
        return {each.version: each for each in _parsed(_RECORD, rows)}

    def newest_evaluations(self, source: Source, limit: int) -> list[EvaluationRecord]:
        """Return the newest evaluations, complete or not, newest first."""
        query = """
SELECT record FROM $evaluations WHERE source = :source ORDER BY version DESC LIMIT :limit
"""
        return list(_parsed(_RECORD, self._read(query, source=source, limit=limit)))

    def evaluations_at(self, source: Source, places: Iterable[int]) -> list[EvaluationRecord]:
        """Return the first evaluation at or after each of some versions, oldest first."""
        first = "(SELECT min(version) FROM $evaluations WHERE source = :source AND version >= {:d})"
        wanted = ", ".join(map(first.format, places)) or "NULL"
        query = f"""
SELECT record FROM $evaluations WHERE source = :source AND version IN ({wanted}) ORDER BY version
"""  # noqa: S608  # integers
        return list(_parsed(_RECORD, self._read(query, source=source)))

    def judged_from(self) -> int:
        """Return the first version since the last rollback or change of headline; 0: none was."""
        return JUDGED_NOTE.read(self)

    def results(self, version: int, after: str = "", limit: int = ALL) -> list[Result]:
        """Return the nodes' results for a version whose model is kept, by name."""
        query = """
SELECT result FROM $results WHERE version = :version AND node > :after ORDER BY node LIMIT :limit
"""
        return list(_results(self._read(query, version=version, after=after, limit=limit)))

    def routes(self, version: int) -> dict[str, tuple[str, bool]]:
        """Return the routes of a version's relayed results by node, as ``add_result`` got them."""
        query, found = "SELECT node, result FROM $results WHERE version = :version", {}
        for row in self._read(query, version=version):
            match row["result"]:
                case {"route": [str(route), bool(is_usual)]}:
                    found[row["node"]] = route, is_usual
        return found

    def roster(self) -> dict[str, float]:
        """Return when each node last took part, in the job's elapsed seconds."""
        return {row["node"]: row["at"] for row in self._read("SELECT * FROM $roster")}

    def notes(self, names: Collection[str]) -> dict[str, str]:
        """Return those of these notes that there are, and that are whole."""
        values = {f"name{place}": name for place, name in enumerate(names)}
        marks = ", ".join(f":{each}" for each in values) or "NULL"
        rows = self._read(f"SELECT name, text FROM $notes WHERE name IN ({marks})", **values)  # noqa: S608  # only marks
        return {row["name"]: text for row in rows if (text := unseal(row["text"])) is not None}

    def noted(self, name: str) -> str | None:
        """Return the text of one note, or None if it is missing or damaged."""
        return self.notes([name]).get(name)

    def headline(self) -> Headline | None:
        """Return the metric that picked the best version; None: it or its direction is unknown."""
        return noted.headline if (noted := self.noted_headline()) else None

    def noted_headline(self) -> NotedHeadline | None:
        """Return what the aggregator has stored of its headline; None: no metric is fixed yet."""
        if noted := HEADLINE_NOTE.read(self):
            return noted
        for row in self.metrics(1):
            if row["metrics"] and not self.evaluations([row["version"]]):
                name = next(iter(row["metrics"]))  # Before there were notes, it was maximised.
                return NotedHeadline(name, "max", may_be_guessed=direction_of(name) != "max")
        return None

    def thinned_metrics(self, points: int) -> list[dict[str, Any]]:
        """Return at most this many (two or more) measurements out of all, spread evenly over the
        versions, with the first and the last.
        """
        query = """
WITH RECURSIVE
    ends (first, last) AS (
        SELECT (SELECT min(version) FROM $metrics), (SELECT max(version) FROM $metrics)
    ),
    places (place) AS (SELECT 0 UNION ALL SELECT place + 1 FROM places WHERE place < :points - 1)
SELECT * FROM $metrics WHERE version IN (
    SELECT (
        SELECT min(version) FROM $metrics
        WHERE version >= first + place * (last - first) / (:points - 1)
    ) FROM places, ends
) ORDER BY version
"""
        few = self.metrics(points + 1)
        return few if len(few) <= points else self._read(query, points=points)

    def refusals(
        self,
        limit: int,
        *,
        after: int = 0,
        before: int | None = None,
        node: str | None = None,
        reason: str | None = None,
    ) -> list[dict[str, Any]]:
        """Return what was refused, newest first: with numbers above ``after`` and below ``before``,
        of one ``node`` and for one ``reason``, where these are given.
        """
        where, values = _where(node, reason)
        query = f"""
SELECT * FROM $refusals WHERE {where} AND number > :after AND number < :before
ORDER BY number DESC LIMIT :limit
"""  # noqa: S608  # our own names
        before = _LATEST if before is None else before
        return self._read(query, **values, after=after, before=before, limit=limit)

    def refused_by_reason(self, node: str | None, reason: str | None) -> dict[str, int]:
        """Count what was refused, as ``refusals`` does; the most frequent reason first."""
        where, values = _where(node, reason)
        query = f"""
SELECT reason, sum(count) AS count FROM $refusals WHERE {where} GROUP BY reason ORDER BY 2 DESC
"""  # noqa: S608  # our own names
        return {row["reason"]: int(row["count"]) for row in self._read(query, **values)}

    def refusals_since(self) -> float | None:
        """Return the time of the oldest refusal that is kept, in seconds since 1970."""
        rows = self._read("SELECT first_at FROM $refusals ORDER BY number LIMIT 1")
        return rows[0]["first_at"] if rows else None

    def _read(self, query: str, **values: object) -> list[dict[str, Any]]:
        try:
            with store_errors(f"read {self._path}"):
                if not self._exists():
                    return []
            with (
                closing(read_database(self._path, LADDER)) as database,
                store_errors(f"read {self._path}"),
            ):
                (schema,) = database.execute("PRAGMA user_version").fetchone()
                if 0 < schema < len(LADDER):
                    # Only its aggregator migrates a job's store, and the job may be stopped.
                    database.executescript("".join(LADDER[schema:]).replace("TABLE", "TEMP TABLE"))
                rows = list(select(database, Template(query).substitute(_SOURCES), **values))
        except StoreError as error:
            if str(error) != self._failure:
                get_logger().error("history_unreadable", error=str(error))
            self._failure = str(error)
            raise HistoryError(str(error)) from error
        self._failure = ""
        return rows

    def _exists(self) -> bool:
        """Tell whether the job has a store; raise ``OSError`` if it has lost one."""
        try:
            self._path.stat()
        except FileNotFoundError:
            if noted_newest(self._path.parent)[1]:
                raise
            return False
        return True


def _parsed[T](adapter: TypeAdapter[T], rows: Iterable[dict[str, Any]]) -> Iterator[T]:
    """Read rows of one column; one that the disk has damaged is left out."""
    for row in rows:
        with suppress(ValueError):
            yield adapter.validate_python(*row.values())


def _results(rows: Iterable[dict[str, Any]]) -> Iterator[Result]:
    """Read results with their statistics; one that the disk has damaged is left out."""
    for row in rows:
        with suppress(ValueError):
            result = _RESULT.validate_python(row["result"])
            encoded = _STATISTICS.validate_python(row["result"].get("statistics", {}))
            statistics = {name: b64decode(each) for name, each in encoded.items()}
            yield replace(result, metrics=with_statistics(result.metrics, statistics))


def _where(node: str | None, reason: str | None) -> tuple[str, dict[str, str]]:
    """Return the condition for what is asked for, and its values."""
    asked = {name: value for name, value in (("node", node), ("reason", reason)) if value}
    return " AND ".join(["TRUE", *(f"{name} = :{name}" for name in asked)]), asked


def note_newest(directory: Path, run_id: str, version: int) -> None:
    """Note the newest version beside the database, once it is durable there. It is not synced: what
    a power cut leaves of it is right or nothing.
    """
    # Opening it with "w" would empty it first, and a kill at that moment would lose the last note.
    with os.fdopen(os.open(directory / NEWEST_FILE, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.write(seal(f"{run_id} {version}").encode())
        file.truncate()


def noted_newest(directory: Path) -> tuple[str, int]:
    """Return run and number of the newest version that was noted; an empty name and 0: none was."""
    path = directory / NEWEST_FILE
    noted = unseal(path.read_text(encoding="utf-8", errors="replace")) if path.exists() else None
    run_id, _, version = (noted or " 0").partition(" ")
    return run_id, int(version)


def time_of(at: float) -> datetime:
    """Return a time that a history has in seconds since 1970."""
    return datetime.fromtimestamp(at, UTC)
