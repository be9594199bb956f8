"""The runs of the race of ten cars. Each is a call of ``run_entry``, whose result is plain data."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from hetertrain_bench.harness import Results
from hetertrain_bench.pretrained.baselines import pooled
from hetertrain_bench.pretrained.cars import NUM_CARS, Mark, Race
from hetertrain_bench.pretrained.online_rounds import OnlineRounds, Setting
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_lab.sim.scenario import plan_vehicles
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_vehicle.trainer.process.allocator import keep_freed_memory

SEEDS, TUNING_SEED = (61, 62), 1
OURS, SHORT, ROUNDS, POOLED, TUNING = "long turns", "short turns", "rounds", "pooled", "tuning"
SHORT_TURNS = RECIPE.vary(schedule={"turn_steps_max": 0})
SETTINGS = (Setting(0.3), Setting(0.5), Setting(0.8, buffer_updates=2))
POOLED_EVALUATIONS = 16


@dataclass(frozen=True, slots=True)
class Entry:
    """One run of one side."""

    race: Race
    side: str
    seed: int
    setting: Setting | None = None
    """Only FedAvg and FedBuff have one."""


def first_entries(race: Race, seeds: Sequence[int]) -> list[Entry]:
    """List the runs that depend on no other: short turns, the tuning, and pooled training."""
    # The short turns' last accuracy is what we must reach, so they never end early.
    short = [Entry(replace(race, accuracy=math.inf), SHORT, seed) for seed in seeds]
    tuning = [Entry(replace(race, days=1), TUNING, TUNING_SEED, each) for each in SETTINGS]
    return [*short, *tuning, Entry(race, POOLED, seeds[0])]


def second_entries(race: Race, seeds: Sequence[int], runs: Sequence[Results]) -> list[Entry]:
    """List our runs, and those of the best tuned setting if ``runs`` has the whole tuning."""
    last = {
        r["seed"]: r["curve"][-1]["accuracy"] for r in runs if r["side"] == SHORT and r["curve"]
    }
    goals = {seed: max(race.accuracy, last.get(seed, 0.0)) for seed in seeds}
    entries = [Entry(replace(race, accuracy=goals[seed]), OURS, seed) for seed in seeds]
    tuned = {run["policy"]: run["curve"] for run in runs if run["side"] == TUNING}
    if any(each.name not in tuned for each in SETTINGS):
        return entries

    def rank(setting: Setting) -> tuple[float, float]:
        mark = first_mark(tuned[setting.name], race.accuracy)
        return mark["day"] if mark else math.inf, -best_accuracy(tuned[setting.name])

    return entries + [Entry(race, ROUNDS, seed, min(SETTINGS, key=rank)) for seed in seeds]


def run_entry(entry: Entry, on_point: Callable[[Results], None] = lambda _point: None) -> Results:
    """Run until the race's accuracy or its last day; ``on_point`` hears each point of the curve.

    Returns:
        ``side``, ``policy``, ``seed`` and a ``curve`` of ``Mark`` (of ``Point`` for pooled
        training). If training diverges, the curve ends there and ``problem`` says why.

    Raises:
        TaskError: the images or the pretrained weights are not available.
    """
    torch.set_num_threads(1)
    race, seed, workload = entry.race, entry.seed, entry.race.workload
    policy = entry.setting.name if entry.setting else entry.side
    run: Results = {"side": entry.side, "policy": policy, "seed": seed, "curve": []}

    def note(point: Mapping[str, Any]) -> None:
        run["curve"].append(dict(point))
        on_point(run["curve"][-1])

    try:
        if entry.side == POOLED:
            rate = workload.learning_rate
            pooled(workload, seed, rate, on_point=note, evaluations=POOLED_EVALUATIONS)
        elif entry.setting is None:
            _in_turns(race, seed, SHORT_TURNS if entry.side == SHORT else RECIPE, note)
        else:
            rounds = OnlineRounds(race, seed, entry.setting)
            keep_freed_memory(rounds.model.vector.size)
            for mark in rounds.marks():
                note(mark)
                if mark["accuracy"] >= race.accuracy:
                    break
    except TrainError as error:
        run["problem"] = f"{workload.name}, {policy}, seed {seed}: {error}"
    return run


def first_mark(curve: Sequence[Results], accuracy: float) -> Results | None:
    """Return the first point of a curve with at least this accuracy, if there is one."""
    return next((mark for mark in curve if mark["accuracy"] >= accuracy), None)


def best_accuracy(curve: Sequence[Results]) -> float:
    """Return the highest accuracy of a curve, or 0 if it has none that is a number."""
    return float(max([0.0, *(mark["accuracy"] for mark in curve)]))


def _in_turns(race: Race, seed: int, recipe: Recipe, on_mark: Callable[[Mark], None]) -> None:
    scenario = race.scenario()
    plans = plan_vehicles(scenario, CLOUD_CELL)

    class Fleet(SimulatedFleet):
        scored: Checkpoint | None = None
        accuracy, marked_at = 0.0, -math.inf

        def _step(self, until: float) -> bool:
            return not self.accuracy >= race.accuracy and super()._step(until)

        def _evaluate(self, checkpoint: Checkpoint) -> None:
            if checkpoint is not self.scored:
                self.accuracy = self.lesson.measure(checkpoint).get("accuracy", math.nan)
            self.scored, self.marked_at = checkpoint, self.clock.now
            usages = [vehicle.usage() for vehicle in self.vehicles]
            seconds = sum(u.steps * p.step_seconds for u, p in zip(usages, plans, strict=True))
            mark = Mark(
                day=self.clock.now / DAY_SECONDS,
                accuracy=self.accuracy,
                megabytes=sum(u.bytes_up + u.bytes_down for u in usages) / 1e6 / NUM_CARS,
                cpu_minutes=seconds / 60 / NUM_CARS,
                trips=sum(usage.starts for usage in usages) / NUM_CARS,
            )
            on_mark(mark)

        def _evaluate_last(self) -> None:
            if self.marked_at < self.clock.now:
                self._evaluate(self._newest)

    with memory_directory() as directory:
        fleet = Fleet(scenario, seed, directory, is_checked=False, recipe=recipe)
        keep_freed_memory(fleet.layout.size)
        fleet.run()
