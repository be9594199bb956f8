"""A shadow's comparison in one vehicle, and in the fleet."""

import math
import struct

import numpy as np
import pytest

from hetertrain_cloud.decisions.fleet_comparison import describe_interval, fleet_difference
from hetertrain_core.evaluation.difference import Difference
from hetertrain_core.releases.canary.shadow import Paired, Pairs


def compared(ours, theirs):
    pairs = Pairs()
    for pair in zip(ours, theirs, strict=True):
        pairs.add({"m": tuple(map(float, pair))})
        pairs.pass_time(1.0)
    restarted = Pairs.model_validate_json(pairs.model_dump_json())
    return Paired.from_bytes(restarted.paired(20).to_bytes())


def margin(found):
    return abs(found.interval[found.ratio < 1] - found.ratio)


def vehicle(change, size=1.0, noise=0.01):
    return Paired(size * (1 + change), size, size * noise, 600.0, 600)


def test_pairs_show_five_percent_although_the_error_varies_tenfold():
    rng = np.random.default_rng(1)
    errors = np.repeat(rng.uniform(0.2, 2, 60), 30)
    found = fleet_difference([compared(errors * rng.normal(0.95, 0.1, 1800), errors)])
    assert found.ratio == pytest.approx(0.95, abs=margin(found))
    assert margin(found) < 0.03


def test_a_few_seconds_of_one_manoeuvre_decide_nothing():
    found = fleet_difference([compared(np.linspace(0.5, 1, 40), np.ones(40))])
    assert margin(found) > abs(found.ratio - 1) > 0.2


def test_undefined_pairs_count_against_the_shadow_only_if_the_active_model_has_a_value():
    ones = np.ones(100)
    some = np.where(np.arange(100) % 3, 1.0, math.nan)
    assert compared(some, ones).has_failed
    assert not compared(some, some).has_failed
    assert compared(ones * math.inf, ones).has_failed


@pytest.mark.parametrize("broken", [vehicle(50.0), vehicle(-1.0), vehicle(0.0, size=1e6)])
def test_a_broken_sensor_does_not_decide_for_five_vehicles(broken):
    found = fleet_difference([broken, *(vehicle(each) for each in (-0.05, -0.06, -0.05, -0.04))])
    assert found.ratio == pytest.approx(0.95, abs=0.01)
    assert margin(found) < 0.05


def test_vehicles_that_disagree_widen_the_interval_only_if_they_stand_for_others():
    three = [vehicle(-0.34, noise=0.05), vehicle(-0.94, noise=0.1), vehicle(-0.98, noise=0.1)]
    whole, sample = fleet_difference(three, 3), fleet_difference(three, 300)
    assert 0 < whole.interval[0] < whole.interval[1] < 0.5
    assert (whole.outliers, whole.lacks_vehicles) == ((), False)
    assert [each.side for each in three] == [-1] * 3
    assert (sample.interval[1] > 1, sample.lacks_vehicles) == (True, True)


def test_equal_classifiers_with_few_misses_are_equal_in_both_directions():
    misses = np.random.default_rng(1).poisson(5, (1000, 2)).tolist()
    one, other = (
        fleet_difference([Paired(*each[::way], math.sqrt(sum(each)), 600, 600) for each in misses])
        for way in (1, -1)
    )
    assert one.ratio * other.ratio == pytest.approx(1)
    assert one.interval[0] < 1 < one.interval[1]


def test_a_harmed_tenth_is_counted_beside_the_others_gain():
    found = fleet_difference(cars := [vehicle(1.0)] * 3 + [vehicle(-0.05)] * 27)
    assert [each.side for each in cars] == [1] * 3 + [-1] * 27
    assert sorted(found.outliers) == [0, 1, 2]
    assert (found.ratio, found.overall > 0) == (pytest.approx(0.95), True)


def test_the_sign_is_right_for_negative_and_zero_means():
    assert fleet_difference([Paired(-2.1, -2.0, 0.0, 60.0, 60)]).ratio == pytest.approx(1 / 1.05)
    assert fleet_difference([Paired(0.1, 0.0, 0.0, 60.0, 60)]).ratio > 1
    assert fleet_difference([Paired(0.0, 0.0, 0.0, 60.0, 60)]).ratio == 1


def test_a_comparison_that_0_6_0_stored_is_sent_until_there_are_new_batches():
    mean = {"num": 800, "value": 1.0, "squares": 1.0}
    stored = {"actives": mean, "differences": mean, "result": [2.0, 1.0, 0.25, 800.0, 800]}
    assert Pairs.model_validate(stored).paired(20) == Paired(2.0, 1.0, 0.25, 800.0, 800)


@pytest.mark.parametrize("packed", [None, b"short", struct.pack("<4fI", 1, math.inf, 0, 1, 1)])
def test_unusable_bytes_are_no_comparison(packed):
    assert Paired.from_bytes(packed) is None


def test_an_interval_without_an_upper_bound_shows_no_number_for_it():
    one_of_many = fleet_difference([vehicle(-0.1)], 300)

    assert describe_interval(*one_of_many.interval) == "too little evidence for an interval"
    unbounded = Difference(contrast=1.5, radius=0.5)
    assert describe_interval(*unbounded.interval) == "95 % interval 3.000 or more"
