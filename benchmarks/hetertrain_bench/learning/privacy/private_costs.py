"""What does a private job learn from real data, in how many days, and with how much traffic?

Cars are pinned, and drive 40 minutes a day. Up to ``SIMULATED_MAX`` of them run in the simulator,
with all their messages. Larger fleets and plain jobs run in the loops of ``hetertrain try``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr
from io import StringIO
from itertools import product
from math import nan
from typing import Literal, NamedTuple

from hetertrain_bench.fashion import DEBIAN_DIRECTORY
from hetertrain_bench.harness import Bench, Results, Target, medians, missed
from hetertrain_bench.scale.offline_tasks import Name, OfflineTask, load_problem, pooled_error
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.job_options import DEADLINE_DAYS
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_lab.sim.private_fleet import PrivateFleet
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_lab.trial.checks.probe import Probe, probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.plain_job import run_plain_job
from hetertrain_lab.trial.private import PrivateTrial
from hetertrain_lab.trial.settings import TrialSettings

TASK = f"{OfflineTask.__module__}:{OfflineTask.__name__}"
SIMULATED_MAX, DISTINCT_MAX = 300, 1000
"""Cars beyond the second number repeat the data of others."""
TUNING_SEED, TRAFFIC_RATIO_MAX = 1, 0.6
CAR = {"step_seconds": (0.05, 0.2), "rate_bits_per_second": (2e6, 50e6), "latency_seconds": 0.25}
Way = Literal["private", "first_defaults", "plain", "pooled"]
WAYS: tuple[Way, ...] = ("private", "first_defaults", "plain", "pooled")


class Case(NamedTuple):
    """A fleet, its targets, and the options in which its job departs from the defaults."""

    task: Name
    cars: int
    error_max: float | None
    epsilon: float | None = 4
    days_max: int = 4
    steps: int | None = None
    server_rate: float | None = None
    privacy: PrivacyOptions | None = None


CASES = (
    *(Case("images", 300, 0.23), Case("images", 1000, 0.19), Case("images", 10_000, 0.15)),
    *(Case("flights", 300, 0.68), Case("flights", 1000, 0.50), Case("flights", 10_000, 0.47)),
    *(Case("images", 30, 0.19, None, 15), Case("flights", 30, 0.58, None, 15)),
    Case("engines", 1000, None),
)
TUNED = Case("engines", 1000, 0.44)
"""Runs with the options that ``try`` chooses on ``TUNING_SEED``."""


def measure_costs(bench: Bench, seeds: Sequence[int]) -> Results:
    """Return rows of medians over the seeds. ``flights`` needs ``bench.table``, ``engines``
    ``bench.logs``, and ``images`` Fashion-MNIST. A task without data is named in ``not_measured``.

    Raises:
        TableError: a file of data is unusable.
    """
    images = DEBIAN_DIRECTORY if DEBIAN_DIRECTORY.is_dir() else None
    given = {"flights": bench.table, "engines": bench.logs, "images": images}
    paths = {task: str(path) for task, path in given.items() if path is not None}
    cases = [case for case in CASES if case.task in paths]
    cases = bench.choose(cases, [case for case in cases if case.cars == TUNED.cars])
    for case in cases:
        load_problem(case.task, paths[case.task])
    jobs = [(case, paths[case.task], way) for case, way in product(cases, WAYS)]
    if TUNED.task in paths:
        (tuned,) = bench.part(0, 0.05).run_all(_tune, [(TUNED, paths[TUNED.task])])
        jobs.append((tuned, paths[TUNED.task], "private"))
    runs: dict[Case, dict[Way, list[Results]]] = {}
    for (case, _, way), found in bench.part(0.05, 1).run_cases(run_one, jobs, seeds).items():
        runs.setdefault(case, {})[way] = found
    rows = {case: _row(case, ways) for case, ways in runs.items()}
    return {
        "not_measured": ", ".join(sorted(given.keys() - paths.keys())) or None,
        "real_data": list(rows.values()),
        "failures": [
            failure
            for case, row in rows.items()
            for failure in missed(row, _targets(case), f"{case.task}, {case.cars:,} cars")
        ],
    }


def _row(case: Case, ways: dict[Way, list[Results]]) -> Results:
    row = {
        name: getattr(case, name) for name in ("task", "cars", "epsilon", "steps", "server_rate")
    }
    row |= medians(ways["private"], ("error", "days", "megabytes"))
    if "plain" in ways:
        first = medians(ways["first_defaults"], ("error", "megabytes"))
        row |= {
            "plain_error": medians(ways["plain"], ("error",))["error"],
            "pooled_error": medians(ways["pooled"], ("error",))["error"],
            "first_defaults_error": first["error"],
            "traffic_ratio": row["megabytes"] / first["megabytes"],
        }
    return row | {"runs": ways, "privacy": case.privacy.model_dump() if case.privacy else {}}


def _targets(case: Case) -> dict[str, Target]:
    limits = {"error": case.error_max, "days": case.days_max}
    if case.epsilon is not None and case.steps is None:
        limits["traffic_ratio"] = TRAFFIC_RATIO_MAX
    return {name: Target(at_most=limit) for name, limit in limits.items() if limit is not None}


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide a trial's own progress, which would overwrite the benchmark's."""
    with redirect_stderr(StringIO()):
        yield


@_quiet()
def _tune(case: Case, path: str) -> Case:
    probe = _probe(case, path, TUNING_SEED)
    options = PrivacyOptions(epsilon=case.epsilon, vehicles=case.cars).for_new_job()
    best = PrivateTrial(probe.new_task(), probe.nodes, None, TUNING_SEED).tune(options)
    return case._replace(steps=best.steps, server_rate=best.server_rate, privacy=best.options)


def _probe(case: Case, path: str, seed: int) -> Probe:
    parameters = {"name": case.task, "path": path, "seed": seed}
    settings = TrialSettings(task=TASK, parameters=parameters, seed=seed)
    return probe_task(settings, TrialData(num_vehicles=min(case.cars, DISTINCT_MAX)))


@_quiet()
def run_one(case: Case, path: str, way: Way, seed: int) -> Results:
    """Run one job to its end; return its error, its days, and a mean car's megabytes. Pooled
    training has only an error.
    """
    if way == "pooled":
        return {"error": pooled_error(case.task, path, min(case.cars, DISTINCT_MAX), seed)}
    probe = _probe(case, path, seed)
    if way == "plain":
        plain = run_plain_job(probe, case.cars, case.days_max, Headline("error", "min"), ())
        return _figures(plain.summary.metrics, plain.days, plain.megabytes)
    privacy: Results = {"epsilon": case.epsilon, "vehicles": case.cars}
    privacy |= {"defaults": 1} if way == "first_defaults" else {}
    privacy |= case.privacy.model_dump() if case.privacy else {}
    if case.cars <= SIMULATED_MAX:
        scenario = {
            "name": "private",
            "days": DEADLINE_DAYS,
            "privacy": privacy,
            "vehicles": [CAR | {"count": case.cars, "schedule": {}}],
            "learning": {"task": TASK, "task_parameters": probe.settings.parameters},
        }
        result = simulate(parse_scenario(scenario), seed, is_checked=False)
        megabytes = (result.bytes_up + result.bytes_down) / case.cars / 1e6
        metrics = {} if result.last is None else result.last.metrics
        return _figures(metrics, result.seconds / DAY_SECONDS, megabytes)
    task, options = probe.new_task(), PrivacyOptions(**privacy).for_new_job()
    trainers, noise = [task.trainer(node) for node in probe.nodes], simulated_noise(seed)
    fleet = PrivateFleet(task, trainers, options, noise, seed, case.server_rate, case.steps)
    *_, last = fleet.run()
    return _figures(task.in_cloud(last).metrics, fleet.days, fleet.megabytes)


def _figures(metrics: Mapping[str, float], days: float, megabytes: float) -> Results:
    return {"error": metrics.get("error", nan), "days": days, "megabytes": megabytes}
