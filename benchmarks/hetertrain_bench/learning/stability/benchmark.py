"""Does the default policy converge at every round trip, and keep up with tuned FedAvg there?

Jobs have their defaults. FedAvg chooses its local work for each case on a seed of its own, and is
scored by the better of its averaged and its newest model. Figures are medians over the other seeds.
A second part, ``varied``, varies the task and the time of a step instead of the delay.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from itertools import product
from math import inf, isfinite
from typing import Any

from hetertrain_bench.harness import Bench, Results, Target, median, missed, worst
from hetertrain_bench.learning.stability.run import (
    LARGE,
    LEAST_SQUARES,
    NEAR_SECONDS,
    TASKS,
    Case,
    Outcome,
    run_one,
)
from hetertrain_bench.learning.stability.varied import run_varied

TUNING_SEED, SEEDS = 30, (31, 32, 33)
ERROR_RATIO_MAX = 2.0
"""Of least squares, over the same fleet's error at the shortest round trip."""
BEHIND_MAX = 0.02
"""Of R² or accuracy, behind FedAvg."""
TARGETS = {
    "error_ratio": Target(at_most=ERROR_RATIO_MAX),
    "lead": Target(at_least=-BEHIND_MAX),
    "worst_over_version_0": Target(at_least=0.0),
}
DELAYS_SHARE = 0.4
"""The cases of delay take about this share of the time, and the varied tasks the rest."""
SAP = "sap"
FEDAVGS: dict[str, dict[str, Any]] = {
    f"{steps} steps": {"policy": "fedavg", "sync": {"pace_steps": steps}}
    for steps in (3, 10, 30, 100)
}
COMPRESSED_FEDAVGS: dict[str, dict[str, Any]] = {
    f"{steps} steps, compressed to {seconds} s": {
        "policy": "fedavg",
        "compression": "on",
        "sync": {"pace_steps": steps, "budget_seconds": seconds},
    }
    for steps, seconds in ((3, 1), (10, 1), (10, 4), (30, 1), (30, 4))
}
"""For ``large``, where dense rounds are too few."""

Job = tuple[Case, str, int]
"""A case, ``SAP`` or a setting of FedAvg, and a seed."""


def cases(*, is_quick: bool) -> list[Case]:
    """List what is run: for least squares every small fleet at four round trips, and for the
    costlier tasks and fleets a selection in which each size, mix and round trip occurs.
    """
    if is_quick:
        return [
            *(Case(LEAST_SQUARES, 6, False, 0, trip) for trip in (NEAR_SECONDS, 1, 10)),
            *(Case(LEAST_SQUARES, 3, True, 2, trip) for trip in (NEAR_SECONDS, 3)),
            Case("driving", 6, False, 0, 1),
            Case("digits", 3, True, 2, 3),
            Case(LARGE, 3, False, 0, 1),
        ]
    small = [(1, False, 0), (1, False, 1), *product((3, 6), (False, True), (0, 2))]
    found = [Case(LEAST_SQUARES, *each, t) for each in small for t in (NEAR_SECONDS, 1, 3, 10)]
    found += [Case(LEAST_SQUARES, 32, False, 0, trip) for trip in (NEAR_SECONDS, 1)]
    found += [Case(LEAST_SQUARES, 32, True, 2, trip) for trip in (NEAR_SECONDS, 10)]
    selection = {
        (1, False, 0): (3,),
        (3, False, 2): (10,),
        (3, True, 0): (0.3,),
        (6, False, 0): (NEAR_SECONDS, 1, 3, 10),
        (6, True, 2): (3,),
        (32, True, 0): (1,),
    }
    for task in (name for name in TASKS if name != LEAST_SQUARES):
        found += [Case(task, *each, t) for each, trips in selection.items() for t in trips]
    return found


def run(bench: Bench) -> Results:
    """Run all cases; ``failures`` has a row for each target that one of them misses."""
    seeds = bench.choose_seeds(SEEDS)
    delays = _run_delays(bench.part(0.0, DELAYS_SHARE), seeds)
    varied = run_varied(bench.part(DELAYS_SHARE, 1.0), seeds)
    failed = delays.pop("failures") + varied.pop("failures")
    num_cases = len(cases(is_quick=bench.is_quick)) + len(varied["tasks"])
    counts = {"cases": num_cases, "seeds": len(seeds), "failed": len(failed)}
    return counts | delays | varied | {"failures": failed}


def _run_delays(bench: Bench, seeds: Sequence[int]) -> Results:
    all_cases = cases(is_quick=bench.is_quick)
    compared = [case for case in all_cases if case.task != LEAST_SQUARES]
    trials: list[Job] = [(case, name, TUNING_SEED) for case in compared for name in _fedavgs(case)]
    share = len(trials) / (len(trials) + (len(all_cases) + len(compared)) * len(seeds))
    tried = bench.part(0.0, share).run_jobs(_measure, trials)
    chosen = {c: max(_fedavgs(c), key=lambda n: _score(tried[c, n, TUNING_SEED])) for c in compared}
    sides = [*product(all_cases, [SAP]), *chosen.items()]
    found = bench.part(share, 1.0).run_cases(_measure, sides, seeds)
    exact = [
        least_squares_row(c, found[c, SAP], found[replace(c, round_trip_seconds=NEAR_SECONDS), SAP])
        for c in all_cases
        if c.task == LEAST_SQUARES
    ]
    others = [compared_row(c, found[c, SAP], found[c, name], name) for c, name in chosen.items()]
    failed = [failure for row in (*exact, *others) for failure in failures(row)]
    return {"least_squares": exact, "against_fedavg": others, "failures": failed}


def _fedavgs(case: Case) -> dict[str, dict[str, Any]]:
    return COMPRESSED_FEDAVGS if case.task == LARGE else FEDAVGS


def _measure(case: Case, name: str, seed: int) -> Outcome:
    return run_one(case.scenario({} if name == SAP else _fedavgs(case)[name]), seed)


def _score(fedavg: Outcome) -> float:
    return max(filter(isfinite, (fedavg.final, fedavg.newest)), default=-inf)


def least_squares_row(case: Case, runs: Sequence[Outcome], near: Sequence[Outcome]) -> Results:
    """Sum up a case's seeds beside those of the same fleet at the shortest round trip."""
    error, near_error = (median(run.final for run in each) for each in (runs, near))
    return _row(case, runs, -1.0) | {"error": error, "error_ratio": error / near_error}


def compared_row(
    case: Case, runs: Sequence[Outcome], fedavg: Sequence[Outcome], setting: str
) -> Results:
    """Sum up a case's seeds, whose headline is better where higher, beside FedAvg's."""
    ours, theirs = median(run.final for run in runs), median(map(_score, fedavg))
    figures = {"score": ours, "fedavg": theirs, "lead": ours - theirs, "fedavg_setting": setting}
    return _row(case, runs, 1.0) | figures


def _row(case: Case, runs: Sequence[Outcome], sign: float) -> Results:
    """One seed without a value leaves a figure without one."""
    return asdict(case) | {
        "versions": round(median(run.versions for run in runs)),
        "megabytes": median(run.megabytes for run in runs),
        "worst_over_version_0": worst([sign * (run.worst - run.first) for run in runs], 1.0),
    }


def failures(row: Results) -> Iterator[Results]:
    """Yield the targets that a row misses; a figure that is not finite misses its target."""
    targets = {name: target for name, target in TARGETS.items() if name in row}
    # A table takes its columns from its first row, and the varied tasks' failures name a fleet.
    case = {name: row[name] for name in Case.__dataclass_fields__} | {"fleet": None}
    return missed(row, targets, case)
