"""A table gives the right time, or names the argument that settles it."""

from datetime import date, time

import pyarrow as pa
import pytest
from pyarrow import parquet

from hetertrain import read_log, read_trips
from hetertrain_core.base.errors import LogError, NoDataError, SettingsError
from tests.support.logs.tables import JUNE, ROWS, refusal, write


@pytest.mark.variations
@pytest.mark.parametrize(
    "stamp",
    [
        "13/06/2026 14:00:{:02}",
        "6/13/2026 2:00:{:02} PM",
        "6/13/26, 2:00:{:02}\u202fp.m.",
        "13.06.26 14:00:{:02}",
        "13.6.2026 14.00.{:02}",
        "13-06-2026 14:00:{:02}:000",
        "2026.06.13 14:00:{:02},0",
        "2026-06-13_14-00-{:02}",
        "2026-06-13 14.00.{:02}",
        "2026-06-13 02:00:{:02} PM",
        "2026-06-13 16:00:{:02} +0200",
        "2026-06-13 14:00:{:02} UTC",
        "20260613T1400{:02}Z",
        "13-Jun-2026 14:00:{:02}.000",
        "13-juin-2026 14:00:{:02}",
        "13-giu.-2026 14:00:{:02}",
        "13-июн.-2026 14:00:{:02}",
        "13-6月-2026 14:00:{:02}",
        "June 13, 2026 2:00:{:02} pm",
        "Sat Jun 13 16:00:{:02} GMT+02:00 2026",
        "Sat Jun 13 10:00:{:02} EDT 2026",
    ],
)
def test_common_dates_are_read_under_any_name(table, stamp):
    log = read_log(table("Speed,when", (f'{n},"{stamp.format(n)}"' for n in ROWS)))
    assert (log["Speed"].times - JUNE - (12 * 24 + 14) * 3600).tolist() == list(ROWS)


@pytest.mark.parametrize("name", ["T", "t", "Ts", "T [°C]"])
@pytest.mark.parametrize("start", [0, 20.5])
def test_dates_beat_a_temperature_with_a_short_name(table, name, start):
    rows = (f"2026-06-01 00:00:{n:02},{start + n / 10},{n}" for n in ROWS)
    (trip,) = read_trips(table(f"recorded_at,{name},Speed", rows), ["Speed", name], rate=1)
    assert (trip.start, trip["Speed"].tolist()) == (JUNE, list(ROWS))


@pytest.mark.parametrize("factor", [1, 1000])
def test_unix_times_beat_a_temperature_too(table, factor):
    log = read_log(table("logged,t", (f"{(JUNE + n) * factor},{20 + n / 10}" for n in ROWS)))
    assert (log["t"].times - JUNE).tolist() == list(ROWS)


def test_a_short_name_that_advances_like_the_dates_stays_the_time(table):
    path = table("at,t,Speed", (f"2026-06-01 10:00:{n // 2:02},{n / 2},{n}" for n in ROWS))
    (trip,) = read_trips(path, ["Speed"], rate=2)
    assert (trip.key, len(trip)) == (f"{path.name}@0", 20)


@pytest.mark.parametrize("day", ["2026-06-0{}", "0{}.06.2026", "2026060{}", "2026-06-0{} 00:00:00"])
def test_a_column_of_dates_separates_days_and_keeps_the_first_key(table, day):
    path = table("Date,Time,Speed", (f"{day.format(1 + n // 10)},08:00:{n:02},1" for n in ROWS))
    one, two = read_trips(path, ["Speed"], rate=1)
    assert (one.start - JUNE, two.start - JUNE) == (8 * 3600, 32 * 3600 + 10)
    assert two.key != one.key == f"{path.name}@480"


@pytest.mark.parametrize(
    ("header", "before", "after", "day"),
    [
        ("Date,Time", "2026-06-01,23:59:5{}", "2026-06-02,00:00:0{}", JUNE),
        ("Date,Time", "2026-06-01,23:59:5{}", "2026-06-01,00:00:0{}", JUNE),
        ("Date,Time", "06/01/2026,11:59:5{} PM", "06/02/2026,12:00:0{} AM", JUNE),
        ("time", "01/06/2026 23:59:5{}", "02/06/2026 00:00:0{}", JUNE),
        ("Date,Time", "46174,23:59:5{}", "46175,00:00:0{}", JUNE),
        ("time", "23:59:5{}", "00:00:0{}", 0),
        ("SECONDS", "8639{}", "{}", 0),
    ],
)
def test_a_drive_over_midnight_is_one_trip(table, header, before, after, day):
    rows = (f"{each.format(n)},50" for each in (before, after) for n in range(10))
    (trip,) = read_trips(table(f"{header},Speed", rows), ["Speed"], rate=1)
    assert (trip.start, len(trip)) == (day + 86_390, 20)


def test_parquet_types_of_date_and_time_are_added(tmp_path):
    columns = {
        "date": [date(2026, 6, 1), date(2026, 6, 2)],
        "time": [time(1), time(2)],
        "x": [1, 2],
    }
    parquet.write_table(pa.table(columns), path := tmp_path / "a.parquet")
    assert (read_log(path)["x"].times - JUNE).tolist() == [3600, 26 * 3600]


def test_times_of_day_stay_readable_beside_an_ambiguous_date(table):
    path = table("Date,Time,x", (f"01/06/2026,00:00:{n:02},1" for n in ROWS))
    assert read_log(path)["x"].times[0] == 0
    for order in ("dmy", "%d/%m/%Y %H:%M:%S"):
        assert read_log(path, time_format=order)["x"].times[0] == JUNE


@pytest.mark.parametrize(
    ("name", "stamp", "argument", "value", "start"),
    [
        ("time", "01/06/2026 00:00:{:02}".format, "time_format", "dmy", JUNE),
        ("time", "06/01/2026 00:00:{:02}".format, "time_format", "mdy", JUNE),
        ("time", "2026/152 0h0m{}".format, "time_format", "%Y/%j %Hh%Mm%S", JUNE),
        ("time", "{}000".format, "time_unit", "ms", 0),
        ("time [ticks]", lambda n: n / 86400 + 3, "time_unit", "days", 3 * 86400),
        ("tick [s]", str, "time_column", "Tick", 0),
    ],
)
def test_a_refusal_names_the_argument_that_settles_it(table, name, stamp, argument, value, start):
    path = table(f"{name},x", (f"{stamp(n)},1" for n in ROWS))
    with pytest.raises(LogError, match=argument):
        read_log(path)
    assert (read_log(path, **{argument: value})["x"].times - start).tolist() == list(ROWS)


@pytest.mark.parametrize(("first", "step"), [(0, 1), (0.25, 2)])
def test_a_doubtful_unit_is_refused_and_the_cache_tells_units_apart(table, first, step):
    path = table("time,x", (f"{first + n * step},1" for n in ROWS))
    for _ in range(2):
        with pytest.raises(NoDataError, match="pass time_unit"):
            read_trips(path, ["x"], rate=1000)
    trips = read_trips(path, ["x"], rate=1000, time_unit="ms")
    assert (trips.seconds, trips.skipped) == (pytest.approx(0.02 * step, rel=0.1), ())


@pytest.mark.parametrize("header", ["time,clock,x", "time,Uhrzeit,x", "T,clock,x"])
def test_another_clock_settles_the_unit(table, header):
    log = read_log(table(header, (f"{n},08:00:{n:02},1" for n in ROWS)))
    assert log["x"].times.tolist() == list(ROWS)
    assert "time_unit" in refusal(table("time,clock,x", (f"{n},08:00:00,1" for n in ROWS)))


@pytest.mark.parametrize(
    ("header", "row", "settled"),
    [
        ("x,T", lambda n: f"1,{n / 10}", {"time_column": "T"}),
        ("time,x", lambda n: f"{JUNE + 420 * n},1", {"time_unit": "s"}),
        ("Date,Time,x", lambda n: f"0{1 + n // 10}/06/2026,08:00:{n:02},1", {"time_format": "dmy"}),
    ],
)
def test_a_doubtful_time_is_refused(table, header, row, settled):
    assert f"pass {min(settled)}" in refusal(path := table(header, map(row, ROWS)))
    assert len(read_log(path, **settled)["x"].times) == len(ROWS)


def test_only_an_ambiguous_file_with_the_signals_is_an_error_in_a_folder(tmp_path):
    write(tmp_path / "a.csv", "time,x", ["0,1", "1,1"])
    write(tmp_path / "b.csv", "time,note", ["0,1", "1,1"])
    write(tmp_path / "c.csv", "time [s],x", ["0,1", "1,1"])
    (tmp_path / "d.parquet").write_bytes(b"cut")
    trips = read_trips(tmp_path, ["x"], rate=1)
    assert (len(trips), [each.is_ambiguous for each in trips.skipped]) == (1, [True, False, False])


@pytest.mark.parametrize("date", ["", "2026-06-01 "])
@pytest.mark.parametrize("step", [5, 45, 125, 330])
@pytest.mark.parametrize("spell", [str, "{:03}".format, lambda n: f"{n:03}".rstrip("0") or "0"])
def test_milliseconds_may_lack_their_leading_zeros(tmp_path, date, step, spell):
    true = range(0, 40 * step, step)
    rows = (f"{date}00:00:{n // 1000:02}.{spell(n % 1000)},1" for n in true)
    times = read_log(write(tmp_path / "a.csv", "time,x", rows))["x"].times
    assert (times - times[0]) * 1000 == pytest.approx(true, abs=0.01)


@pytest.mark.parametrize(("step", "factor"), [(600, 1), (3600, 1000)])
def test_unix_times_may_be_far_apart(table, step, factor):
    log = read_log(table("time,x", (f"{(JUNE + n * step) * factor},1" for n in ROWS)))
    assert (log["x"].times[1], log.warnings) == (JUNE + step, ())


def test_an_argument_takes_effect_or_says_why_not(tmp_path):
    path = write(tmp_path / "a.csv", "time [s],x", ["0,1"])
    for name in ("time_unit", "time_format", "time_column", "source_column"):
        for value in ("other", 3):
            with pytest.raises(SettingsError, match=name):
                read_log(path, **{name: value})
    log = read_log(write(path, "time [s],x", ["2,1"]), time_unit="ms")
    assert (log["x"].times[0], ["time_unit" in each for each in log.warnings]) == (2, [True])
    with pytest.raises(SettingsError, match="time_unit"):
        read_trips(write(tmp_path / "a.log", "", []), ["x"], rate=1, time_unit="ms")


def test_a_first_row_of_data_is_not_quoted_as_names(tmp_path):
    with pytest.raises(LogError, match="header_line") as error:
        read_log(write(tmp_path / "a.csv", "0.5,48.137", ["1.5,48.138"]))
    assert "48.137" not in str(error.value)
