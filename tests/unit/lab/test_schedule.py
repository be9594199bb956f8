"""Ignition schedules, and data that arrives with them."""

from itertools import chain, pairwise

import pytest
import torch

from hetertrain._task import Node
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, UsageSchedule, plan_trips
from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.built_in import arrived
from hetertrain_lab.sim.learning.arrival import with_share
from hetertrain_lab.sim.scenario import parse_scenario


def month(seed="1", **keys):
    return plan_trips(UsageSchedule(**keys), 10, 30 * DAY_SECONDS, seed)


def minutes_a_day(trips):
    return sum(trip.end - trip.start for trip in trips) / 60 / 30


def test_by_default_a_car_makes_two_daytime_trips_of_forty_minutes_in_all():
    for trips in month():
        assert len(trips) == 60
        assert minutes_a_day(trips) == pytest.approx(40)
        assert all(6 <= t.start / 3600 % 24 < t.end / 3600 % 24 <= 22 for t in trips)
        assert all(a.end < b.start for a, b in pairwise(trips))


def test_the_seed_decides_the_trips():
    assert month() == month() != month("2")


@pytest.mark.parametrize("never", [True, False])
def test_cars_meet_unless_they_are_never_together(never):
    trips = sorted(chain(*month(never_together=never, minutes_a_day=90)), key=lambda t: t.start)
    assert all(a.end < b.start for a, b in pairwise(trips)) is never


def test_uneven_use_keeps_the_mean():
    minutes = list(map(minutes_a_day, month(unevenness=8)))
    assert (max(minutes) / min(minutes), sum(minutes)) == pytest.approx((8, 400))


def test_some_cars_are_parked_for_weeks():
    assert sorted(map(len, month(parked_share=0.3, parked_days=21))) == [18] * 3 + [60] * 7


def test_wifi_comes_at_the_end_of_some_trips():
    linked = [t for t in chain(*month(wifi_share=0.25)) if t.link_at is not None]
    assert 110 < len(linked) < 190
    assert {round(t.end - t.link_at) for t in linked} == {300}


@pytest.mark.parametrize(
    ("schedule", "more", "message"),
    [
        ({"never_together": True}, {}, "1260 minutes a day"),
        ({"minutes_a_dya": 3}, {}, "minutes_a_day"),
        ({"minutes_a_day": float("nan")}, {}, "finite"),
        ({"hours": (9, 8)}, {}, "earlier"),
        ({"wifi_minutes": 2}, {}, "needs wifi_share"),
        ({"parked_days": 2}, {}, "needs parked_share"),
        ({}, {"seconds": 5}, "not both"),
        ({}, {"days": None}, "set days"),
        ({}, {"days": -1}, "days"),
        ({}, {"learning": {"drift": 1}}, "needs arrives"),
        (None, {"learning": {"arrives": True}}, "with a schedule"),
    ],
)
def test_what_cannot_take_effect_is_refused(schedule, more, message):
    plain = {"name": "x", "days": 2, "vehicles": [{"count": 30, "schedule": schedule}]}
    with pytest.raises(SettingsError, match=message):
        parse_scenario(plain | more)


@pytest.mark.parametrize(("drift", "mean"), [(0, 500), (0.5, 210), (1, 100)])
def test_data_only_grows_and_drift_puts_low_values_first(drift, mean):
    nodes = (with_share(Node(id="a"), share, drift) for share in (0.2, 0.5, 1))
    early, later, whole = (set(arrived(node, torch.arange(1000)).tolist()) for node in nodes)
    assert early < later < whole == set(range(1000))
    assert sum(early) / 200 == pytest.approx(mean, abs=50)
