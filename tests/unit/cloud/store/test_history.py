"""A job's history: what a version counts, how a long one is read, and what a torn one keeps."""

from __future__ import annotations

import resource
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.store.history import (
    HistoryError,
    JobHistory,
    note_newest,
    noted_newest,
    open_store,
)
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_core.storage.store import FILE
from hetertrain_core.storage.store import LADDER as COMMON_LADDER
from tests.support.builders import make_aggregator, make_update, note_metrics, note_version, seen


def test_what_a_contribution_counts_for_is_what_it_moves_the_model_by() -> None:
    machine = make_aggregator(SYNC_PRESETS["fedavg"], WeightPolicy(server_rate=1.0))
    for node in ("a", "b", "c"):
        machine.handle(seen(node), 0.0)
    moves = {"a": (0.3, 100), "b": (0.1, 300), "c": (-0.2, 50)}
    new_version = None
    for node, (delta, examples) in moves.items():
        update = make_update(node, 0, delta, examples=examples)
        new_version = machine.handle(update, 1.0).new_version
    assert new_version is not None

    total = sum(new_version.weights)
    expected = sum(
        weight / total * moves[item.node][0]
        for item, weight in zip(new_version.contributions, new_version.weights, strict=True)
    )
    assert new_version.model.checkpoint.vector == pytest.approx(np.full(8, expected), abs=1e-6)
    assert new_version.weights == (100.0, 300.0, 50.0)


def test_versions_are_paged_with_metrics_and_the_time_since_the_version_before(
    tmp_path: Path,
) -> None:
    history = JobHistory(tmp_path)
    assert (history.newest(), history.page(None, 10), history.times(10)) == (None, [], [])
    for version, at in ((1, 100.0), (2, 102.5), (5, 90.0), (6, 93.0)):
        note_version(tmp_path, version, ["a", 1, 0, 9, 5, 9.0], at=at)
    note_metrics(tmp_path, 5)

    rows = history.page(None, 3)

    assert [row["version"] for row in rows + history.page(2, 3)] == [6, 5, 2, 1]
    assert [row["seconds"] for row in rows + history.page(2, 3)] == [3.0, None, 2.5, None]
    assert [row["metrics"] for row in rows] == [None, {"r2": 0.5}, None]
    assert "contributions" not in rows[0], "they are long"
    assert (history.newest(), history.times(3)) == (6, [102.5, 90.0, 93.0])
    assert history.row(3) is None
    assert history.row(2) == history.after(1, 1)[0] | {"metrics": None, "seconds": 2.5}


def test_measurements_are_thinned_evenly_with_the_first_and_the_last(tmp_path: Path) -> None:
    for version in range(0, 1001, 10):
        note_metrics(tmp_path, version)
    history = JobHistory(tmp_path)

    assert [row["version"] for row in history.thinned_metrics(5)] == [0, 250, 500, 750, 1000]
    assert [row["version"] for row in history.thinned_metrics(2)] == [0, 1000]
    assert len(history.thinned_metrics(100)) == 100
    assert len(history.thinned_metrics(500)) == 101
    assert [row["version"] for row in history.metrics(2)] == [990, 1000]


def test_a_damaged_row_is_left_out_and_a_damaged_file_is_no_empty_history(tmp_path: Path) -> None:
    for version in range(1, 4):
        note_version(tmp_path, version, ["node", 1, 0, 9, 5, 9.0])
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        broken = "UPDATE versions SET contributions = CAST(x'5b5bff' AS TEXT) WHERE version = 2"
        database.execute(broken)
    history = JobHistory(tmp_path)
    assert [row["version"] for row in history.after(0)] == [1, 3]

    (tmp_path / FILE).write_bytes(b"no database" * 1000)
    with pytest.raises(HistoryError, match="file is not a database"):
        history.newest()


def test_a_partial_counts_as_all_its_updates_and_traffic_goes_on_after_a_restart() -> None:
    traffic = Traffic()
    traffic.came(1000, num_updates=20, num_parameters=500)
    traffic.went(300, content_bytes=600, num_parameters=500)
    again = Traffic()
    again.resume({"uplink_bytes": 1000, "uplink_dense_bytes": 40_000})
    again.came(10, 1, 500)

    assert traffic == Traffic(1000, 40_000, 300, 1000)
    assert again == Traffic(1010, 42_000, 0, 0)


def test_a_job_of_before_there_was_a_history_in_its_store_begins_one(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / FILE)) as database:
        database.executescript(COMMON_LADDER[0] + "PRAGMA user_version = 1")
        database.execute("INSERT INTO records VALUES (1, 0, 'update')")
        database.commit()
    history = JobHistory(tmp_path)
    assert history.newest() is None

    store = open_store(tmp_path)

    assert list(store.read("SELECT content FROM records")) == [("update",)]
    note_version(tmp_path, 1)
    assert history.newest() == 1


def test_an_interrupted_note_of_the_newest_version_leaves_the_last_one(tmp_path):
    note_newest(tmp_path, "a-long-name", 7)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            note_newest(tmp_path, "run", 8)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert noted_newest(tmp_path) == ("a-long-name", 7)

    note_newest(tmp_path, "run", 8)
    assert noted_newest(tmp_path) == ("run", 8)
