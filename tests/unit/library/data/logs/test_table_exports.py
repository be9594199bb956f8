"""The exports of phone apps and CAN tools give the right names, units and values."""

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from hetertrain import read_log, read_trips
from hetertrain_core.base.errors import LogError, SettingsError, SignalError
from hetertrain_core.protocol.signals.units import conversion
from tests.support.logs.tables import JUNE, ROWS, write

SAVVYCAN = "Time Stamp,ID,Extended,Dir,Bus,LEN,D1,D2"
TORQUE = "GPS Time, Device Time, G(x), G(y),"


@pytest.fixture
def dbc(tmp_path):
    return write(
        tmp_path / "car.dbc",
        'VERSION ""\nBS_:\nBU_:\nBO_ 256 Drive: 2 X',
        [' SG_ Speed : 0|16@1+ (0.01,0) [0|300] "km/h" X'],
    )


def test_car_scanner_keeps_the_brackets_of_its_names(table):
    signals = {"Speed (GPS)": (48, "km/h"), "Speed (OBD)": (50, "km/h"), "Altitude (GPS)": (7, "m")}
    rows = (f'"{36000.5 + n}";"{k}";"{v}";"{u}";' for n in ROWS for k, (v, u) in signals.items())
    path = table('"SECONDS";"PID";"VALUE";"UNITS";', rows)
    assert read_log(path).names() == list(signals)
    trips = read_trips(path, [*signals, "Altitude"], rate=1)
    assert (trips[0].values[0].tolist(), trips.skipped) == ([48, 50, 7, 7], ())


@pytest.mark.parametrize("size", [3, 450])
@pytest.mark.parametrize(
    ("names", "cells"),
    [
        ("Speed (OBD)(km/h),Load(%)", "50,1"),
        ("Load(%),Speed (OBD)(km/h)", "1,50"),
        ("Fuel(l),Load(%),Speed (OBD)(km/h)", "∞,1,50"),
        ("Speed (OBD)(km/h)", "50"),
    ],
)
def test_torque_may_restart_with_other_columns(tmp_path, size, names, cells):
    def row(n, rest):
        clock = f"00:{n // 60:02}:{n % 60:02}"
        return f"Mon Jun 01 {clock} GMT+02:00 2026,01-Juni-2026 {clock}.250,0,0,{rest}"

    rows = ["-,01-Juni-2026 00:00:00.250,-,-,-,-", row(1, "50,∞")]
    rows += [*(row(n, "50,1") for n in range(2, size)), TORQUE + names]
    rows += [row(size + n, cells) for n in ROWS]
    path = write(tmp_path / "trackLog.csv", TORQUE + "Speed (OBD)(km/h),Load(%)", rows)
    log = read_log(path, ["Speed (OBD)", "Load"])
    speed = log["Speed (OBD)"]
    assert (speed.times - JUNE - 0.25).tolist() == list(range(1, size + 20))
    assert (set(speed.values), speed.unit, log.skipped_rows, log.skipped_cells) == (
        {50},
        "km/h",
        0,
        1,
    )


def test_obdlink_is_read_and_its_units_are_converted(tmp_path):
    header = "# StartTime = 06/01/2026 10:00:00.1234 AM\n"
    header += "Time (sec), Coolant (℃), Engine (RPM), Speed (MPH), Lateral (g), Gps (Meters/second)"
    path = write(tmp_path / "a.csv", header, (f"{n},90,800,10,0.5,3" for n in ROWS))
    units = {"Coolant": "degC", "Engine": "rpm", "Speed": "km/h", "Lateral": "m/s2", "Gps": "km/h"}
    assert read_trips(path, units, rate=1)[0].values[0] == pytest.approx(
        [90, 800, 16.09344, 4.903325, 10.8]
    )


@pytest.mark.parametrize(
    ("unit", "target", "value"),
    [
        ("Km/h", "km/h", 1),
        ("KM/H", "kph", 1),
        ("U/min", "rpm", 1),
        ("1/min", "min⁻¹", 1),
        ("J", "Wh", 1 / 3600),
        ("℉", "Deg C", -155 / 9),
        ("Â°C", "K", 274.15),
        ("g", "kg", 1e-3),
        ("N·m", "Nm", 1),
        ("MW", "mW", 1e9),
        ("l/hr", "L/h", 1),
        ("miles per hour", "mph", 1),
        ("m/s/s", "m/s²", 1),
    ],
)
def test_spellings_of_units_are_converted(unit, target, value):
    assert sum(conversion("x", unit, target)) == pytest.approx(value)


@pytest.mark.parametrize(
    ("unit", "target"), [("nm", "Nm"), ("MV", "mV"), ("mPa", "MPa"), ("gal", "l")]
)
def test_units_that_only_look_alike_are_refused(unit, target):
    with pytest.raises(SignalError):
        conversion("x", unit, target)
    assert conversion("x", unit, unit) == (1, 0)


@pytest.mark.parametrize(
    ("header", "row"),
    [
        (SAVVYCAN, "1780272000{}00000,00000100,false,Rx,0,2,88,13"),
        (SAVVYCAN + ",D3", "{}00000,00000100,false,Rx,0,2,88,13,00,"),
        ("timestamp,arbitration_id,extended,remote,error,dlc,data", "0.{},0x100,0,0,0,2,iBM="),
        (
            "TimestampEpoch;BusChannel;ID;IDE;DLC;DataLength;Dir;DataBytes",
            "1780272000.{};1;100;0;2;2;0;8813",
        ),
        ("time,addr,bus,data", "0.{},0x100,0,0x8813"),
        ("time,CAN ID (dec),Payload", "0.{},256,88 13 0A"),
        ("time,id,byte0,byte1", "0.{},0x100,136,19"),
        ("timestamps,CAN_DataFrame.ID,CAN_DataFrame.DataBytes", "0.{},256,[136  19]"),
    ],
)
def test_raw_frames_are_decoded_with_a_database_and_refused_without(table, dbc, header, row):
    path = table(header, map(row.format, range(10)), dtype=str, index_col=False)
    speed = read_log(path, dbc=dbc)["CAN1.Drive.Speed"]
    assert speed.values.tolist() == [50] * 10
    assert np.diff(speed.times) == pytest.approx(0.1, abs=1e-6)
    with pytest.raises(LogError, match="raw CAN frames: give the DBC"):
        read_log(path)


def test_damaged_frames_are_counted_and_other_identifiers_left_out(tmp_path, dbc):
    frames = [("100", "13"), ("1E5", "00"), ("100", "ZZ"), ("?", "13"), ("100", "13")]
    rows = (f"{n},00000{name},false,Rx,0,2,88,{last}" for n, (name, last) in enumerate(frames))
    log = read_log(write(tmp_path / "a.csv", SAVVYCAN, rows), dbc=dbc)
    assert (log["Speed"].values.tolist(), log.skipped_rows) == ([50, 50], 2)


@pytest.mark.parametrize("row", ["100,2,0A,13", "0x100,2,88,13"])
def test_frames_of_an_unclear_radix_are_refused(tmp_path, dbc, row):
    with pytest.raises(LogError, match=r"\(hex\)") as error:
        read_log(write(tmp_path / "a.csv", "time,id,dlc,d0,d1", [f"0.5,{row}"]), dbc=dbc)
    assert error.value.is_ambiguous
    path = write(tmp_path / "a.csv", "time,id (hex),dlc,d0 (hex),d1 (hex)", [f"0.5,{row}"])
    assert read_log(path, dbc=dbc)["Speed"].values == pytest.approx(48.74 if "A" in row else 50)


@pytest.mark.parametrize("kind", [pa.binary(), pa.list_(pa.uint8())])
def test_typed_frames_of_two_vehicles_are_decoded_apart(tmp_path, dbc, kind):
    data = [(bytes if kind == pa.binary() else list)(each) for each in ([136, 19], [0, 0])]
    columns = {"time": [0, 0, 0.5, 0.5], "vin": list("abab"), "id": [256] * 4}
    parquet.write_table(pa.table(columns | {"data": pa.array(data * 2, kind)}), tmp_path / "a.pq")
    trips = read_trips(tmp_path, ["Speed"], rate=2, dbc=dbc)
    assert [trip["Speed"].tolist() for trip in trips] == [[50, 50], [0, 0]]


def test_lost_precision_is_reported_until_offsets_keep_it(table):
    rows = (f"{n},{48.1 + n * 1e-6:.7f},{150_000_000 + n}" for n in ROWS)
    path, units = table("time [s],Latitude,Odometer [m]", rows), {"Latitude": "", "Odometer": "km"}
    (skipped,) = read_trips(path, units, rate=1).skipped
    assert all(f"offsets={{{name!r}" in str(skipped) for name in units)
    trips = read_trips(path, units, rate=1, offsets={"Latitude": 48.1, "Odometer": 150_000})
    assert trips[0].values == pytest.approx(np.outer(ROWS, [1e-6, 1e-3]))
    assert not trips.skipped
    with pytest.raises(SettingsError, match="offsets"):
        read_trips(path, units, rate=1, offsets={"Other": 1})


def test_ordinary_doubles_lose_no_precision(tmp_path):
    n, noise = np.arange(2000.0), np.random.default_rng(0).normal(size=2000)
    series = (
        noise,
        101_325 + noise,
        12.6 + 1e-12 * noise,
        90 - 70 * np.exp(-n / 50),
        400 + np.sin(n / 99),
        150_000 + n,
        (48 + n / 1e6).astype("f4"),
        (0.1 + n) - n,
    )
    columns = dict(zip("abcdefgh", series, strict=True))
    parquet.write_table(pa.table({"time [s]": n} | columns), tmp_path / "a.parquet")
    assert not read_trips(tmp_path, list(columns), rate=1).skipped


def test_a_faulty_database_line_is_reported_once_for_all_files(tmp_path, dbc, reports):
    dbc.write_text(dbc.read_text() + "BO_ 305419896 Other: 8 X\n")
    for name in "abc":
        write(tmp_path / f"{name}.log", f"({JUNE}.000000) can0 100#8813", [])
    (skipped,) = read_trips(tmp_path, ["Speed"], rate=1, dbc=dbc).skipped
    assert ("car.dbc, line 6" in str(skipped), "3 files" in str(skipped)) == (True, True)
    assert list(filter(None, reports)) == [skipped]


@pytest.mark.parametrize(
    ("header", "units"),
    [
        ("time（s）,車速（km/h）,b［V］,c【℃】", {"車速": "km/h", "b": "V", "c": "℃"}),  # noqa: RUF001
        ("time,a,b,c\n（s）,（km/h）,count,-", {"a": "km/h", "b": "count", "c": ""}),  # noqa: RUF001
        ("time,M,M,B\n,Temp,Load [%],Temp", {"M.Temp": "", "M.Load": "%", "B.Temp": ""}),
        (",M,,B\ntime,Temp,Load,Temp\ns,K,%,K", {"M.Temp": "K", "M.Load": "%", "B.Temp": "K"}),
    ],
)
def test_wide_brackets_and_two_header_rows_give_names_and_units(tmp_path, header, units):
    log = read_log(write(tmp_path / "log.csv", header, (f"{n / 2},1,2,3" for n in ROWS)))
    assert {name: log[name].unit for name in log.names()} == units
    assert [log[name].values.tolist() for name in units] == [[n] * 20 for n in (1, 2, 3)]
    assert (log.warnings, log.skipped_rows) == ((), 0)


def test_a_second_row_that_may_hold_names_is_pointed_out(tmp_path):
    path = write(tmp_path / "log.csv", "time,Motor,Battery\n,Temp,Temp", ["0,9,2", "0.5,9,2"])
    assert "header_line" in read_log(path).assumptions[0]
    assert read_log(path)["Motor"].values.tolist() == [9, 9]


def test_a_payload_in_a_column_named_message_is_decoded(tmp_path, dbc):
    rows = (f"0,0x100,0x8813,2,{n / 10}" for n in ROWS)
    path = write(tmp_path / "log.csv", "Bus,MessageID,Message,MessageLength,Time", rows)
    assert read_log(path, dbc=dbc)["Speed"].values.tolist() == [50] * 20
    with pytest.raises(LogError, match="raw CAN frames"):
        read_log(path)


@pytest.mark.parametrize(
    ("spelling", "unit"),
    [("M/S", "m/s"), ("oC", "degC"), ("mBar", "hPa"), ("mv", "mV"), ("VDC", "V"), ("lph", "l/h")],
)
def test_informal_spellings_are_the_same_unit(spelling, unit):
    assert conversion("x", spelling, unit) == (1, 0)
