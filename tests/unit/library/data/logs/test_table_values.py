"""A column's cells give their numbers in one unit, or the column is named as left out."""

import numpy as np
import pytest

from hetertrain import read_log, read_trips
from hetertrain_core.base.errors import SignalError, TableError
from hetertrain_vehicle.queries.reading import read_files
from tests.support.logs.tables import ROWS, write


def column(table, heading, cells):
    rows = (f"{n};{cell}" for n, cell in enumerate(cells.split("|") * 8))
    return read_log(table(f"time [s];{heading}", rows, dtype={heading: str}))


@pytest.mark.variations
@pytest.mark.parametrize(
    ("heading", "cells", "unit", "values"),
    [
        ("x", "12.25 V|12.5 V", "V", [12.25, 12.5]),
        ("x", "12V|-3V", "V", [12, -3]),
        ("x", "12,25\xa0V|1,234 V", "V", [12.25, 1.234]),
        ("x", "-12 A|14 A|0", "A", [-12, 14, 0]),
        ("x [A]", "12A|14 A", "A", [12, 14]),
        ("x", "40%|7.5 %", "%", [40, 7.5]),
        ("x", "21 °C|-4.5°C", "°C", [21, -4.5]),
        ("x [°F]", "70°|10 °C", "°F", [70, 50]),
        ("x [V]", "900 mV|1.1 V|1.2", "V", [0.9, 1.1, 1.2]),
        ("x", "1.5 km|900 m|2 km", "km", [1.5, 0.9, 2]),
        ("x", "1 200 rpm|900 1/min|1e3 rpm", "rpm", [1200, 900, 1000]),
        ("x", "6.5 l/100km|7 l/100km", "l/100km", [6.5, 7]),
        ("x (GPS)", "5 m/s|6 m/s", "m/s", [5, 6]),
        ("x [V]", "12 V|3|ERR", "V", [12, 3, np.nan]),
        ("x", "1.5|(2.5)", "", [1.5, -2.5]),
        ("x", "\uff11\uff12\uff0e\uff15|3", "", [12.5, 3]),
        ("x", "950.5|1,234", "", [950.5, 1234]),
    ],
)
def test_cells_may_have_units(table, heading, cells, unit, values):
    log = column(table, heading, cells)
    assert (log["x"].unit, log.warnings, dict(log.left_out)) == (unit, (), {})
    np.testing.assert_allclose(log["x"].values, values * 8)
    assert log.skipped_cells == 8 * np.isnan(values).sum()


@pytest.mark.parametrize(
    ("heading", "cells", "reason"),
    [
        ("x", "12 A|12 B|14 C", "suffixes"),
        ("x", "1A|2A", "suffixes"),
        ("x", "4G|5G", "suffixes"),
        ("x", "2WD|4WD", "suffixes"),
        ("seat", "12 A|14 A", "suffixes"),
        ("bay_id", "12 m|14 m", "suffixes"),
        ("x", "calm|windy", "text"),
        ("x", "2026-06-01|2026-06-01", "dates or times"),
    ],
)
def test_a_column_without_numbers_is_named_with_the_reason(table, heading, cells, reason):
    rows = (f"{n};1;{cell}" for n, cell in enumerate(cells.split("|")))
    path = table(f"time [s];y;{heading}", rows)
    log = read_log(path)
    assert (log.names(), list(log.left_out)) == (["y"], [heading])
    with pytest.raises(SignalError, match=reason):
        read_trips(path, [heading], rate=1)


@pytest.mark.parametrize(("heading", "cells"), [("x [V]", "12 V|3 A|ERR"), ("x", "1|2|3 m")])
def test_cells_whose_unit_cannot_be_converted_are_not_skipped(table, heading, cells):
    with pytest.raises(TableError, match="'x'") as error:
        column(table, heading, cells)
    assert (error.value.code, error.value.is_ambiguous) == ("log_invalid", True)


@pytest.mark.parametrize(("name", "unit"), [("Vin", "V"), ("Trip", "km"), ("Current", "A")])
def test_whole_numbers_with_a_unit_are_no_labels(table, name, unit):
    log = column(table, name, f"12{unit}|14{unit}")
    assert (log[name].values.mean(), log.sources) == (13, {})
    assert (log[name].unit, len(log.assumptions)) == (unit, 1)


def test_each_signal_of_a_long_table_has_its_own_unit(table):
    cells = {"u": "12.5 V", "v": "30km/h", "w": "4", "door": "open"}
    rows = (f"{n * 500} ms,{name},{cell},ok" for n in ROWS for name, cell in cells.items())
    log = read_log(table("time,name,value,quality", rows))
    found = [(each.name, each.unit, each.values[0], each.times[1]) for each in log.signals]
    assert found == [("u", "V", 12.5, 0.5), ("v", "km/h", 30, 0.5), ("w", "", 4, 0.5)]
    assert (list(log.left_out), log.skipped_cells) == (["door", "quality"], 0)


def test_columns_without_a_name_or_with_the_same_name_are_told_apart(tmp_path):
    log = read_log(write(tmp_path / "a.csv", "time [s],,note,note,x", ["0,1,a,b,2"]))
    assert list(log.left_out) == ["column2", "column3.note", "column4.note"]


def test_statistics_read_cells_with_units(table):
    path = table("time [s],u", ["0,12.5 V", "1,900 mV", "2,13 V"])
    found = read_files(path.parent, path.name, [path.name], ["u"])
    assert list(found.columns["u"]) == [12.5, 0.9, 13]


@pytest.mark.parametrize(
    ("cells", "mark", "value"),
    [
        ("1,234;5", ".", 1234),
        ("1,234;5", ",", 1.234),
        ("1,234;0.5", ".", 1234),
        ("1.234;0,5", ",", 1234),
        ("1.234 km;0,5", ",", 1234),
        ("1.234;0,5", ".", 1.234),
    ],
)
def test_an_unclear_mark_is_refused_until_decimal_settles_it(tmp_path, cells, mark, value):
    path = write(tmp_path / "a.csv", "time [s];x;y", (f"{n};{cells}" for n in ROWS))
    with pytest.raises(TableError, match="pass decimal="):
        read_log(path)
    log = read_log(path, decimal=mark)
    assert (log["x"].values[0], log.warnings) == (value, ())


@pytest.mark.parametrize(
    "lines", [["time [s];x;y", "0;2,500;7.5", "1;980;7.25"], ["time [s],x,y", '0,"2,500",7.5']]
)
def test_points_in_other_columns_show_that_commas_separate_thousands(tmp_path, lines):
    log = read_log(write(tmp_path / "a.csv", lines[0], lines[1:]))
    assert (log["x"].values[0], log.warnings) == (2500, ())


def test_names_that_differ_only_in_their_encoding_are_one_signal(table):
    log = read_log(table("time [s],name,value", ["0,O\u0308l,1", "1,Öl,2", "2,ÖL,3"]))
    assert (log.names(), log["Öl"].values.tolist()) == (["Öl", "ÖL"], [1, 2])
    assert "'ÖL'" in log.assumptions[0]
