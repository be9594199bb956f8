"""When a vehicle's link opens, in virtual time and without a broker."""

from __future__ import annotations

import random
from unittest.mock import Mock

from hetertrain_vehicle.link.link import LOOK_SECONDS, RETURN_SECONDS, VehicleLink

NUM_VEHICLES = 200
SPREAD_SECONDS = 100.0


def link() -> VehicleLink:
    """Its connections never dial, because a dialer's deadlines are in real time."""
    connection = Mock(["start", "stop"], bytes_up=0, bytes_down=0)
    made = VehicleLink(lambda *_: connection, lambda _: None)
    made.return_within(SPREAD_SECONDS)
    return made


def test_a_fleet_whose_window_opens_connects_over_the_time_that_its_aggregator_asks_for() -> None:
    random.seed(1)
    links = [link() for _ in range(NUM_VEHICLES)]
    assert all(each.may_open(0.0) for each in links), "at the start nobody waits"
    for each in links:
        each.rest(1.0, may_listen=False)
    assert all(each.may_open(2.0) for each in links), "nor after a moment"
    for each in links:
        each.rest(3.0, may_listen=False)
    open_at_once, open_in_half, open_in_all = (
        sum(each.may_open(3600.0 + seconds) for each in links)
        for seconds in (1.0, SPREAD_SECONDS / 2, SPREAD_SECONDS)
    )
    assert open_at_once < NUM_VEHICLES / 20
    assert NUM_VEHICLES / 3 < open_in_half < NUM_VEHICLES * 2 / 3
    assert open_in_all == NUM_VEHICLES


def test_a_vehicle_that_no_aggregator_has_told_yet_takes_its_turn_within_a_minute() -> None:
    random.seed(1)
    links = [link() for _ in range(NUM_VEHICLES)]
    for each in links:
        each.return_within(0.0)
        each.rest(0.0, may_listen=False)
    assert sum(each.may_open(3600.0) for each in links) < NUM_VEHICLES / 20
    assert all(each.may_open(3600.0 + RETURN_SECONDS) for each in links)


def test_a_closed_link_listens_about_hourly_for_a_short_time_and_only_where_it_may() -> None:
    random.seed(1)
    closed, listening = link(), link()
    seconds_heard, num_looks, before = 0, 0, 0
    for now in range(0, 24 * int(LOOK_SECONDS), 5):
        closed.rest(now, may_listen=False)
        listening.rest(now, may_listen=True)
        assert not closed.listens
        assert not listening.is_open
        num_looks += listening.listens and not before
        seconds_heard += 5 * listening.listens
        before = listening.listens
    listening.rest(now, may_listen=False)
    assert not listening.listens
    assert 19 <= num_looks <= 32
    assert seconds_heard <= 40 * num_looks
