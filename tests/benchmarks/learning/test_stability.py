"""How ``bench stability`` judges its runs."""

from __future__ import annotations

from dataclasses import replace
from math import nan

import pytest

from hetertrain_bench.learning.stability.benchmark import (
    cases,
    compared_row,
    failures,
    least_squares_row,
)
from hetertrain_bench.learning.stability.run import (
    LEAST_SQUARES,
    NEAR_SECONDS,
    TASKS,
    Case,
    Outcome,
)

CASE = Case("digits", 3, False, 0, 1.0)
GOOD = Outcome(first=0.1, final=0.9, newest=0.9, worst=0.5)
SOLVED = Outcome(first=1.0, final=0.003, newest=0.003, worst=0.1)


def missed(row: dict) -> list[str]:
    return [each["figure"] for each in failures(row)]


@pytest.mark.parametrize(
    ("ours", "theirs", "figures"),
    [
        (GOOD, replace(GOOD, final=0.91), []),
        (GOOD, replace(GOOD, newest=0.93), ["lead"]),
        (replace(GOOD, worst=0.05), GOOD, ["worst_over_version_0"]),
        (Outcome(), GOOD, ["lead", "worst_over_version_0"]),
        (GOOD, Outcome(), ["lead"]),
    ],
)
def test_a_case_fails_behind_fedavg_below_version_0_or_without_values(
    ours: Outcome, theirs: Outcome, figures: list[str]
) -> None:
    assert missed(compared_row(CASE, [ours], [theirs], "10 steps")) == figures


@pytest.mark.parametrize(
    ("changes", "figures"),
    [
        ({"final": 0.0059}, []),
        ({"final": 0.0061}, ["error_ratio"]),
        ({"final": nan}, ["error_ratio"]),
        ({"worst": 1.1}, ["worst_over_version_0"]),
    ],
)
def test_least_squares_is_held_against_the_shortest_round_trip(
    changes: dict, figures: list[str]
) -> None:
    assert missed(least_squares_row(CASE, [replace(SOLVED, **changes)], [SOLVED])) == figures


@pytest.mark.parametrize("is_quick", [False, True])
def test_every_task_is_run_and_least_squares_has_its_reference(is_quick: bool) -> None:
    found = cases(is_quick=is_quick)
    exact = {case for case in found if case.task == LEAST_SQUARES}

    assert {case.task for case in found} == TASKS.keys()
    assert {replace(case, round_trip_seconds=NEAR_SECONDS) for case in exact} <= exact
