"""Each vehicle gets the whole of its rows of a DataFrame, or the frame is refused."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

from hetertrain import read_table
from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.sim.learning.dealing import deal_table
from hetertrain_lab.trial.data import as_path

ROWS = pd.DataFrame({"car": [1, 2] * 3, "speed": np.arange(6.0)})
TIMES = pd.date_range("2026-05-04", periods=6, freq="s")
FILES = pytest.mark.parametrize("name", ["data.csv", "data.parquet"])


def first_file(table, folder):
    deal_table(table, "car", 2, folder / "fleet")
    return folder / "fleet" / "vehicle-000" / table.name


def received(frame, name, folder):
    """Return the first vehicle's columns as text."""
    rows = read_table(first_file(as_path(frame, name, folder), folder))
    return {key: ["" if row[key] is None else str(row[key]) for row in rows] for key in rows[0]}


KEPT = {
    "times": (TIMES, ["index"]),
    "durations as floats": (pd.Index(np.arange(6) / 4), ["index"]),
    "text": (pd.Index(list("abcdef")), ["index"]),
    "times as integers": (pd.RangeIndex(1_777_000_000, 1_777_000_006), ["index"]),
    "a named range": (pd.RangeIndex(6, name="sample"), ["sample"]),
    "levels": (pd.MultiIndex.from_arrays([[7, 7, 7, 8, 8, 8], TIMES]), ["level_0", "level_1"]),
    "a column's name": (pd.Index(np.arange(6.0) + 9, name="speed"), ["speed_index"]),
    "one name twice": (
        pd.MultiIndex.from_arrays([list("abcdef"), TIMES], names=["key", "key"]),
        ["key", "key_index"],
    ),
}


@FILES
@pytest.mark.parametrize("case", KEPT)
def test_an_index_with_information_becomes_columns(case, name, tmp_path):
    index, names = KEPT[case]
    found = received(ROWS.set_axis(index), name, tmp_path)
    assert list(found) == [*names, "car", "speed"]
    levels = [list(map(str, index.get_level_values(n)[::2])) for n in range(index.nlevels)]
    assert [found[each] for each in names] == levels


@FILES
@pytest.mark.parametrize(
    "frame",
    [
        ROWS,
        ROWS[ROWS.speed != 2],
        ROWS.sample(frac=1, random_state=0),
        pd.concat([ROWS, ROWS]),
        ROWS.set_index("car", drop=False),
        ROWS.set_index(ROWS.speed.to_numpy()),
        ROWS.set_index("car", append=True),
    ],
)
def test_an_index_that_numbers_rows_or_repeats_a_column_adds_none(frame, name, tmp_path):
    assert list(received(frame, name, tmp_path)) == ["car", "speed"]


@pytest.mark.parametrize("case", sorted(KEPT.keys() - {"one name twice"}))
def test_the_index_of_a_parquet_file_follows_its_rows(case, tmp_path):
    (frame := ROWS.set_axis(KEPT[case][0])).to_parquet(table := tmp_path / "rows.parquet")
    found = pd.read_parquet(first_file(table, tmp_path))
    assert (list(found.index), found.index.names) == (list(frame.index[::2]), frame.index.names)


@pytest.mark.parametrize("frame", [ROWS, ROWS.iloc[[4, 1, 0]]])
def test_the_row_numbers_of_a_parquet_file_are_dropped(frame, tmp_path):
    frame.to_parquet(table := tmp_path / "rows.parquet")
    assert list(read_table(file := first_file(table, tmp_path))[0]) == ["car", "speed"]
    assert pd.read_parquet(file).index[:2].tolist() == [0, 1]


@FILES
@pytest.mark.parametrize(
    ("frame", "text"),
    [
        (ROWS.groupby("car").agg(["mean", "max"]), r"2 levels of columns.*'speed', 'max'.*Join"),
        (pd.concat([ROWS, ROWS.speed], axis=1), "2 columns named 'speed': rename"),
        (ROWS.assign(window=[torch.ones(2)] * 6), "column 'window'.*drop the column"),
        (ROWS.assign(window=[np.ones((2, 2))] * 6), "column 'window'.*drop the column"),
        (ROWS.assign(part=[object()] * 6), "column 'part'.*drop the column"),
    ],
)
def test_what_no_file_can_hold_is_refused_with_a_remedy(frame, text, name, tmp_path):
    with pytest.raises(SettingsError, match=text):
        as_path(frame, name, tmp_path)


@pytest.mark.parametrize("cell", [np.arange(1200.0), [1, 2], {"a": 1}, b"\xff"])
def test_a_cell_with_several_values_needs_parquet(cell, tmp_path):
    frame = ROWS.assign(window=[None, None, cell, cell, cell, cell])
    with pytest.raises(SettingsError, match=r"column 'window'.*data\.parquet"):
        as_path(frame, None, tmp_path)
    file = first_file(as_path(frame, "data.parquet", tmp_path), tmp_path)
    np.testing.assert_equal(pd.read_parquet(file).window[1], cell)


@FILES
@pytest.mark.parametrize("text", ["a\rb", "a\nb", '"a', "a;b;c;d", "# a", "a\n\nb", "km/h", "é"])
def test_text_arrives_as_it_is(text, name, tmp_path):
    frame = ROWS.assign(note=text)[["note", "car", "speed"]]
    assert received(frame, name, tmp_path)["note"] == [text] * 3


@FILES
@pytest.mark.parametrize(("value", "kind"), [(2**60 + 1, pa.int64()), (2**64 - 1, pa.uint64())])
def test_large_integers_of_arrow_keep_their_digits_beside_nulls(value, kind, name, tmp_path):
    table = pa.table({"car": [1, 2, 1], "stamp": pa.array([value, 1, None], kind)})
    assert received(table, name, tmp_path)["stamp"] == [str(value), ""]


def test_a_frame_of_polars_is_converted_through_arrow(tmp_path):
    table = pa.table({"car": [1, 2], "stamp": [2**60 + 1, None]})
    methods = {"to_arrow": lambda _: table, "to_pandas": lambda _: table.to_pandas()}
    frame = type("DataFrame", (), {"__module__": "polars.dataframe.frame", **methods})()
    assert parquet.read_table(as_path(frame, "data.parquet", tmp_path)).equals(table)
