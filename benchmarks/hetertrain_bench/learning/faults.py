"""Does a job name the cars with a faulty sensor, learn without them, and leave sound ones alone?

A fifth of the cars log CO2 that is stuck at zero, a thousand times too large, or mirrored. The job
sees only their own evaluations; its best version is then measured on sound trips.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from itertools import product
from math import inf

from hetertrain_bench.harness import Bench, Results, Target, by_case, missed, worst
from hetertrain_bench.learning.faults_run import (
    CLEAN,
    FAULTS,
    LATE_BUS,
    LATE_FAULT,
    LONE_BUS,
    SOUND_ONLY,
    Case,
    Outcome,
    run_one,
)
from hetertrain_cloud.forecast.schedule import DAY_SECONDS

SEEDS = (81, 82, 83)
"""No constant of the rule was chosen on these."""
R2_MIN, NAMED_SHARE_MIN, NAMED_DAYS = 0.95, 0.9, 3


def jobs(*, is_quick: bool, seeds: Sequence[int] = ()) -> list[tuple[Case, int]]:
    """List the runs. Those that are only for comparison have the first seed."""
    seeds = seeds or (SEEDS[:1] if is_quick else SEEDS)
    if is_quick:
        quick = (Case(False, 10, "stuck"), Case(True, 10, "x1000"), Case(False, 10, LONE_BUS))
        return list(product(quick, seeds))
    modes = (False, True)
    cases = [Case(*each) for each in product(modes, (10, 30), (*FAULTS, CLEAN, LONE_BUS))]
    cases += [Case(False, 10, LATE_FAULT), *(Case(mode, 10, LATE_BUS) for mode in modes)]
    compared = [Case(mode, 10, fault, suspends=False) for mode, fault in product(modes, FAULTS)]
    compared += [Case(mode, cars, SOUND_ONLY) for mode, cars in product(modes, (10, 30))]
    compared.append(Case(False, 10, LATE_FAULT, suspends=False))
    return [*((c, seed) for seed in seeds for c in cases), *((case, seeds[0]) for case in compared)]


def run(bench: Bench) -> Results:
    """Run all cases; ``failures`` has a row for each target that one of them misses."""
    planned = jobs(is_quick=bench.is_quick, seeds=bench.choose_seeds(SEEDS))
    found = replace(bench, is_parallel=False).run_jobs(run_one, planned)
    rows = [row(case, runs) for (case,), runs in by_case(found).items()]
    failed = [failure for each in rows for failure in failures(each)]
    return {"runs": len(planned), "failed": len(failed), "cases": rows, "failures": failed}


def row(case: Case, runs: Sequence[Outcome]) -> Results:
    """Sum up a case's seeds; cars are counted over all of them."""
    days = [run.named.get(car, inf) / DAY_SECONDS for run in runs for car in run.faulty]
    # A short run trains too little, and a fleet with a lone bus lacks a class.
    has_r2 = not case.is_short and case.fault != LATE_BUS
    return asdict(case) | {
        "seeds": len(runs),
        "worst_r2": worst([run.r2 for run in runs], 1.0) if has_r2 else None,
        "worst_newest_r2": worst([run.newest_r2 for run in runs], 1.0) if has_r2 else None,
        "rollbacks": sum(run.rollbacks for run in runs),
        "faulty": len(days),
        "named_share": sum(day <= NAMED_DAYS for day in days) / len(days) if days else None,
        "faulty_suspended": sum(len(run.suspended & run.faulty) for run in runs),
        "sound_named": sum(len(run.named.keys() - run.faulty) for run in runs),
        "sound_suspended": sum(len(run.suspended - run.faulty) for run in runs),
        "untrained_best": sum(run.kept_untrained for run in runs),
    }


def failures(found: Results) -> Iterator[Results]:
    """Yield the targets that a row misses. Late cars and late faults are only reported."""
    targets = {"untrained_best": Target(at_most=0.0)}
    if found["fault"] in (CLEAN, LONE_BUS, SOUND_ONLY):
        targets["sound_suspended"] = Target(at_most=0.0)
    elif found["fault"] in FAULTS and found["suspends"]:
        targets["worst_r2"] = Target(at_least=R2_MIN)
        targets["named_share"] = Target(at_least=NAMED_SHARE_MIN)
    return missed(found, targets, {name: found[name] for name in Case.__dataclass_fields__})
