"""Does ``try --explain`` rank first the cause that was planted in a task?"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.trials import tasks
from hetertrain_lab.trial.analysis import explanation as causes
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import references_of, run_fleet
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.timing import plan_timing

VEHICLES, STEPS, STEP_SECONDS = 4, 600, 0.1
THIN_LINKS = {"step_seconds": 0.02, "options": {"pace_seconds": 0.1}, "steps": 200}
"""Steps and updates are so frequent that a link carries only a few bytes for each."""
SMALL_STEPS = {"steps": 1500}
"""At a low learning rate, a vehicle's update grows with its speed. Such a run needs more steps."""
UNFIXED = {"options": {"fix_batch_norm": "off"}}
"""By default, the job would remove that cause by itself."""
PLANTS: dict[tuple[str, str], dict[str, Any]] = {
    ("Clusters", causes.LENGTH): {"steps": 60, "parameters": {"rate": 1e-3}},
    ("Surface", causes.LENGTH): {"steps": 60, "parameters": {"rate": 1e-3}},
    ("Clusters", causes.DATA): {"parameters": {"own_share": 1, "rate": 0.02}},
    ("Surface", causes.DATA): {"parameters": {"own_share": 0.9, "offset": 1, "rate": 0.01}},
    ("Clusters", causes.BATCH_NORM): UNFIXED | {"parameters": {"own_share": 1, "batch_norm": True}},
    ("Surface", causes.BATCH_NORM): UNFIXED
    | {"parameters": {"own_share": 0.8, "batch_norm": True}},
    ("Clusters", causes.HARDWARE): SMALL_STEPS | {"parameters": {"own_share": 0.95, "rate": 2e-4}},
    ("Surface", causes.HARDWARE): SMALL_STEPS | {"parameters": {"offset": 2, "rate": 2e-4}},
    ("Clusters", causes.COMPRESSION): THIN_LINKS | {"parameters": {"width": 600, "rate": 3e-4}},
    ("Surface", causes.COMPRESSION): THIN_LINKS | {"parameters": {"width": 600}},
}
"""By task and cause, how the trial departs from a usual one."""


def measure(bench: Bench, seeds: Sequence[int]) -> list[Results]:
    """Return a row for each planted cause and seed."""
    plants = list(PLANTS)
    found = bench.run_cases(explain_one, bench.choose(plants, plants[:1]), seeds)
    return [row for rows in found.values() for row in rows]


def explain_one(task: str, cause: str, seed: int) -> Results:
    """Run a trial with a planted cause, and its controls if the fleet is clearly behind."""
    settings = TrialSettings(
        task=f"{tasks.__name__}:{task}", steps=STEPS, step_seconds=STEP_SECONDS, seed=seed
    )
    settings = replace(settings, **PLANTS[task, cause])
    probe = probe_task(settings, TrialData(num_vehicles=VEHICLES))
    run = run_fleet(probe, plan_timing(settings, VEHICLES, probe.measure_step))
    references = references_of(run, inf)
    pooled = causes.pooled_figure(references)
    row = {"task": task, "planted": cause, "seed": seed, "fleet": run.figure, "pooled": pooled}
    if pooled is None or not run.scale.is_behind(run.figure, pooled):
        return row | {"first": None, "planted_share": None}
    ranked = causes.explain(run, pooled, references).ranked
    shares = {each.name: each.share for each in ranked}
    return row | {"first": ranked[0].name, "planted_share": shares.get(cause), "shares": shares}
