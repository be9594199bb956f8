"""The files of different sensors never become one signal, and those of different drives do."""

import json
import shutil

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv, parquet

from hetertrain import read_trips
from hetertrain.__main__ import main
from hetertrain_bench.cost.log_files import START, write_frames
from hetertrain_core.base.errors import SignalError
from tests.support.logs.drives import DBC, frame
from tests.support.logs.tables import JUNE


def write(path, value, start=0.0, seconds=30, rate=10, column="z"):
    path.parent.mkdir(parents=True, exist_ok=True)
    steps = np.arange(seconds * rate) / rate
    table = pa.table({"time [s]": start + steps, column: value + np.sin(steps + value) / 10})
    (parquet.write_table if path.suffix == ".parquet" else csv.write_csv)(table, path)
    return path


def means(folder, name, **options):
    return [round(float(t[name].mean())) for t in read_trips(folder, [name], rate=5, **options)]


@pytest.mark.variations
@pytest.mark.parametrize("start", [0, 5000, JUNE + 0.998])
@pytest.mark.parametrize(
    ("pattern", "one", "two", "column"),
    [
        ("drive-{n}/{}.csv", "Accelerometer", "Gyroscope", "z"),
        ("drive-{n}/{}.csv", "Accelerometer", "AccelerometerUncalibrated", "z"),
        ("drive-{n}/{}.csv", "Acceleration", "Linear Acceleration", "z"),
        ("2026-06-0{n}_08-00_{}.csv", "acc", "gyro", "x"),
        ("{}_{n}.parquet", "temperature", "humidity", "value"),
        ("{}/trip{n}.csv", "gps", "obd", "Speed"),
        ("trip{n}_wheel_{}.csv", "left", "right", "speed"),
        ("{n}/{}.csv", "wheel1", "wheel2", "speed"),
        ("{n}/{}.csv", "kiihtyvyys", "gyroskooppi", "z"),
        ("{n}/{}.csv", "oil", "coolant", "Temp"),
    ],
)
def test_a_files_name_chooses_the_sensor(tmp_path, pattern, one, two, column, start):
    for n in (1, 2, 3):
        began, seconds = start + 4000 * n * (start > 1e9), 20 + 10 * n
        write(tmp_path / pattern.format(one, n=n), 10, began, seconds, 10, column)
        write(tmp_path / pattern.format(two, n=n), 40, began + 0.004, seconds, 25, column)
    with pytest.raises(SignalError, match="choose from") as error:
        means(tmp_path, column)
    names = [f"{one}.{column}", f"{two}.{column}"]
    assert f"from {', '.join(sorted(names))}, or" in str(error.value)
    assert [means(tmp_path, name) for name in names] == [[10] * 3, [40] * 3]
    readings = [read_trips(tmp_path, each, rate=5) for each in (names[:1], names[1:], names)]
    assert readings[2].windows(1)[:].mean((0, 1)).round().tolist() == [10, 40]
    first, *others = ([trip.key for trip in each] for each in readings)
    assert (len(set(first)), others) == (3, [first, first])
    assert [each.skipped for each in readings] == [()] * 3
    assert len(means(tmp_path, column, files_are_drives=True)) == 6


@pytest.mark.parametrize(
    ("one", "two", "start", "seconds", "column"),
    [
        ("Accelerometer.csv", "Gyroscope.parquet", 0, 12, "z"),
        ("acc_080001.csv", "gyro_080002.csv", 0, 30, "z"),
        ("alpha.csv", "beta.csv", 0, 30, "value"),
        ("alpha.csv", "beta.csv", JUNE, 30, "Temp"),
        ("alpha.csv", "beta.csv", JUNE, 100, "value"),
        ("imu_1.csv", "imu_2.csv", JUNE, 30, "ax"),
        ("front.csv", "rear.csv", JUNE, 100, "Temp"),
        ("coolant.csv", "oil.csv", 0, 30, "Temp"),
        ("trip_cabin.csv", "trip_outside.csv", 0, 30, "Temp"),
        ("intake/log.csv", "exhaust/log.csv", JUNE, 30, "value"),
        ("thermocouple1.csv", "thermocouple2.csv", 0, 30, "Temp"),
        ("acc_x/log.csv", "acc_y/log.csv", 0, 30, "value"),
        ("sensor_a/data.csv", "sensor_b/data.csv", JUNE, 30, "Temp"),
        ("sensor1/data.csv", "sensor2/data.csv", JUNE, 100, "Temp"),
        ("probe_a.csv", "probe_b.csv", 0, 30, "Temp"),
        ("bms/0601.csv", "mcu/0601.csv", JUNE, 100, "Temp"),
        ("driver_seat.csv", "passenger_seat.csv", JUNE, 30, "Temp"),
        ("log1.csv", "log2.csv", JUNE, 30, "Temp"),
    ],
)
def test_the_sensors_of_a_single_drive_are_noticed(tmp_path, one, two, start, seconds, column):
    write(tmp_path / one, 10, start, column=column)
    write(tmp_path / two, 40, start, seconds, column=column)
    with pytest.raises(SignalError, match="files_are_drives"):
        means(tmp_path, column)
    assert sorted(means(tmp_path, column, files_are_drives=True)) == [10, 40]


@pytest.mark.parametrize(
    ("names", "value", "late"),
    [
        ("node1 node2", 85, 0),
        ("1 2", 85, 0),
        ("node1 node2", 21, 0),
        ("a b", 85, 10),
        ("unit-0017 unit-0230", 85, 10),
        ("kanal kanal_2", 85, 0),
    ],
)
def test_dated_files_of_one_folder_with_unlike_values_are_two_signals(tmp_path, names, value, late):
    one, two = names.split()
    write(tmp_path / "drive" / f"{one}.csv", 20, JUNE, column="Temp")
    write(tmp_path / "drive" / f"{two}.csv", value, JUNE + late, column="Temp")
    with pytest.raises(SignalError, match=rf"{two}\.Temp"):
        means(tmp_path, "Temp")
    assert means(tmp_path, f"{two}.Temp") == [value]
    assert means(tmp_path, "Temp", files_are_drives=True) == [20, value]


def test_files_whose_drives_alternate_are_all_read(tmp_path):
    for name, days in (("short", (0, 2, 4)), ("long", (1, 3))):
        rows = (f"{JUNE + 86_400 * day + n},{1000 * day}\n" for day in days for n in range(20))
        (tmp_path / f"{name}.csv").write_text("time,Odometer\n" + "".join(rows))
    assert sorted(means(tmp_path, "Odometer")) == [0, 1000, 2000, 3000, 4000]


def test_drives_of_a_logger_whose_clock_restarts_at_one_date_are_all_read(tmp_path):
    for n in range(3):
        speeds = 50 + 30 * np.sin(np.arange(100 + 40 * n) / (5 + n))
        table = pa.table({"time [s]": JUNE + np.arange(len(speeds)), "Speed": speeds})
        csv.write_csv(table, tmp_path / f"LOG{n:03}.csv")
    assert len(means(tmp_path, "Speed")) == 3


def test_such_drives_may_have_unlike_values(tmp_path):
    for n in range(3):
        write(tmp_path / f"LOG{n:03}.csv", 90 - 20 * n, JUNE, 30 + 20 * n, column="SoC")
    assert sorted(means(tmp_path, "SoC")) == [50, 70, 90]


@pytest.mark.parametrize("suffix", ["log", "asc", "blf"])
def test_two_buses_may_have_a_file_each(tmp_path, suffix):
    (dbc := tmp_path / "car.dbc").write_text(DBC)
    for bus, late in ((7, 0), (8, 0.25)):
        frames = [frame(late + t, 4, [bus, 0]) for t in range(20)]
        write_frames(tmp_path / f"can{bus}.{suffix}", frames)
    with pytest.raises(SignalError, match=r"can7\.Speed, can8\.Speed"):
        means(tmp_path, "Speed", dbc=dbc)
    (trip,) = read_trips(tmp_path, ["can8.Speed", "can7.Speed"], rate=4, dbc=dbc)
    assert (trip.start, trip.values[0].tolist()) == (START + 0.25, [8, 7])


@pytest.mark.parametrize(
    ("names", "start", "column"),
    [
        ("trip1 trip2 trip3", 0, "z"),
        ("accel_1 accel_2", 0, "z"),
        ("drive1/Accelerometer drive2/Accelerometer", 0, "z"),
        ("city highway", 0, "Speed"),
        ("alice bob", 0, "Speed"),
        ("alice_0601 bob_0602", 0, "x"),
        ("left_turn right_turn", 0, "Speed"),
        ("high_speed light_traffic", 0, "Speed"),
        ("alice/log bob/log", JUNE, "z"),
        ("car_a car_b", JUNE, "Speed"),
        ("car1 car2", JUNE, "z"),
        ("bus_12 bus_14", JUNE, "Speed"),
        ("veh_1 veh_2", JUNE, "Speed"),
        ("taxi12 taxi14", JUNE, "Speed"),
        ("model_x model_y", 0, "Speed"),
        ("WVWZZZ1KZAW000001 WVWZZZ1KZAW000002", JUNE, "Speed"),
        ("00000001-60FEB8E3 00000002-60FEB68B", JUNE, "Speed"),
    ],
)
def test_drives_that_cover_the_same_time_are_all_read(tmp_path, names, start, column):
    for n, name in enumerate(names := names.split()):
        write(tmp_path / f"{name}.csv", 10 * n, start, column=column)
    assert sorted(means(tmp_path, column)) == [10 * n for n in range(len(names))]


@pytest.mark.parametrize("names", ["golf polo", "B-AB-123 M-XY-77", "leader follower"])
def test_cars_that_drive_at_the_same_time_are_all_read_whatever_their_names(tmp_path, names):
    for n, name in enumerate(names.split()):
        write(tmp_path / f"{name}.csv", 50 + n / 10, JUNE, column="Speed")
    assert means(tmp_path, "Speed") == [50, 50]


def test_routes_with_like_values_copies_and_rotated_files_are_all_read(tmp_path):
    write(tmp_path / "a" / "city.csv", 10)
    write(tmp_path / "a" / "highway.csv", 10.05)
    shutil.copy(write(tmp_path / "b" / "drive.csv", 10, JUNE), tmp_path / "b" / "drive backup.csv")
    write(tmp_path / "b" / "export.parquet", 10, JUNE, 20)
    for n in range(3):
        write(tmp_path / "c" / f"can{n}.csv", 10, JUNE + 900 + 28 * n)
    assert means(tmp_path, "z") == [10] * 8


def test_a_qualifier_fits_every_drive_of_its_sensor(tmp_path):
    for value, name in enumerate(("gyro", "gyro_evening", "Gyro 2", "gyro_uncalibrated", "gyros")):
        write(tmp_path / f"{name}.csv", value, seconds=10 + 5 * value)
    assert sorted(means(tmp_path, "gyro.z")) == [0, 1, 2]


def test_a_name_within_the_files_wins_over_their_names(tmp_path):
    for name, value in (("motor_hot", 1), ("battery_hot", 2)):
        rows = "".join(f"{t},{value},5\n" for t in range(10 * value))
        (tmp_path / f"{name}.csv").write_text(f"time [s],motor.T,battery.T\n{rows}")
    trips = read_trips(tmp_path, ["motor.T", "battery.T"], rate=1)
    assert [trip.values[0].tolist() for trip in trips] == [[2, 5], [1, 5]]


def test_joined_files_follow_changes_and_a_damaged_one_costs_only_its_drive(tmp_path):
    for n in (1, 2):
        write(tmp_path / f"{n}" / "acc.csv", 10)
        write(tmp_path / f"{n}" / "gps.csv", 40, rate=1, column="speed")
    with pytest.raises(SignalError, match="put each file's name first"):
        read_trips(tmp_path, ["z", "speed"], rate=5)
    with pytest.raises(SignalError, match=r"gps\.csv: .* did you mean gps\.speed"):
        read_trips(tmp_path, ["gps.sped"], rate=5)
    assert len(read_trips(tmp_path, ["acc.z", "gps.speed"], rate=5)) == 2
    write(tmp_path / "1" / "gps.csv", 70, rate=1, column="speed")
    (tmp_path / "2" / "gps.csv").write_bytes(b"")
    trips = read_trips(tmp_path, ["acc.z", "gps.speed"], rate=5)
    assert [trip.at(3.05, exact=True).round().tolist() for trip in trips] == [[10, 70]]
    assert ["gps.csv" in each.reason for each in trips.skipped] == [True]


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        ([], {"Accelerometer.z": 10, "Gyroscope.z": 40, "speed": 70}),
        (["--signal=z"], {"Accelerometer.z": 10, "Gyroscope.z": 40}),
        (["--signal=Gyroscope.z"], {"Gyroscope.z": 40}),
    ],
)
def test_data_show_lists_each_sensors_signal(tmp_path, capsys, words, shown):
    for drive in ("monday", "tuesday"):
        write(tmp_path / drive / "Accelerometer.csv", 10)
        write(tmp_path / drive / "Gyroscope.csv", 40)
        write(tmp_path / drive / "Location.csv", 70, column="speed")
    assert main(["data", "show", str(tmp_path), "--json", *words]) == 0
    signals = json.loads(capsys.readouterr().out)["signals"]
    assert {each["name"]: round(each["mean"]) for each in signals} == shown
