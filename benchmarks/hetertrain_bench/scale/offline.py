"""How well does a fleet learn behind gateways that rarely reach the cloud?

*Cars* drive 40 minutes a day. The same cars learn directly, behind gateways with a standing uplink,
and behind gateways that have one from 23:00 to 24:00. *Buses* stand in one depot for an evening,
which loses its uplink after 18 minutes. Errors are those of the cloud's averaged model at the end.
The cars' data is also pooled on one machine.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from hetertrain._task import Task
from hetertrain_bench.harness import Bench, Results, Target, median, missed
from hetertrain_bench.scale.offline_tasks import Name, OfflineTask, load_problem, pooled_error
from hetertrain_cloud.forecast.schedule import IgnitionSpan
from hetertrain_core.learning.recipe import DAY, HOUR
from hetertrain_lab.sim.processes import GatewayProcess, VehicleProcess
from hetertrain_lab.sim.scenario import NodePlan, Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

SEEDS = (41, 42, 43)
FIRST_UPLINK_SECONDS, ARRIVAL_SECONDS, DEPOT_UPLINK_SECONDS = 180.0, 600.0, 1080.0
EVENING_SECONDS = 18 * HOUR
TARGETS = {
    "standing": Target(at_most=1.03),
    "hourly": Target(at_most=1.35),
    "steps_ratio": Target(at_most=0.2),
    "error_ratio": Target(at_most=1.05),
}


class Cars[N: str](NamedTuple):
    """A fleet on the road."""

    task: N
    cars: int
    gateways: int
    days: int


class Buses(NamedTuple):
    """A fleet in a depot. The slowest bus takes twice ``step_seconds``."""

    task: Name
    buses: int
    hours: float
    step_seconds: float


CARS: tuple[Cars[Name], ...] = (
    Cars("images", 30, 3, 3),
    Cars("images_batch_norm", 30, 3, 3),
    Cars("engines", 24, 3, 3),
    Cars("engines_batch_norm", 24, 3, 3),
    Cars("fuel", 12, 2, 14),
)
BUSES = (Buses("charging", 4, 8, 8), Buses("engines", 8, 2, 5))
CARS_QUICK: tuple[Cars[Name], ...] = (Cars("charging", 12, 2, 2),)
BUSES_QUICK = (Buses("charging", 4, 2, 8),)
CAR_WAYS = "direct", "standing", "hourly", "hourly_unchained"
BUS_WAYS = "turns", "continuous", "continuous_chained", "online"
"""``continuous`` and ``hourly_unchained`` have no local versions."""
POOLED = "pooled"
Case = Cars[Name] | Buses


def measure_offline_learning(bench: Bench) -> Results:
    """Return rows of medians over the seeds. ``fuel`` needs ``bench.table``, and ``engines`` needs
    ``bench.logs``; a task without its data is named in ``not_measured``.

    Raises:
        TableError, TaskError: a task's data is unusable.
    """
    paths = {"fuel": bench.table, "engines": bench.logs, "engines_batch_norm": bench.logs}
    cases: list[Case] = [*bench.choose(CARS, CARS_QUICK), *bench.choose(BUSES, BUSES_QUICK)]
    lacking = sorted({case.task for case in cases if paths.get(case.task, "") is None})
    jobs = [
        (case, str(paths.get(case.task, "")), way)
        for case in cases
        if case.task not in lacking
        for way in ((*CAR_WAYS, POOLED) if isinstance(case, Cars) else BUS_WAYS)
    ]
    for case, path, _ in jobs:
        load_problem(case.task, path)
    runs: dict[Case, dict[str, list[Results]]] = {}
    for (case, _, way), found in bench.run_cases(simulate, jobs, bench.choose_seeds(SEEDS)).items():
        runs.setdefault(case, {})[way] = found
    cars = [_cars_row(case, ways) for case, ways in runs.items() if isinstance(case, Cars)]
    buses = [_buses_row(case, ways) for case, ways in runs.items() if isinstance(case, Buses)]
    rows = {"cars": cars, "depots": buses, "failures": list(_failures([*cars, *buses]))}
    return rows | {"not_measured": ", ".join(lacking) or None}


def _failures(rows: list[Results]) -> Iterator[Results]:
    for row in rows:
        yield from missed(
            row, {name: TARGETS[name] for name in row if name in TARGETS}, row["task"]
        )


def _ratio(ways: dict[str, list[Results]], figure: str, way: str, over: str) -> float:
    pairs = zip(ways[way], ways[over], strict=True)
    return round(median(one[figure] / other[figure] for one, other in pairs), 3)


def _cars_row(case: Cars[Name], ways: dict[str, list[Results]]) -> Results:
    row = case._asdict() | {
        f"{way}_error": median(run["error"] for run in ways[way])
        for way in (POOLED, "direct", "hourly")
    }
    row |= {way: _ratio(ways, "error", way, "direct") for way in CAR_WAYS[1:]}
    return row | {"runs": ways}


def _buses_row(case: Buses, ways: dict[str, list[Results]]) -> Results:
    row = case._asdict() | {
        f"{figure}_ratio": _ratio(ways, figure, "turns", "continuous")
        for figure in ("steps", "error")
    }
    row |= {f"error_{way}": median(run["error"] for run in ways[way]) for way in BUS_WAYS}
    return row | {"runs": ways}


def simulate(case: Case, path: str, way: str, seed: int) -> Results:
    """Run one fleet in one way; return its error, its local steps and its megabytes. The way
    ``POOLED`` has only an error.
    """
    if way == POOLED and isinstance(case, Cars):
        return {"error": pooled_error(case.task, path, case.cars, seed)}
    cells = case.gateways if isinstance(case, Cars) else 1
    parameters = {"name": case.task, "path": path, "seed": seed, "cells": cells}
    return run_fleet(case, OfflineTask, parameters, way, seed)


def run_fleet[N: str](
    case: Cars[N] | Buses, task: type[Task], parameters: Results, way: str, seed: int
) -> Results:
    """Train a task, whose headline metric is an error, in one of ``CAR_WAYS`` or ``BUS_WAYS``.

    Returns:
        The final ``error``, the local ``steps``, ``vehicle_megabytes`` and ``uplink_megabytes``.
    """
    learning = {"task": f"{task.__module__}:{task.__name__}", "task_parameters": parameters}
    scenario = _scenario(case, learning | {"averages": True}, way)
    with memory_directory() as directory:
        kind = SimulatedFleet if isinstance(case, Cars) else _Depot
        fleet = kind(scenario, seed, directory, is_checked=False)
        for gateway, (start, end) in product(fleet.gateways, _outages(case, way)):
            fleet.clock.at(start, partial(_lose_uplink, gateway, end - start, way))
        result = fleet.run()
    uplinks = [gateway.links[0] for gateway in fleet.gateways]
    return {
        "error": round(result.curve()[-1][1], 4),
        "steps": result.steps,
        "vehicle_megabytes": round((result.bytes_up + result.bytes_down) / 1e6, 2),
        "uplink_megabytes": round(
            sum(each.bytes_up + each.bytes_down for each in uplinks) / 1e6, 2
        ),
    }


def _lose_uplink(gateway: GatewayProcess, seconds: float, way: str) -> None:
    gateway.lose_uplink(seconds)
    if way.startswith("continuous"):  # Its schedule goes on as if the cloud were there.
        gateway.driver.turns.on_uplink(gateway.fleet.clock.now, is_up=True)


def _outages[N: str](case: Cars[N] | Buses, way: str) -> list[tuple[float, float]]:
    if isinstance(case, Buses):
        ends = DEPOT_UPLINK_SECONDS, (case.hours + 0.5) * HOUR
        return [] if way == "online" else [(EVENING_SECONDS + ends[0], EVENING_SECONDS + ends[1])]
    days = range(case.days) if way.startswith("hourly") else ()
    return [(day * DAY + FIRST_UPLINK_SECONDS, (day + 1) * DAY - HOUR) for day in days]


def _scenario[N: str](case: Cars[N] | Buses, learning: Results, way: str) -> Scenario:
    vehicles: dict[str, Any] = {"rate_bits_per_second": (2e6, 50e6), "latency_seconds": 0.25}
    vehicles["schedule"] = {"unevenness": 3}  # A depot replaces its trips.
    if isinstance(case, Cars):
        vehicles |= {"count": case.cars, "step_seconds": (0.5, 2)}
        cells, seconds = case.gateways, case.days * DAY
    else:
        vehicles |= {
            "count": case.buses,
            "step_seconds": (case.step_seconds, 2 * case.step_seconds),
        }
        cells, seconds = 1, EVENING_SECONDS + (case.hours + 1) * HOUR
    gateways = {"count": cells * (way != "direct"), "rate_bits_per_second": (50e6, 50e6)}
    unchained = {"local_after_seconds": None} if way in ("continuous", "hourly_unchained") else {}
    return parse_scenario(
        {"name": "offline", "installed": True, "seconds": seconds, "evaluation_seconds": seconds}
        | {"vehicles": [vehicles], "gateways": gateways | unchained, "learning": learning}
    )


class _Depot(SimulatedFleet):
    """Its buses arrive within minutes, and leave an hour before the run ends."""

    def _make_vehicle(
        self, plan: NodePlan, index: int, trips: list[IgnitionSpan] | None
    ) -> VehicleProcess:
        del trips
        delay = np.random.default_rng((self.seed, index)).random() * ARRIVAL_SECONDS
        start = EVENING_SECONDS + delay
        stay = IgnitionSpan(start, self.scenario.seconds - HOUR + delay, start)
        return super()._make_vehicle(plan, index, [stay])
