"""A table's arrays, and the memory of files that were read."""

import os
import uuid

import pyarrow as pa
import pytest
from pyarrow import parquet

from hetertrain import is_held_out, read_columns, read_table
from hetertrain._data import recent_files, table_arrays
from hetertrain._data.recent_files import RecentFiles
from hetertrain_core.base.errors import ColumnError, TableError


@pytest.fixture
def path(tmp_path):
    (path := tmp_path / "a.csv").write_text("trip,Speed kmh,x\n007,1.5,\n8,2.5,3e39\n9,3.5,4\n")
    return path


def test_columns_come_as_arrays_that_the_caller_may_change(path):
    table = read_columns(path)
    table.numbers("speed_kmh")[:] = table.is_held_out("trip")[:] = 0
    assert read_columns(path).numbers(["speed_kmh", "trip"])[0].tolist() == [1.5, 7]
    assert table.is_held_out("trip").tolist() == [is_held_out(each) for each in ("007", 8, 9)]
    assert table[1:][[1]].texts("trip").tolist() == ["9"]
    assert table[::2].numbers(["x", "load"], {"x": 0, "load": 5}).tolist() == [[0, 5], [4, 5]]
    assert table[[]].numbers(["x", "trip"]).shape == (0, 2)


@pytest.mark.parametrize(
    ("use", "error", "reason"),
    [
        (lambda t: t.numbers("x"), TableError, "line 2: 'x'"),
        (lambda t: t.has_numbers("sped_kmh"), ColumnError, "'sped_kmh'"),
        (lambda t: t.numbers("speed", 0), TableError, "'Speed kmh'"),
        (lambda t: t.numbers("x", 0, dtype="float32"), TableError, "'x'.*float32"),
        (lambda t: t.numbers("trip", dtype=int), TableError, "dtype"),
        (lambda t: t["trip"], TableError, "table.numbers"),
        (list, TableError, "table.numbers"),
    ],
)
def test_a_wrong_use_names_its_cause(path, use, error, reason):
    with pytest.raises(error, match=reason) as raised:
        use(read_columns(path))
    assert raised.value.code == "table_invalid"


def test_a_parquet_column_that_cannot_be_converted_fails_with_its_cause(tmp_path):
    columns = {
        "x": [1.0],
        "time": pa.array([1], pa.timestamp("ms", "Mars/Olympus")),
        "name": pa.array([b"\xff"]).view(pa.string()),
        "id": pa.array([b"\xff" * 16], pa.uuid()),
    }
    parquet.write_table(pa.table(columns), path := tmp_path / "a.parquet")
    table, (row,) = read_columns(path), read_table(path)
    assert table.numbers("x")[0] == row.number("x") == 1
    assert table.texts("id")[0] == str(row["id"]) == str(uuid.UUID(int=2**128 - 1))
    for use in (table.numbers, table.texts, table.is_held_out, row.number, row.get):
        with pytest.raises(TableError, match=r"column 'time'.*Mars/Olympus"):
            use("time")
        with pytest.raises(TableError, match=r"column 'name'.*not UTF-8"):
            use("name")


def test_a_kept_table_reports_its_skipped_rows_again_and_goes_with_its_file(path):
    path.write_text("a,b\n1,2\n3")
    for _ in range(2):
        with pytest.warns(UserWarning, match="skipped 1 row"):
            read_columns(path)
    path.unlink()
    with pytest.raises(TableError, match="cannot read"):
        read_columns(path)


@pytest.mark.parametrize("tick_seconds", [0, 1e9])
def test_an_unchanged_file_is_read_once_for_each_set_of_options(path, monkeypatch, tick_seconds):
    monkeypatch.setattr(recent_files, "TICK_SECONDS", tick_seconds)
    recent = RecentFiles(1 << 20, lambda _: 0)
    first = recent.get(path, "a", object)
    assert recent.get(path, "b", object) is not first is recent.get(path, "a", object)
    path.write_text("longer\n" * 20)
    assert recent.get(path, "a", object) is not first


def test_a_change_within_one_tick_of_the_clock_is_noticed(path, monkeypatch):
    monkeypatch.setattr(recent_files, "TICK_SECONDS", 1e9)
    recent, found = RecentFiles(1 << 20, len), path.stat()
    monkeypatch.setattr(os, "fstat", lambda _: found)
    recent.get(path, (), path.read_text)
    path.write_text(changed := path.read_text().replace("1.5", "9.5"))
    monkeypatch.setattr(recent_files, "TICK_SECONDS", 0)
    assert recent.get(path, (), path.read_text) == changed


def test_the_memory_is_bounded_and_keeps_what_was_used_last(path):
    recent, reads = RecentFiles(250_000, len), []
    for key in "abacabDDb":
        size = 300_000 if key == "D" else 100_000
        recent.get(path, key, lambda key=key, size=size: reads.append(key) or bytes(size))
    assert "".join(reads) == "abcbDD"


def test_a_split_takes_a_limited_number_of_keys(path, monkeypatch):
    monkeypatch.setattr(table_arrays, "KEYS_MAX", 3)
    assert len(read_columns(path).is_held_out("trip")) == 3
    monkeypatch.setattr(table_arrays, "KEYS_MAX", 2)
    with pytest.raises(TableError, match="'trip'"):
        read_columns(path).is_held_out("trip", 0.5)
