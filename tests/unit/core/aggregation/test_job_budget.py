"""A job's ``megabytes_per_month`` holds back the vehicles that have used their share."""

from math import inf, nan

import pytest
from pydantic import ValidationError

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.pacing.budget import Budget
from hetertrain_core.learning.recipe import DAY
from hetertrain_core.protocol.messages import Mode
from tests.support.nodes.schedule import Cell

JANUARY, MB = 20_819, 1_000_000
"""The first day of 2027, and a day's share."""


def cell_on(day, parked=0, *, pays_continuous=True):
    cell = Cell(parked)
    cell.turns.epoch = (JANUARY + day - 0.5) * DAY
    cell.turns.spending.budget = Budget(34 * MB, 2 * MB, pays_continuous)
    return cell


@pytest.mark.parametrize(
    ("said", "mode"),
    [
        ({"spent": (JANUARY, 10 * MB), "month_bytes": 99 * MB}, Mode.TURN),
        ({"spent": (JANUARY, 10 * MB + 1)}, Mode.REST),
        ({"spent": (JANUARY + 9, MB + 1)}, Mode.REST),
        ({"spent": (JANUARY - 1, 99 * MB)}, Mode.TURN),
        ({"spent": (1 << 61, 2 * MB)}, Mode.REST),
        ({"month_bytes": 10 * MB}, Mode.TURN),
        ({"month_bytes": 11 * MB}, Mode.REST),
    ],
)
def test_each_day_of_a_count_releases_one_share(said, mode):
    cell = cell_on(10, parked=4)
    assert cell.say("a", **said) == mode
    assert cell.turns.spending.may_evaluate("a") == (mode == Mode.TURN)


def test_a_turn_and_its_evaluation_may_overdraw_the_share():
    cell = cell_on(1, parked=4)
    cell.say("a")
    assert cell.say("a", spent=(JANUARY, 2 * MB)) == Mode.TURN
    assert cell.turns.spending.may_evaluate("a")
    cell.say("a", spent=(JANUARY, 4 * MB), mode=Mode.DONE), cell.wait(1)
    assert not cell.turns.spending.may_evaluate("a")
    assert "megabytes_per_month" in cell.told["a"].reason


def test_a_car_finishes_the_evaluation_that_passes_half_of_its_share_and_begins_no_other():
    cell = cell_on(10, parked=4)
    assert cell.say("a", spent=(JANUARY, 7 * MB), spent_evaluating=6 * MB) == Mode.TURN
    assert cell.turns.spending.may_evaluate("a", has_begun=True)
    assert not cell.turns.spending.may_evaluate("a")
    cell.wait(2 * DAY), cell.say("a")
    assert cell.turns.spending.may_evaluate("a")


def test_a_depot_leaves_no_minority_training_and_resumes_at_midnight():
    cell = cell_on(1)
    for node, spent in zip("abcab", (0, 0, 0, MB + 1, MB + 1), strict=True):
        cell.say(node, spent=(JANUARY, spent))
    cell.wait(61)
    assert (cell.training(), cell.mode("c")) == ([], Mode.TURN)
    assert "holds back 2 of 3" in cell.turns.waiting_for(cell.now).text
    cell.wait(DAY / 2)
    assert cell.training() == ["a", "b", "c"]


def test_a_depot_with_a_small_budget_takes_turns():
    cell = cell_on(1, pays_continuous=False)
    assert {cell.say(node) for node in "abc"} == {Mode.TURN}
    assert "megabytes_per_month" in cell.turns.waiting_for(0.0).text


@pytest.mark.parametrize(
    "options",
    [
        *({"megabytes_per_month": value} for value in (0, -1, nan, inf)),
        *({"pacing": "fixed"}, {"pace_seconds": 5}, {"privacy": {"reports": 2, "batch_min": 2}}),
    ],
)
def test_a_budget_without_effect_is_refused(options):
    with pytest.raises(ValidationError, match="megabytes_per_month"):
        JobOptions(**{"megabytes_per_month": 50} | options)
