"""The rows of different sources never become one signal."""

import numpy as np
import pytest

from hetertrain import read_log, read_trips
from hetertrain_core.base.errors import LogError, SignalError
from hetertrain_vehicle.queries.reading import read_files
from tests.support.logs.tables import JUNE, ROWS, refusal


def two(labels=("a", "b"), name="", delay=0.5):
    sources = list(zip((0, delay), labels, (90, 25), strict=True))
    return [f"{JUNE + n + late},{label},{name}{v}" for n in ROWS for late, label, v in sources]


def values(path, name="Temp", **options):
    return [set(trip[name].tolist()) for trip in read_trips(path, [name], rate=2, **options)]


LAYOUTS = pytest.mark.parametrize(("rest", "name"), [("Temp", ""), ("signal,value", "Temp,")])
LABELS = pytest.mark.parametrize("labels", [("Motor", "Battery"), (1, 2)])


@pytest.mark.variations
@LAYOUTS
@LABELS
@pytest.mark.parametrize("column", ["message", "Bus", "ECU", "source"])
def test_a_message_or_a_bus_becomes_a_part_of_the_name(table, column, labels, rest, name):
    path = table(f"time,{column},{rest}", two(labels, name))
    assert read_log(path).names() == [f"{each}.Temp" for each in labels]
    assert values(path, f"{labels[1]}.Temp") == [{25}]
    with pytest.raises(SignalError, match="choose from"):
        values(path)


@pytest.mark.variations
@LAYOUTS
@pytest.mark.parametrize(
    ("column", "labels"),
    [("vehicle", "ab"), ("VIN", "ab"), ("trip", (1, 2)), ("DeviceId", (2**60, 2**60 + 1))],
)
def test_each_vehicle_has_its_own_trips(table, column, labels, rest, name):
    path = table(f"time,{column},{rest}", two(labels, name))
    assert (values(path), values(path, f"{labels[1]}.Temp")) == ([{90}, {25}], [{25}])
    assert sum(read_files(path.parent, path.name, [path.name], ["Temp"]).columns["Temp"]) == 2300


def test_an_error_quotes_no_vehicle(table):
    log = read_log(table("time,vin,Temp", two(("WVW1", "WVW2"))))
    assert set(log.sources["WVW2"]["Temp"].values) == {25}
    for name in ("Temp", "Other"):
        with pytest.raises(SignalError) as error:
            log[name]
        assert "WVW" not in str(error.value)


def test_consecutive_trips_are_cut_and_keep_their_names_and_key(table):
    path = table("time,trip_id,Temp", (f"{JUNE + n},{n // 10},{n // 10}" for n in ROWS))
    assert (read_log(path).names(), values(path)) == (["trip_id", "Temp"], [{0}, {1}])
    assert {trip.key for trip in read_trips(path, ["Temp"], rate=1)} == {str(JUNE)}


@pytest.mark.variations
@LAYOUTS
@pytest.mark.parametrize(("labels", "delay"), [("ab", 0), ("ab", 0.5), ((1, 2), 0)])
def test_sources_under_an_unknown_name_are_refused_until_it_is_passed(
    table, labels, delay, rest, name
):
    path = table(f"time,corner,{rest}", two(labels, name, delay))
    with pytest.raises(LogError, match="source_column='corner'"):
        read_log(path, ["Temp"])
    assert values(path, source_column="corner") == [{90}, {25}]
    assert len(read_log(path, source_column="")["Temp"].values) == 40


@pytest.mark.parametrize(
    ("rows", "remedy"),
    [(two((1, 2)), "source_column='k'"), (two((1, 1), delay=0), "source_column")],
)
def test_numbers_that_may_be_sources_or_a_counter_are_refused(table, rows, remedy):
    assert remedy in refusal(path := table("time,k,Temp", (f"{row}.5" for row in rows)), ["Temp"])
    assert (read_log(path).names(), remedy in read_log(path).left_out["Temp"]) == (["k"], True)
    assert len(read_log(path, source_column="")["Temp"].values) == 40


def test_a_coarse_clock_and_a_label_that_changes_no_value_are_no_sources(table):
    log = read_log(table("time,Temp", (f"{JUNE + n // 4},{n}" for n in range(80))), ["Temp"])
    assert (log["Temp"].values.tolist(), log.sources, len(log.warnings)) == ([*range(80)], {}, 1)
    path = table("time,cause,Temp", (f"{n / 10},{'ab'[n % 2]},{n}" for n in range(80)))
    assert read_log(path, ["Temp"]).warnings == ()


def test_a_date_beside_a_count_of_seconds_ends_a_trip(table):
    path = table("Date,time [s],Temp", (f"2026-06-0{1 + n // 10},{n},{n // 10}" for n in ROWS))
    assert (values(path), read_log(path).warnings) == ([{0}, {1}], ())


def test_states_counters_and_measurements_are_no_sources(table):
    noise = np.random.default_rng(0).integers(398, 402, (300, 2))
    rows = (
        f"{n / 10},{'PD'[n // 20 % 2]},{'ab'[n // 70 % 2]},{bus},{vin},"
        f"{n // 9 / 10},{n % 4},{n},{n // 20 % 2}"
        for n, (bus, vin) in enumerate(noise)
    )
    log = read_log(table("time,gear,source,Bus,Vin,Trip,counter,id,x", rows))
    assert log.names() == ["Bus", "Vin", "Trip", "counter", "id", "x"]
    assert (log.sources, log.warnings) == ({}, ())


@pytest.mark.variations
@pytest.mark.parametrize("column", ["Trip", "Device", "Session", "Sensor", "Bus"])
@pytest.mark.parametrize("states", [(1, 2, 3), ("ready", "busy", "ready")])
def test_a_state_that_changes_during_a_drive_does_not_divide_it(table, column, states):
    path = table(f"time,{column},Temp", (f"{JUNE + n},{states[n // 7]},{n // 7}" for n in ROWS))
    log = read_log(path)
    assert (values(path), log.warnings) == ([{0, 1, 2}], ())
    assert any(f"source_column={column!r}" in each for each in log.assumptions)


def test_trips_with_a_pause_between_them_are_cut_despite_a_long_hold(table):
    path = table("time,trip,Temp", (f"{JUNE + n + n // 10 * 30},{n // 10},{n // 10}" for n in ROWS))
    assert values(path, hold_seconds=100) == [{0}, {1}]
