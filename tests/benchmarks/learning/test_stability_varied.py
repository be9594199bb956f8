"""How ``bench stability`` runs its varied tasks, and judges them against the baseline."""

from __future__ import annotations

from dataclasses import replace
from math import inf, nan

import pytest

from hetertrain_bench.harness import table
from hetertrain_bench.learning.stability.benchmark import compared_row, failures
from hetertrain_bench.learning.stability.fleets import FLEETS
from hetertrain_bench.learning.stability.run import Case, Outcome, run_one
from hetertrain_bench.learning.stability.tasks import RECIPES
from hetertrain_bench.learning.stability.varied import (
    BASELINE,
    DEFAULT,
    SIDES,
    pairs,
    run_task,
    summary,
)
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.learning.recipe import RECIPE

ERROR, BYTES = "error_over_baseline", "bytes_over_baseline"


def judged(
    fleet: str,
    *,
    megabytes: float = 1.0,
    baseline: float = 1.0,
    is_quick: bool = False,
    **errors: list[float],
) -> list[dict]:
    found = {}
    for task, by_seed in errors.items():
        for seed, error in enumerate(by_seed):
            found[task, fleet, DEFAULT, seed] = Outcome(final=error, megabytes=megabytes)
            found[task, fleet, BASELINE, seed] = Outcome(final=baseline, megabytes=1.0)
    return summary(found, is_quick=is_quick)["failures"]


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


@pytest.mark.parametrize("fleet", ["turns_10", "turns_100"])
@pytest.mark.parametrize(
    ("lora", "deep", "megabytes", "missed"),
    [
        (1.03, 0.75, 1.0, []),
        (1.04, 0.5, 1.0, [("lora", ERROR)]),
        (0.89, 0.88, 1.0, [("all", ERROR)]),
        (0.5, 0.5, 1.01, [("all", BYTES)]),
    ],
)
def test_fleets_in_turns_have_limits_of_their_own(
    fleet: str, lora: float, deep: float, megabytes: float, missed: list[tuple[str, str]]
) -> None:
    assert named(judged(fleet, megabytes=megabytes, lora=[lora], deep=[deep])) == missed


@pytest.mark.parametrize(("fleet", "error"), [("turns_quick", 1.04), ("slow", 1.11)])
def test_a_quick_run_is_judged_by_its_tasks_alone(fleet: str, error: float) -> None:
    assert named(judged(fleet, megabytes=2.0, is_quick=True, lora=[error])) == [("lora", ERROR)]


def test_tasks_and_fleets_give_the_ratio_of_local_steps() -> None:
    steps = {("deep", DEFAULT): 80, ("lora", DEFAULT): 20}
    found = {
        (task, "turns_10", side, 1): Outcome(steps=steps.get((task, side), 10))
        for task in ("deep", "lora")
        for side in SIDES
    }

    tables = summary(found)

    ratios = [row["steps_over_baseline"] for row in (*tables["tasks"], *tables["fleets"])]
    assert ratios == pytest.approx([8, 2, 4])


def test_failures_of_both_parts_fit_one_table() -> None:
    delay = compared_row(Case("digits", 3, False, 0, 1.0), [Outcome()], [Outcome()], "3 steps")
    rows = [*failures(delay), *judged("slow", wide=[2.0])]

    _, _, shown = table("failures", rows)

    assert len({tuple(row) for row in rows}) == 1
    assert shown[-1] == ("all", "3", "no", "0", "0.04", "slow", BYTES, "1", "0.25")


def test_every_task_is_run_and_quick_adds_only_its_small_fleet() -> None:
    whole = set(pairs(is_quick=False))

    assert {task for task, _ in whole} == RECIPES.keys()
    assert set(pairs(is_quick=True)) - whole == {("lora", "turns_quick")}


@pytest.mark.parametrize("side", SIDES)
def test_each_side_learns_in_the_simulator(side: str) -> None:
    fleet = replace(FLEETS["gateways"], nodes=2, seconds=8)

    outcome = run_one(fleet.scenario("zero", 1, SIDES[side]), 1, early_versions=0)

    assert outcome.final < outcome.first


def test_the_baseline_in_turns_learns_from_short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = replace(FLEETS["turns_10"], seconds=DAY_SECONDS / 2)
    monkeypatch.setitem(FLEETS, "turns_10", fleet)

    outcome = run_task("zero", "turns_10", BASELINE, 1)

    assert outcome.final < outcome.first
    assert 0 < outcome.steps <= outcome.versions * RECIPE.schedule.turn_steps


@pytest.mark.slow
def test_a_task_stands_beside_pooled_training(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FLEETS, "short", replace(FLEETS["short"], seconds=6))
    jobs = [("climates", "short", side, 1) for side in SIDES]

    (row,) = summary({job: run_task(*job) for job in jobs})["tasks"]

    assert row["error_over_pooled"] == row["error"] / row["pooled_error"] > 1
