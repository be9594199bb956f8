"""Does each strategy learn with its default options? Eight vehicles in virtual time, no tuning."""

from __future__ import annotations

from dataclasses import replace

from hetertrain_bench.harness import Bench, Results, median
from hetertrain_core.learning.strategies import BUILT_IN
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate

TASKS = {
    "digits": "hetertrain_lab.digits:SmallDigitsTask",
    "driving": "hetertrain_lab.driving:DrivingTask",
}
CASES = (("digits", "sap"), ("digits", "fedavg"), ("driving", "sap"))
SEEDS = (0, 1, 2)
STEPS = 3200
FINAL_EVALUATIONS = 3


def run(bench: Bench) -> Results:
    """Measure a row for each strategy: the median headline metric in each case."""
    found = replace(bench, is_parallel=False).run_cases(
        lambda strategy, *job: final(*job, strategy=strategy),
        [(strategy, *case) for strategy in BUILT_IN for case in CASES],
        bench.choose_seeds(SEEDS),
    )
    return {s: {"_".join(case): median(found[s, *case]) for case in CASES} for s in BUILT_IN}


def final(task: str, policy: str, seed: int, **choices: object) -> float:
    """Return the headline metric at the end of one simulation."""
    scenario = {
        "name": "strategies",
        "policy": policy,
        "seconds": 600,
        "steps": STEPS,
        "evaluation_seconds": 2,
        "vehicles": [{"count": 8, "step_seconds": (0.06, 0.24)}],
        "learning": {"task": TASKS[task]},
    }
    result = simulate(parse_scenario(scenario | choices), seed, is_checked=False)
    return result.final(FINAL_EVALUATIONS)
