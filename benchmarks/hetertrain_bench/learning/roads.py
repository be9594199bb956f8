"""What does a graph model lose when gateways train it, each on its own part of the graph?

The task is ``examples/roads``. The pooled model has the whole graph, with the roads between areas.
Every way trains on equally many readings, and its last averaged model counts: the held-out days
select nothing. ``bench site`` shows the result.
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from hetertrain._task import Node
from hetertrain_core.base.errors import SettingsError, TrainError
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_lab.demo.references import References
from hetertrain_lab.sim.learning.folders import find_folders
from hetertrain_lab.sim.scenario import Learning, Scenario, VehicleGroup, plan_vehicles
from hetertrain_lab.sim.simulator import simulate

TASK = Path(__file__).resolve().parents[3] / "examples" / "roads" / "roads.py"
WINDOWS, QUICK_WINDOWS = 8000, 1200
"""Training windows of each sensor."""
SETTINGS: dict[str, dict[str, float]] = {
    "fleet": {"learning_rate": 0.003, "windows": 8},
    "pooled": {"learning_rate": 0.005, "windows": 2},
    "alone": {"learning_rate": 0.004, "windows": 4},
}
"""The best of each way on METR-LA with the seed 1."""
SEED = 11
MADE = "made data, not real traffic"
MADE_SENSORS = (12, 16, 20, 23, 26, 29, 31, 33)
DAY_READINGS = 288


def measure(
    data: Path | None,
    *,
    is_quick: bool = False,
    seed: int = SEED,
    on_progress: Callable[[float], None] = lambda _share: None,
) -> dict[str, Any]:
    """Return each way's mean absolute error in mph, and the fleet's relative to two of them.

    ``data`` has a subfolder for each gateway, as the example's converter writes; None: made data.

    Raises:
        SettingsError, TaskError, TrainError: the example is missing, or the data is unusable.
    """
    if not TASK.is_file():
        raise SettingsError("the roads are measured from a checkout, which has examples/roads")
    windows, found = QUICK_WINDOWS if is_quick else WINDOWS, {}
    with tempfile.TemporaryDirectory(prefix="hetertrain-roads-") as name:
        folder = Path(name)
        areas = find_folders(data or make_data(folder / "made"), None, seed)
        areas.link_into(folder / "areas")
        for done, (way, parameters) in enumerate(SETTINGS.items(), 1):
            found[way] = run_one(way, folder / "areas", parameters, windows, seed)
            on_progress(done / len(SETTINGS))
    fleet, last_value = found["fleet"]["mae"], found["fleet"]["last_value_mae"]
    return {
        "data": MADE if data is None else str(data),
        **{way: round(metrics["mae"], 3) for way, metrics in found.items()},
        "released": round(found["fleet"]["released_mae"], 3),
        "last_value": round(last_value, 3),
        "over_pooled": round(fleet / found["pooled"]["mae"] - 1, 4),
        "below_last_value": round(1 - fleet / last_value, 4),
    }


def run_one(
    way: str, areas: Path, parameters: dict[str, float], windows: int, seed: int
) -> dict[str, float]:
    """Train one way; return its metrics on all held-out readings. ``areas`` is by node id."""
    steps, count = round(windows / parameters["windows"]), len(list(areas.iterdir()))
    learning = Learning(
        task=str(TASK),
        task_parameters=parameters,
        data_directory=areas,
        measures_on_nodes=True,
        averages=True,
    )
    if way == "fleet":
        last = simulate(_scenario(learning, count, steps), seed, is_checked=False).last
        assert last is not None, "version 0 is always evaluated"
        summary = last.summary
    else:
        with tempfile.TemporaryDirectory(prefix="hetertrain-roads-") as whole:
            nodes = learning.nodes(count, seed)
            if way == "pooled":
                nodes = (Node(id=way, data_directory=_join(areas, Path(whole)), seed=seed),)
            references = References(
                task=str(TASK),
                nodes=nodes,
                on_nodes=True,
                seed=seed,
                alone_steps=steps,
                seconds_max=math.inf,
                parameters=parameters,
                evaluations=1,
            )
            summary = summarise([each.last[0] for each in references.alone(nodes).values()])
    if summary.problems or "mae" not in summary.metrics:
        raise TrainError(f"{way}: not every area has an error: {dict(summary.problems)}")
    return summary.metrics


def _scenario(learning: Learning, count: int, steps: int) -> Scenario:
    """Plan gateways that differ fourfold in speed, and make so many steps on average."""
    group = VehicleGroup(count=count, step_seconds=(0.05, 0.2), rate_bits_per_second=(1e6, 1e8))
    scenario = Scenario(name="roads", installed=True, vehicles=(group,), learning=learning)
    rate = sum(1 / plan.step_seconds for plan in plan_vehicles(scenario, "cloud"))
    seconds = steps * count / rate
    changes = {"seconds": seconds, "evaluation_seconds": seconds / 4.1, "pacing": "fixed"}
    return scenario.model_copy(update=changes)


def _join(areas: Path, whole: Path) -> Path:
    """Write all areas as one into ``whole``, and return that."""
    folders = sorted(areas.iterdir())
    speeds = (pd.read_csv(each / "speeds.csv", index_col="minute") for each in folders)
    pd.concat(speeds, axis=1, sort=True).to_csv(whole / "speeds.csv")
    roads = (pd.read_csv(each / "roads.csv", dtype=str) for each in folders)
    pd.concat(roads).to_csv(whole / "roads.csv", index=False)
    return whole


def make_data(folder: Path, sensors: tuple[int, ...] = MADE_SENSORS, days: int = 7) -> Path:
    """Write a ring road in areas of so many sensors into ``folder``, and return that. Each place
    has its own rush hour, and random jams move against the traffic.
    """
    rng, count, readings = np.random.default_rng(0), sum(sensors), days * DAY_READINGS
    hours = np.arange(readings)[:, None] * 24 / DAY_READINGS % 24
    rush = np.exp(-(((hours - rng.choice((8, 17), count)) / 1.5) ** 2)) * rng.uniform(0, 2, count)
    jams = np.zeros((readings, count))
    for time in range(1, readings):
        jams[time] = 0.3 * jams[time - 1] + 0.62 * np.roll(jams[time - 1], -1)
        jams[time] += 2 * (rng.random(count) < 0.005)
    speeds = rng.uniform(58, 68, count) / (1 + rush + jams) + rng.normal(0, 1.5, jams.shape)
    table = pd.DataFrame(speeds.clip(1).round(1), pd.RangeIndex(0, 5 * readings, 5, name="minute"))
    for area, own in enumerate(np.split(np.arange(count), np.cumsum(sensors)[:-1])):
        (path := folder / f"gateway-{area}").mkdir(parents=True)
        table[own].to_csv(path / "speeds.csv")
        roads = pd.DataFrame({"from": own, "to": (own + 1) % count, "weight": 1.0})
        roads.to_csv(path / "roads.csv", index=False)
    return folder
