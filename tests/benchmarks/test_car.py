"""The arithmetic of a car's projected month."""

from hetertrain_bench.cost.car import MODEL_BYTES, Trip, count_rounds, count_turns, project
from hetertrain_bench.cost.car_task import CloudEvaluated
from hetertrain_bench.cost.metered_car import Cost

MB = 1_000_000


def test_a_month_is_the_first_trip_and_the_dearest_later_one_for_each_figure() -> None:
    quiet, busy = Cost(100, 0, 0, 0), Cost(100, MB, 0, 0)
    trips = [
        Trip(Cost(200, 2 * MB, 3 * MB, 7 * MB), busy, 1, 1),
        Trip(Cost(100, MB, 0, MB), busy, 1, 1),
        Trip(Cost(100, 2 * MB, 0, 3 * MB), quiet, 1, 0),
    ]
    idle = Cost(36_000, MB, 0, 0)
    expected = {"traffic_mb": 6 + 59 * 2 + 10 + 2, "written_mb": 7 + 59 * 3}
    assert project(trips, idle, 69) == expected
    restless = [*trips, Trip(busy, busy, 100, 100)]
    assert project(restless, idle, 69) == {"traffic_mb": None, "written_mb": None}


def test_evaluation_is_charged_for_each_round_and_not_for_each_trip():
    idle, plain = Cost(100, 0, 0, 0), Trip(Cost(20, 0, MB, MB), Cost(100, 0, 0, 0), 1, 1)
    with_round = Trip(Cost(20, 0, 3 * MB, MB), plain.steady, 1, 1)

    month = project([plain] * 3, idle, 59, [with_round, with_round, plain], 14)

    assert month == {"traffic_mb": 3 + 59 + 14 * 2, "written_mb": 60}
    unmeasured = project([plain] * 3, idle, 59, [with_round, plain, plain], 14)
    assert unmeasured == {"traffic_mb": None, "written_mb": None}


def test_rounds_become_rarer_until_they_are_three_days_apart():
    assert count_rounds(20 * 86_400) == 3
    # Two more in the first trip, one on each of the days 0.5, 1, 2 and 4, and eight after that.
    assert count_rounds(260) == 2 + 4 + 8


def test_a_lone_car_on_a_plateau_has_about_one_turn_a_trip() -> None:
    assert 60 < count_turns() < 90


def test_the_model_has_404_kilobytes() -> None:
    assert sum(each.nbytes for each in CloudEvaluated().model(None).parameters()) == MODEL_BYTES
