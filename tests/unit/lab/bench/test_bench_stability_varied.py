"""How ``bench stability`` runs its varied tasks, and judges them against the baseline."""

from __future__ import annotations

from dataclasses import replace
from math import inf, nan

import pytest

from hetertrain_lab.bench.harness import table
from hetertrain_lab.bench.learning.stability import compared_row, failures
from hetertrain_lab.bench.learning.stability_fleets import FLEETS
from hetertrain_lab.bench.learning.stability_run import Case, Outcome, run_one
from hetertrain_lab.bench.learning.stability_tasks import RECIPES
from hetertrain_lab.bench.learning.stability_varied import BASELINE, DEFAULT, SIDES, pairs, summary

ERROR, BYTES = "error_over_baseline", "bytes_over_baseline"


def judged(
    fleet: str, *, megabytes: float = 1.0, baseline: float = 1.0, **errors: list[float]
) -> list[dict]:
    found = {}
    for task, by_seed in errors.items():
        for seed, error in enumerate(by_seed):
            found[task, fleet, DEFAULT, seed] = Outcome(final=error, megabytes=megabytes)
            found[task, fleet, BASELINE, seed] = Outcome(final=baseline, megabytes=1.0)
    return summary(found)["failures"]


def named(rows: list[dict]) -> list[tuple[str, str]]:
    return [(row["task"], row["figure"]) for row in rows]


@pytest.mark.parametrize(
    ("wide", "deep", "missed"),
    [
        ([1.10], [0.76], []),
        ([1.11], [0.5], ["wide"]),
        ([0.93], [0.92], ["all"]),
        ([0.8, 9.0, 0.9], [0.9], []),
        ([0.8, 0.8, nan], [0.5], ["wide", "all"]),
        ([0.8, 0.8, inf], [0.5], ["wide", "all"]),
    ],
)
def test_each_task_and_the_geometric_mean_have_a_limit(
    wide: list[float], deep: list[float], missed: list[str]
) -> None:
    assert named(judged("short", wide=wide, deep=deep)) == [(task, ERROR) for task in missed]


@pytest.mark.parametrize("baseline", [nan, inf, 0.0])
def test_a_baseline_without_a_usable_error_is_no_win(baseline: float) -> None:
    rows = judged("short", baseline=baseline, wide=[0.5])

    assert named(rows) == [("wide", ERROR), ("all", ERROR)]


@pytest.mark.parametrize(
    ("fleet", "megabytes", "is_missed"),
    [("short", 2.0, False), ("slow", 0.24, False), ("slow", nan, True), ("slow_mixed", 0.26, True)],
)
def test_only_fleets_with_slow_steps_must_save_bytes(
    fleet: str, megabytes: float, is_missed: bool
) -> None:
    assert named(judged(fleet, megabytes=megabytes, wide=[0.5])) == [("all", BYTES)] * is_missed


def test_failures_of_both_parts_fit_one_table() -> None:
    delay = compared_row(Case("digits", 3, False, 0, 1.0), [Outcome()], [Outcome()], "3 steps")
    rows = [*failures(delay), *judged("slow", wide=[2.0])]

    _, _, shown = table("failures", rows)

    assert len({tuple(row) for row in rows}) == 1
    assert shown[-1] == ("all", "3", "no", "0", "0.04", "slow", BYTES, "1", "0.25")


def test_every_task_is_run_and_quick_runs_a_subset() -> None:
    whole = set(pairs(is_quick=False))

    assert {task for task, _ in whole} == RECIPES.keys()
    assert set(pairs(is_quick=True)) < whole


@pytest.mark.parametrize("side", SIDES)
def test_each_side_learns_in_the_simulator(side: str) -> None:
    fleet = replace(FLEETS["gateways"], nodes=2, seconds=8)

    outcome = run_one(fleet.scenario("zero", 1, SIDES[side]), 1, early_versions=0)

    assert outcome.final < outcome.first
