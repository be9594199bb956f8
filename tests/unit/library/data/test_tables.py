"""Tables as people save them give the clean file's rows, or an error that names the cause."""

import csv
import re
import sys
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from hetertrain import read_columns, read_log, read_table
from hetertrain_core.base.errors import ColumnError, SettingsError, TableError
from hetertrain_lab.sim.learning.dealing import deal_table
from tests.support.logs.tables import line_in

CLEAN = "car,town,speed\n007,Köln,1.5\n7,NA,\n7,,-20.125\n"
GERMAN = CLEAN.replace(",", ";").replace(".", ",")
FORMS = {
    "semicolons": CLEAN.replace(",", ";"),
    "tabs": CLEAN.replace(",", "\t"),
    "decimal commas": GERMAN,
    "sep line": f"sep=;\n{GERMAN}",
    "title rows": f"Trips, March\nExported;2024\n\n{GERMAN}",
    "padded title": f"Trips,,\n,,\n{CLEAN}",
    "empty rows": CLEAN.replace("\n", "\n,,\n\n"),
    "trailing commas": CLEAN.replace("\n", ",\n"),
    "trailing commas below the header": CLEAN.replace("\n", ",\n").replace("speed,", "speed"),
    "short row": CLEAN.replace("NA,", "NA"),
    "header spaces": CLEAN.replace("car,town", "car , town"),
    "repeated header": f"{CLEAN}car,town,speed\n",
    "CRLF": CLEAN.replace("\n", "\r\n"),
    "CR": CLEAN.replace("\n", "\r"),
} | {name: CLEAN.encode(name) for name in ("utf-8-sig", "utf-16", "utf-16-le", "cp1252")}


def saved(folder: Path, content: str | bytes) -> Path:
    path = folder / "rows.csv"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def dealt_rows(table: Path) -> list[dict[str, str]]:
    rows = []
    for vehicle in deal_table(table, "car", 8, table.parent).vehicles:
        with (table.parent / vehicle / table.name).open(encoding="utf-8", newline="") as file:
            rows += csv.DictReader(file)
    return rows


@pytest.mark.parametrize("form", FORMS)
def test_real_and_simulated_vehicles_get_the_clean_rows(tmp_path: Path, form: str) -> None:
    table = saved(tmp_path, FORMS[form])
    assert read_table(table) == dealt_rows(table) == list(csv.DictReader(CLEAN.splitlines()))


CELLS = st.text(',;|\t"\r\n 01.Eé') | st.sampled_from(["0100", "1E10", "1700000000123456789"])


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(cells=st.lists(CELLS, min_size=2, max_size=4))
def test_cells_arrive_unchanged(tmp_path_factory: pytest.TempPathFactory, cells: list[str]) -> None:
    table = tmp_path_factory.mktemp("table") / "rows.csv"
    with table.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("car", "x"), *enumerate(cells)])
    assert [row["x"] for row in dealt_rows(table)] == cells
    assert read_table(table.parent / "vehicle-000" / table.name) == [{"car": "0", "x": cells[0]}]


def test_rows_are_counted_and_vehicles_named(tmp_path: Path) -> None:
    table = saved(tmp_path, "CAR ID;x\n10;1\n9;2\n;3\n;\n11;4\n9 ;5\n")
    dealt = deal_table(table, "car_id", 2, tmp_path)
    assert (dealt.rows_dealt, dealt.rows_dropped) == (4, 1)
    assert dealt.vehicles == {"vehicle-000": ("9", "11"), "vehicle-001": ("10",)}
    assert "semicolons" in dealt.summary


@pytest.mark.parametrize(
    ("content", "line", "is_ambiguous", "remedy"),
    [
        ("", None, False, "header"),
        (b"PK\3\4\0\0", None, False, "UTF-8"),
        ("car,x\né,1\n".encode() + b"\xe9,2\n", None, False, "UTF-8"),
        ("car,x\na,1,5\nb,2,5\n", 2, False, "header_line"),
        ("car,x\na,1\nb,2\nEnd of report\n", 4, False, "header_line"),
        ('car,x\na,"1\nb,2\n', 2, False, "quotation"),
        ('car,x\n"a\nb",1\nc,"2"2\nd,3\n', 4, False, "quotation"),
        ("car;x,y\na;1,5\n", 1, True, "sep=;"),
        ("car;x\na;1,5\nb;1.234\n", 3, True, "decimal="),
        ("t;x\n0.5;1,5\n1.5;1.234\n", 3, True, "decimal="),
        ("y;x\n1,5;1.234\n2;ERR\n3;900\n", 2, True, "decimal="),
        ("car;x\na;1,234\n", 2, False, "decimal="),
        ("car,x\na,\n", 2, False, "default"),
        ("car,x\na,NaN\n", 2, False, "finite"),
        ("x,x\n1,2\n", None, False, "rename"),
    ],
)
def test_an_unclear_table_names_its_line_and_the_remedy(
    tmp_path, content, line, is_ambiguous, remedy
):
    with pytest.raises(TableError, match=remedy) as raised:
        read_table(saved(tmp_path, content))[0].number("x")
    assert (raised.value.code, raised.value.is_ambiguous) == ("table_invalid", is_ambiguous)
    assert line_in(raised.value) == line


def test_an_unknown_column_names_the_known_ones_without_control_characters(tmp_path):
    with pytest.raises(ColumnError, match=r"c\\x1b, xs: .* xs"):
        read_table(saved(tmp_path, "c\x1b,xs\n1,2\n"))[0].number("x")


@pytest.mark.parametrize("read", [read_table, read_columns, read_log])
@pytest.mark.parametrize("name", ["rows.csv", "rows.parquet"])
def test_without_pyarrow_the_error_names_the_extra(tmp_path, monkeypatch, read, name):
    (path := tmp_path / name).write_text("time_s,x\n1,2\n")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    monkeypatch.delitem(sys.modules, "hetertrain._data.logs.formats.parquet", raising=False)
    with pytest.raises(SettingsError, match=r"pip install .*\[(tables|logs)\]") as raised:
        read(path)
    assert not isinstance(raised.value, TableError), "a reader of a folder would skip the file"


def test_numbers_are_read_with_either_decimal_mark(tmp_path: Path) -> None:
    (row,) = read_table(saved(tmp_path, 'a,b,c,d,e\n"1,5","1.234,5","1,234.5",NA,"1,234"\n'))
    assert [row.number(name, 0) for name in "ABCD"] == [1.5, 1234.5, 1234.5, 0]
    assert (row.number("e", decimal=","), row.number("e", decimal=".")) == (1.234, 1234)
    assert (row["a"], row.get("f")) == ("1,5", None)


def test_parquet_keeps_its_types(tmp_path: Path) -> None:
    rows = pa.table({"car": [1, 1, 2, None], "ns": [1700000000123456789, None, 1, 2]})
    parquet.write_table(rows, tmp_path / "rows.parquet")
    assert deal_table(tmp_path / "rows.parquet", "car", 2, tmp_path).rows_dropped == 1
    first = tmp_path / "vehicle-000" / "rows.parquet"
    assert parquet.read_table(first) == rows[:2]
    assert read_table(first) == rows[:2].to_pylist()


@pytest.mark.parametrize(
    "name",
    ["a.csv.gz", "a.csv.bz2", "a.csv.xz", "a.csv.zst", "a.tar", "a.tar.gz", "a.zip", "a.parquet"],
)
def test_pandas_reads_a_dealt_file_as_it_reads_the_table(tmp_path: Path, name: str) -> None:
    rows, kind = pd.DataFrame({"car": [1, 2, 2]}, [7, 3, 4]), "parquet" if "q" in name else "csv"
    getattr(rows, f"to_{kind}")(tmp_path / name)
    deal_table(tmp_path / name, "car", 2, tmp_path)
    second = getattr(pd, f"read_{kind}")(tmp_path / "vehicle-001" / name)
    assert second["car"].to_dict() == {0: 2, 1: 2}


def test_a_given_decimal_comma_makes_points_separate_thousands(tmp_path):
    path = tmp_path / "tyres.csv"
    path.write_text("day;bar;km\n01.02.2026;2,48;18.334\n02.02.2026;1,234;-1.018.334\n")
    first, second = read_table(path, decimal=",")
    assert (first["day"], first.number("bar"), first.number("km")) == ("01.02.2026", 2.48, 18334)
    assert (second.number("bar"), second.number("km")) == (1.234, -1018334)
    assert first.number("km", decimal=".") == 18.334
    with pytest.raises(TableError, match="decimal"):
        read_table(path, decimal="comma")


def row_with(folder, column):
    return read_table(saved(folder, f"car,{column}\na,3\nb,4\n"))[0]


@pytest.mark.parametrize(
    ("name", "column"),
    [
        *(("temperature", f"temperature{end}") for end in (" [C]", "(°F)", "_c", "C", "/°C")),
        *(("temperature", each) for each in ("Temperature in °C", "temperatur", "temprature")),
        *(("speed", each) for each in ("speed_kmh", "Speed km/h", "speed_m_per_s", "SPEED_MPH")),
        *(("load_kg", each) for each in ("load", "load-kg", "LoadKg", "Load [kg]", "load_lb")),
        ("p", "p [bar]"),
        ("fuel", "fuel_l_per_100km"),
        ("soc", "SoC %"),
        ("celcius", "celsius"),
        ("liters", "litres"),
        ("hoehe", "Höhe"),
        ("duree", "Durée (s)"),
    ],
)
def test_a_default_hides_no_column_with_another_unit_or_spelling(tmp_path, name, column):
    row = row_with(tmp_path, column)
    for _ in range(2):
        with pytest.raises(TableError, match=re.escape(repr(column))) as raised:
            row.number(name, 15)
        assert raised.value.code == "table_invalid"


@pytest.mark.parametrize(
    ("name", "column", "count"),
    [
        ("humidity", "celsius", 0),
        ("litres", "metres", 0),
        ("temp", "temperature", 1),
        ("height", "weight", 1),
        ("latitude", "altitude", 1),
        ("accel_x", "accel_y", 1),
        ("phase_a", "phase_c", 1),
        ("cell_1", "cell_2", 1),
        ("cell[1]", "cell[2]", 1),
        ("p (front)", "p (rear)", 0),
        ("speed", "speed_min", 1),
        ("speed", "speed_limit", 1),
        ("charge", "charger", 1),
    ],
)
def test_a_default_beside_a_merely_similar_column_warns_once(
    tmp_path, recwarn, name, column, count
):
    row = row_with(tmp_path, column)
    assert [row.number(name, -1), row.number(name, -1)] == [-1, -1]
    assert [column in str(each.message) for each in recwarn] == [True] * count
