"""Schedules from a table of recorded trips."""

import pytest

from hetertrain_cloud.forecast.schedule import DAY_SECONDS as DAY
from hetertrain_core.base.errors import SettingsError, TableError
from hetertrain_lab.sim.scenario import load_scenario, parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_lab.sim.trip_table import DELAY_SECONDS_MAX, TripTable

HEAD = "vehicle,start_s,seconds\n"


@pytest.fixture
def deal(tmp_path):
    def spans(text, count=1, first_day=0, days=1, encoding="utf-8"):
        (path := tmp_path / "trips.csv").write_text(text, encoding)
        dealt = TripTable(path).deal(count, first_day, days * DAY, "1")
        return [[(trip.start, trip.end) for trip in own] for own in dealt]

    return spans


def test_trips_are_sorted_and_joined_and_the_busiest_car_is_first(deal):
    rows = "b,5,5\na,900,10\na,100,200\na,150,10\na,330,70\na,700,0\n"
    assert deal(HEAD + rows, 2) == [[(100, 400), (900, 910)], [(5, 10)]]


def test_a_spreadsheet_with_unix_times_begins_at_its_first_midnight(deal):
    text = "Vehicle;Start s;Seconds\r\nKäfer;1728000100;20,5\r\n\r\n"
    assert deal(text, encoding="utf-16") == [[(100, 120.5)]]


def test_a_table_repeats_for_further_days_and_cars(deal):
    first, copy = deal(HEAD + "a,100,10\na,86600,20\n", 2, first_day=1, days=3)
    assert first == [(200, 220), (DAY + 100, DAY + 110), (2 * DAY + 200, 2 * DAY + 220)]
    assert [round(end - start) for start, end in copy] == [10, 20, 10]
    assert 100 < copy[0][0] < 100 + DELAY_SECONDS_MAX


@pytest.mark.parametrize(
    ("text", "first_day", "message"),
    [
        (HEAD + "a,1,0\n", 0, "has no trip"),
        ("vehicle,start,seconds\na,1,2\n", 0, "no column 'start_s'"),
        (HEAD + "a,1,2\na,noon,2\n", 0, "line 3: 'start_s' is not a number"),
        (HEAD + "a,1,-2\n", 0, "trip 1: 'seconds' must be"),
        (HEAD + "a,1,2\n,1,2\n", 0, "trip 2: 'vehicle' is missing"),
        (HEAD + "a,1,2\nn/a,1,2\n", 0, "'vehicle' is missing"),
        (HEAD + "a,,2\n", 0, "is not a number: write seconds"),
        (HEAD + "a,1728000100000,2\n", 0, "in seconds"),
        (HEAD + "a,1,2\na,1e9,2\n", 0, "in seconds"),
        (HEAD + "a,1,2\n", 1, "ends on day 0"),
        (HEAD + "a,1,2\na,200000,2\n", 1, "begins during the run"),
    ],
)
def test_an_unusable_table_is_refused(deal, text, first_day, message):
    with pytest.raises(TableError, match=message):
        deal(text, first_day=first_day)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"trips": "a.csv", "schedule": {}}, "not both"),
        ({"trips_from_day": 1}, "needs trips"),
        ({"schedule": {"trips": "a.csv"}}, "unknown key"),
    ],
)
def test_keys_without_effect_are_refused(keys, message):
    with pytest.raises(SettingsError, match=message):
        parse_scenario({"name": "trips", "days": 1, "vehicles": [{"count": 1} | keys]})


def test_groups_share_the_table_beside_their_scenario(tmp_path):
    (tmp_path / "trips.csv").write_text(HEAD + "a,1,3\na,90,3\nb,9,3\n")
    group = '[[vehicles]]\ncount = 1\ntrips = "trips.csv"\n'
    (path := tmp_path / "fleet.toml").write_text("seconds = 100\n" + 2 * group)
    result = simulate(load_scenario(path), 1, is_checked=False)
    assert [each.starts for each in result.vehicles.values()] == [2, 1]
