"""Numbers that spell a time are read as that time, and a count of seconds stays a count."""

import pytest

from hetertrain import read_log, read_trips
from tests.support.logs.tables import JUNE, refusal, write

JUNE_DAYS = 46174


def packed(seconds, form="06.0f"):
    seconds %= 86_400
    return format(seconds // 3600 * 10_000 + seconds % 3600 // 60 * 100 + seconds % 60, form)


def times(path, **options):
    return read_log(path, **options)["x"].times.tolist()


@pytest.mark.parametrize(
    ("start", "step", "form"),
    [
        pytest.param(7 * 3600 + 3570, 1, "06.0f", id="over an hour"),
        pytest.param(7 * 3600 + 3570, 0.25, "09.2f", id="fractions"),
        pytest.param(3 * 3600 + 45, 0.5, ".1f", id="no leading zero"),
        pytest.param(86_400 - 25, 1, ".0f", id="over midnight"),
        pytest.param(15 * 3600, 10, ".0f", id="slow"),
        pytest.param(8 * 3600 + 5, 0.125, "010.3f", id="within a minute"),
    ],
)
def test_hhmmss_gives_one_trip(table, start, step, form):
    true = [start + n * step for n in range(240)]
    path = table("utc,x", (f"{packed(each, form)},1" for each in true), dtype={"utc": str})
    assert times(path) == true
    trips = read_trips(path, ["x"], rate=1, hold_seconds=20)
    assert (len(trips), trips.skipped) == (1, ())


@pytest.mark.parametrize(
    ("header", "stamp"),
    [
        ("Time (hhmmss),x", packed),
        ("time [HHMMSS.ss],x", lambda t: packed(t, "09.2f")),
        ("time_hhmmss,x", packed),
        ("time,x\nhhmmss,V", packed),
        ("time [hhmmssmmm],x", lambda t: packed(t) + "000"),
    ],
)
def test_a_heading_may_state_hhmmss(tmp_path, header, stamp):
    true = [50_400, 50_460, 54_000]
    assert times(write(tmp_path / "a.csv", header, (f"{stamp(t)},1" for t in true))) == true


def test_hhmmss_may_have_milliseconds_decimal_commas_pauses_and_a_date(tmp_path):
    true = [*range(50_430, 50_500), *range(57_000, 57_100)]
    for form in ("{}000", "{},00"):
        rows = (f"2026-06-01;{form.format(packed(t))};1" for t in true)
        assert times(write(tmp_path / "a.csv", "date;time;x", rows)) == [JUNE + t for t in true]


@pytest.mark.parametrize(
    "true",
    [
        pytest.param(range(60), id="one minute"),
        pytest.param(range(71_530, 71_700), id="through 60"),
        pytest.param([*range(45), *range(120, 150)], id="a gap"),
    ],
)
def test_a_count_of_seconds_stays_one(table, true):
    true = [each + half for each in true for half in (0, 0.5)]
    assert times(table("time,x", (f"{each},1" for each in true))) == true


def test_numbers_that_fit_both_ways_are_refused_until_an_argument_settles_it(table):
    path = table("time,x", (f"{141_510 + n / 2},1" for n in range(20)))
    assert "HHMMSS: pass time_unit" in refusal(path)
    assert times(path, time_format="%H%M%S.%f")[:2] == [51_310, 51_310.5]
    assert times(path, time_unit="s")[0] == 141_510
    path = table("time,x", (f"{n},1" for n in (*range(30, 60), *range(100, 130))))
    assert "HHMMSS: pass time_unit" in refusal(path)
    assert times(path, time_unit="s")[-1] == 129


def test_hhmmss_under_a_heading_in_seconds_is_refused(table):
    path = table("time [s],x", (f"{packed(50_000 + n)},1" for n in range(99)))
    assert "HHMMSS: pass time_unit" in refusal(path)
    assert times(path, time_format="%H%M%S")[0] == 50_000


def test_times_of_day_with_dots_are_no_dates_and_a_constant_date_is_no_time(table):
    assert times(table("time,x", (f"11.05.{n},1" for n in range(20, 40))))[0] == 39_920
    rows = (f"10626,{packed(55 + n)},1" for n in range(99))
    assert times(table("date,utc,x", rows, dtype={"utc": str}))[-1] == 153


def test_hhmmss_of_whole_minutes_names_its_pattern(table):
    assert "'%H%M%S'" in refusal(path := table("time,x", (f"14{n:02}00,1" for n in range(20))))
    assert times(path, time_format="%H%M%S")[:2] == [50_400, 50_460]


@pytest.mark.parametrize(
    ("name", "step"),
    [("time", 0.1), ("time", 1), ("time", 7), ("time", 600), ("Date", 21_600), ("Date", 86_400)],
)
@pytest.mark.parametrize("mark", ".,")
def test_a_spreadsheets_days_are_dates(tmp_path, name, step, mark):
    true = [30_000 * (step < 1000) + n * step for n in range(30)]
    rows = (f"{JUNE_DAYS + t / 86_400:.10f};1".replace(".", mark) for t in true)
    path = write(tmp_path / "a.csv", f"{name};x", rows)
    if unit := "days" if step == 600 else None:  # In seconds, that is 144 rows a second.
        assert "pass time_unit" in refusal(path)
    assert [each - JUNE for each in times(path, time_unit=unit)] == pytest.approx(true, abs=1e-4)


def test_a_spreadsheets_times_of_day_are_added_to_its_dates(table):
    true = range(86_390, 86_410)
    rows = (f"{JUNE_DAYS + t // 86_400},{t % 86_400 / 86_400:.10f},1" for t in true)
    log = read_log(table("Date,Time,x", rows))
    assert (log.names(), (log["x"].times - JUNE).tolist()) == (["x"], list(true))


@pytest.mark.parametrize(
    ("start", "step"), [(46_174, 0.01), (46_174, 0.5), (0.25, 1e-4), (0, 1 / 44_100), (0, 0.001)]
)
def test_fine_seconds_are_no_days(table, start, step):
    true = [start + n * step for n in range(50)]
    assert times(table("time,x", (f"{each:.9f},1" for each in true))) == pytest.approx(
        true, abs=1e-8
    )


def test_day_numbers_beside_a_count_of_seconds_are_pointed_out(table):
    log = read_log(table("time [s],date", [f"0,{JUNE_DAYS}", f"1,{JUNE_DAYS}"]))
    assert (log["date"].times.tolist(), log["date"].values[0]) == ([0, 1], JUNE_DAYS)
    assert "'date'" in log.assumptions[0]


def test_a_date_without_separators_may_precede_the_time(table):
    assert times(table("time,x", ["20260601-00:00:01.500,1"])) == [JUNE + 1.5]


def test_times_that_may_be_hours_and_minutes_are_refused(tmp_path):
    rows = "".join(f"{9 + minute // 60:02}{minute % 60:02},1\n" for minute in range(200))
    (path := tmp_path / "a.csv").write_text(f"time,x\n{rows}")

    assert "time_format" in refusal(path)
    assert times(path, time_format="%H%M")[59:61] == [9 * 3600 + 59 * 60, 10 * 3600]
