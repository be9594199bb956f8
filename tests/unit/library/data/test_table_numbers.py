"""Thousands separators are read where the cell, its column or its file leaves no doubt."""

import csv

import pandas as pd
import pytest

from hetertrain import read_log, read_table
from hetertrain_core.base.errors import LogError, TableError
from hetertrain_lab.sim.learning.dealing import deal_table
from tests.support.logs.tables import line_in


def number_in(folder, cell):
    (path := folder / "rows.csv").write_text(f"car;x\na;{cell}\n", encoding="utf-8")
    return read_table(path)[0].number("x")


@pytest.mark.parametrize(
    ("cell", "value"),
    [
        ("1 588", 1588),
        ("-1\xa0588", -1588),
        ("12\u202f345\u202f678", 12345678),
        ("1 588.25", 1588.25),
        ("1 588,25", 1588.25),
        ("1'588.25", 1588.25),
        ("1\u2019588", 1588),
        ("\N{MINUS SIGN}1,5", -1.5),
        ("1.234.567", 1234567),
        ("3.5-", -3.5),
        ("3,5-", -3.5),
    ],
)
def test_a_grouped_number_is_read(tmp_path, cell, value):
    assert number_in(tmp_path, cell) == value


@pytest.mark.parametrize("cell", ["1 58", "12 34 56", "1.2.2024", "1.234.56", "1_588", "0 123"])
def test_other_groups_of_digits_are_no_number(tmp_path, cell):
    with pytest.raises(TableError, match="'x'") as raised:
        number_in(tmp_path, cell)
    assert (raised.value.code, line_in(raised.value)) == ("table_invalid", 2)


def table(folder, separator, cells, other):
    with (path := folder / "rows.csv").open("w", newline="") as file:
        rows = [(n, other, cell) for n, cell in enumerate(cells.split())]
        csv.writer(file, delimiter=separator).writerows([("time_s", "other", "x"), *rows])
    return path


def from_table(path, **options):
    return [row.number("x") for row in read_table(path, **options)]


def from_log(path, **options):
    return read_log(path, **options)["x"].values.tolist()


@pytest.mark.parametrize("read", [from_table, from_log])
@pytest.mark.parametrize(
    ("separator", "cells", "other", "values"),
    [
        (";", "1.25 2 1.125 0.125", "7", [1.25, 2, 1.125, 0.125]),
        (";", "2 1.125 0.125", "7", [2, 1.125, 0.125]),
        (";", "850.0 1.125", "7", [850, 1.125]),
        (";", "12.340 12.351", "0.5", [12.34, 12.351]),
        (";", "12.340 -999 12.351", "0.5", [12.34, -999, 12.351]),
        (";", "12,340 12,351", "0,5", [12.34, 12.351]),
        (",", "2 1.125 3", "7", [2, 1.125, 3]),
        (",", "0 1.250 2.100", "7", [0, 1.25, 2.1]),
        (",", "100 99.125", "7", [100, 99.125]),
        (";", "850 1.250 1.018.334", "7", [850, 1250, 1018334]),
        (",", "850 1,250 1,018,334.5", "7", [850, 1250, 1018334.5]),
        (",", "1,250 2,5", "7", [1.25, 2.5]),
        (";", "850 1'250 1'250.125", "7", [850, 1250, 1250.125]),
    ],
)
def test_a_column_or_its_file_shows_the_mark(tmp_path, read, separator, cells, other, values):
    assert read(table(tmp_path, separator, cells, other)) == values


@pytest.mark.parametrize("read", [from_table, from_log])
@pytest.mark.parametrize(
    ("separator", "cells", "other", "decimal"),
    [
        (";", "850 990 1.250 2.100", "7", ","),
        (";", "850 990 1.250 2.100", "0.5", ","),
        (";", "18.334 18.391", "7", ","),
        (";", "-850 -1.251", "7", ","),
        (";", "850 990 1,250 2,100", "0,5", "."),
        ("\t", "18.334 18.391", "7", ","),
        (",", "850 990 1.251", "7", ","),
        (",", "5 1.250", "7", ","),
        (";", "1.250 2.100", "0,5", ","),
        (",", "18.334 18.391", "0,5", ","),
        (";", "850 990 " * 300 + "1.250", "7", ","),
        (",", "850 990 " * 300 + "1.250", "0.5", ","),
    ],
    ids=lambda each: each[-20:],
)
def test_what_may_be_thousands_needs_the_mark(tmp_path, read, separator, cells, other, decimal):
    path = table(tmp_path, separator, cells, other)
    with pytest.raises((TableError, LogError), match=r"thousands.*decimal=") as raised:
        read(path)
    assert read is from_table or raised.value.is_ambiguous, "try fails if it skips such a log"
    thousands = [float(each.replace(".", "").replace(",", "")) for each in cells.split()]
    assert read(path, decimal=decimal) == thousands


def test_an_ambiguous_column_stops_no_other_and_stays_ambiguous_for_simulated_vehicles(tmp_path):
    path = table(tmp_path, ";", "18.334 18.391", "7")
    assert [row.number("other") for row in read_table(path)] == [7, 7]
    assert [row.number("x", decimal=",") for row in read_table(path)] == [18334, 18391]
    deal_table(path, "time_s", 2, tmp_path)
    with pytest.raises(TableError, match="decimal="):
        from_table(tmp_path / "vehicle-000" / "rows.csv")


def test_only_text_in_parquet_has_thousands(tmp_path):
    frame = pd.DataFrame({"x": ["850", "1.250"], "y": [850, 1.251]})
    frame.to_parquet(path := tmp_path / "rows.parquet")
    with pytest.raises(TableError, match="decimal="):
        from_table(path)
    row = read_table(path, decimal=",")[1]
    assert (row.number("x"), row.number("y"), read_table(path)[1].number("y")) == (
        1250,
        1.251,
        1.251,
    )


@pytest.mark.parametrize("code", ["-1", "-999", "-9999"])
def test_a_code_for_a_missing_value_is_no_sign_of_thousands(tmp_path, code):
    (path := tmp_path / "cells.csv").write_text(f"cell,volts\na,3.712\nb,{code}\nc,3.710\n")
    assert [row.number("volts") for row in read_table(path)] == [3.712, int(code), 3.71]
