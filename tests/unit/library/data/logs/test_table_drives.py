"""The laps of one drive, and the parts of one vehicle, stay on one side of the split."""

import pytest

from hetertrain import read_log, read_trips
from tests.support.logs.tables import JUNE, ROWS, write

LAPS = [(lap, 300 * lap + n, n / 2) for lap in range(3) for n in range(300)]
"""Each row's lap, number and time within the lap."""


def keys(path, **options):
    return {trip.key for trip in read_trips(path, ["x"], rate=2, **options)}


@pytest.mark.variations
@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("Total time", lambda row: row / 2),
        ("Session Time [ms]", lambda row: 500 * row + 70_000),
        ("GPS time", lambda row: f"10:{row // 120:02}:{row // 2 % 60:02}"),
        ("Lap #", lambda row: row // 300 + 1),
        ("lap", lambda row: ("out", "fast", "in")[row // 300]),
        ("LapCount", lambda row: max(0, row - 2) // 300),
    ],
)
def test_a_time_that_restarts_at_each_lap_goes_on_counting(table, name, cell):
    path = table(f"Time,{name},x", (f"{t},{cell(row)},{row}" for _, row, t in LAPS))
    (trip,) = read_trips(path, ["x"], rate=2)
    assert trip["x"].tolist() == list(range(900))


def test_the_laps_of_a_long_table_keep_its_signals_aligned(table):
    rows = (f"{t},{lap},{name},{row}" for name in "xy" for lap, row, t in LAPS)
    (trip,) = read_trips(table("time,lap,name,value", rows), ["x", "y"], rate=2)
    assert trip["x"].tolist() == trip["y"].tolist() == list(range(900))


def test_a_missing_lap_ends_a_trip_but_not_the_drive(table):
    path = table("lap time,lap,x", (f"{t},{lap * lap},{row}" for lap, row, t in LAPS))
    trips = read_trips(path, ["x"], rate=2)
    assert (len(trips), len(keys(path)), len(keys(path, source_column="lap"))) == (2, 1, 1)


@pytest.mark.parametrize(
    ("name", "cell"),
    [("lap", lambda _: 1), ("Total time", lambda row: row // 300 * 9000 + row / 2)],
)
def test_drives_that_each_count_from_zero_stay_apart(table, name, cell):
    path = table(f"Time,{name},x", (f"{t},{cell(row)},{row}" for _, row, t in LAPS))
    assert (len(keys(path)), read_log(path)["x"].times.max()) == (3, 149.5)


def blocks(labels, start, name=""):
    return [f"{start + n},{each},{name}{k + n / 64}" for k, each in enumerate(labels) for n in ROWS]


@pytest.mark.variations
@pytest.mark.parametrize(("rest", "name"), [("x", ""), ("name,value", "x,")])
@pytest.mark.parametrize(
    ("column", "labels", "start"),
    [("wheel", ("left", "right"), 0), ("axle", (1, 2), JUNE), ("where", "abc", JUNE)],
)
def test_simultaneous_sources_in_blocks_are_one_drive(table, column, labels, start, rest, name):
    path = table(f"time [s],{column},{rest}", blocks(labels, start, name))
    assert len(read_trips(path, ["x"], rate=2)) == len(labels)
    assert len(keys(path)) == len(keys(path, source_column=column)) == 1


def test_simultaneous_sources_that_take_turns_are_one_drive(table):
    rows = sorted(blocks("ab", 10), key=lambda row: row[:2])
    assert len(keys(table("time [s],where,x", rows), source_column="where")) == 1


@pytest.mark.parametrize(("column", "start"), [("vehicle", JUNE), ("driver", JUNE), ("setup", 0)])
def test_vehicles_and_runs_of_the_same_time_stay_apart(table, column, start):
    path = table(f"time [s],{column},x", blocks("abc", start))
    assert len(keys(path)) == len(keys(path, source_column=column)) == 3


def test_each_vehicle_and_day_keeps_its_wheels_together(tmp_path):
    rows = [
        f"{JUNE + day * 86_400 + n},{car},{wheel},{n + ord(car) + ord(wheel)}"
        for car in "ab"
        for wheel in "lr"
        for day in (0, 1)
        for n in ROWS
    ]
    trips = read_trips(write(tmp_path / "a.csv", "time,vehicle,wheel,x", rows), ["x"], rate=1)
    found = [trip.key for trip in trips]
    assert [found.index(key) for key in found] == [0, 1, 0, 1, 4, 5, 4, 5]
