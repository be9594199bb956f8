"""Metadata, rows of units and further names leave each signal its name, unit and values."""

import pytest

from hetertrain import read_log, read_table, read_trips
from hetertrain_core.base.errors import LogError, SettingsError, TableError
from hetertrain_lab.sim.learning.dealing import deal_table
from hetertrain_vehicle.queries.reading import read_files
from tests.support.logs.tables import ROWS, write

NAMES, UNITS = "time,speed,oil,ratio", "s,mph,degF,-"
DATA = [f"{n / 2},{30 + n},212,0.5" for n in ROWS]


def assert_is_the_drive(path, **options):
    trips = read_trips(path, {"speed": "km/h", "oil": "degC", "ratio": ""}, rate=2, **options)
    assert (len(trips), len(trips[0]), trips.skipped) == (1, 20, ())
    assert trips[0].values[0] == pytest.approx([48.28032, 100, 0.5])


@pytest.mark.parametrize(
    "header",
    [
        f"{NAMES}\ns,mph,degF,1.0",
        f"{NAMES}\n,mph,degF,1.00",
        f"{NAMES}\n# s,mph,degF,",
        f"{NAMES}\n\n{UNITS}",
        f"{UNITS}\n{NAMES}",
        f"s,mph,degF,\n\n{NAMES}",
        f"Drive 7\n\n[s],[mph],[degF],[1]\n{NAMES}",
        f"{NAMES}\n{UNITS}\n,wheels,engine,\nfloat,int,int,float",
        "time_s,speed (mph),oil [degF],ratio",
        '"Interval"|"s"|0|0|2,"speed"|"mph"|0|99|2,"oil"|"F"|0|250|2,"ratio"|""|0.0|1.0|2',
    ],
)
def test_units_are_found_around_the_names(tmp_path, header):
    assert_is_the_drive(write(tmp_path / "a.csv", header, DATA))


def test_a_row_of_units_may_follow_the_data_but_not_change_them(tmp_path):
    assert read_log(write(tmp_path / "a.csv", NAMES, [*DATA, UNITS]))["speed"].unit == "mph"
    rows = [UNITS, *DATA, NAMES, "s,km/h,degF,-", *DATA]
    with pytest.raises(LogError, match="'speed'"):
        read_log(path := write(tmp_path / "a.csv", NAMES, rows))
    assert read_log(path, ["oil"])["oil"].values.tolist() == [212] * 40


def test_a_row_of_units_that_contradicts_a_heading_is_reported(tmp_path):
    path = write(tmp_path / "a.csv", "time,x [km/h]\ns,mph", ["0,1"])
    assert read_log(path)["x"].unit == "km/h or mph"


def test_a_scale_in_the_row_of_units_is_reported(tmp_path):
    log = read_log(write(tmp_path / "a.csv", f"{NAMES}\ns,mph,degF,0.1", DATA))
    assert (log["speed"].unit, log["ratio"].unit) == ("mph", "0.1")
    assert (log["ratio"].values.tolist(), bool(log.assumptions)) == ([0.5] * 20, True)


@pytest.mark.parametrize("first", ["0,N,ERR", "0,-,-", "0,1,1"])
def test_a_first_row_of_data_is_no_row_of_units(tmp_path, first):
    log = read_log(write(tmp_path / "a.csv", "t [s],V,A", [first, "1,2,3", "2,2,3", "3,2,3"]))
    assert (log["V"].unit, log.skipped_rows) == ("", 0)
    assert len(log["V"].times) == 4 - ("-" in first)


@pytest.mark.parametrize(
    ("name", "unit"),
    [("v_mph", "mph"), ("v km/h", "km/h"), ("T_degF", "degF"), ("t_min", ""), ("wh_per_kmh", "")],
)
def test_a_name_may_end_in_its_unit(table, name, unit):
    assert read_log(table(f"time [s],{name}", ["0,1"]))[name].unit == unit


def test_a_third_row_names_the_parts(tmp_path):
    header = "time;T;T;v\ns;K;K;m/s\n;inverter;coolant;wheel"
    path = write(tmp_path / "a.csv", header, (f"{n};1,234;2,5;3" for n in ROWS))
    log = read_log(path)
    assert (log.names(), log.skipped_rows) == (["inverter.T", "coolant.T", "v"], 0)
    for name in ("inverter.T", "column2.T"):
        assert read_log(path, [name])[name].values[0] == 1.234


@pytest.mark.parametrize(
    "metadata",
    [
        "Logger,X1\nSplits,1.5,3.0,4.5,6.0,7.5\nLaps,0:01.5,0:01.5,0:01.5,0:01.5,0:01.5\n",
        "Logger,X1,,,Sheet,\nDay,01/06/2026,,,Start,0.0,s\nRate,2,Hz,,End,9.5,s\n\n",
        "Splits,1.5,3.0,4.5",
        "Driver,Ann,Track,Oval,Car,Blue",
        "Driver,Ann,Track,Oval\n",
        "Driver,Ann,Track,Oval",
        "# written by X1, mode A, fast, raw",
        "Driver,Track,Day,Car,Tyres\nAnn,Oval,2026-06-01,7,soft\n",
        "2026-06-01,Oval,Ann,Blue,soft",
    ],
)
@pytest.mark.parametrize("separator", ",;\t")
def test_metadata_may_be_as_wide_as_the_table(tmp_path, metadata, separator):
    text = "\n".join((metadata, NAMES, UNITS, *DATA)).replace(",", separator)
    assert_is_the_drive(write(tmp_path / "a.csv", text, []))


def test_a_table_above_the_table_is_refused_until_the_header_is_given(tmp_path):
    path = write(tmp_path / "a.csv", f"lap,time,top,low\n1,9.5,49,30\n\n{NAMES}\n{UNITS}", DATA)
    with pytest.raises(LogError, match="line 1 or line 4: pass header_line"):
        read_log(path)
    assert_is_the_drive(path, header_line=4)
    assert read_table(path, header_line=4)[1].number("speed") == 30
    for line in (0, "4", 3, 99):
        with pytest.raises(SettingsError, match="header_line"):
            read_log(path, header_line=line)


@pytest.mark.parametrize("header", ["time,car,speed\ns,1.0,mph", "s,,mph\ntime,car,speed"])
def test_each_simulated_vehicle_gets_the_row_of_units(tmp_path, header):
    path = write(tmp_path / "a.csv", header, (f"{n},{n // 10 + 2},30" for n in ROWS))
    vehicles = deal_table(path, "car", 8, tmp_path).vehicles
    assert [read_log(tmp_path / each / "a.csv")["speed"].unit for each in vehicles] == ["mph"] * 2


def test_statistics_count_no_cell_of_the_row_of_units(tmp_path):
    write(tmp_path / "a.csv", f"{NAMES}\ns,mph,degF,1.0", DATA)
    assert list(read_files(tmp_path, "a.csv", ["a.csv"], ["ratio"]).columns["ratio"]) == [0.5] * 20


def test_a_vbox_file_is_refused_by_name(tmp_path):
    with pytest.raises(TableError, match="VBOX") as error:
        read_log(write(tmp_path / "a.vbo", "[header]", []))
    assert (error.value.code, error.value.is_ambiguous) == ("log_invalid", False)
