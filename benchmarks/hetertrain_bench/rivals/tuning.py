"""What is searched for each side, in virtual time and on seeds that no reported run uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from hetertrain_bench.rivals import simulated, virtual, virtual_flare
from hetertrain_bench.rivals.course import Course, Finish, Setting
from hetertrain_bench.rivals.records import recorded
from hetertrain_bench.rivals.search import Cost, Found, search

SEEDS = (1, 2, 3)
"""Searches whose runs are expensive use only the first or the first two."""
LADDERS: dict[str, Sequence[float]] = {
    "deadline_seconds": (6, 7, 8, 10, 12, 15, 20, 30, 45, 60, 90, 120, 180),
    "round_steps": (2, 3, 5, 8, 12, 18, 25, 40, 60, 100, 200, 400, 800, 1500, 3000),
    "learning_rate": (0.01, 0.02, 0.05, 0.1, 0.15, 0.2, 0.3, 0.4, 0.6),
    "server_momentum": (0.0, 0.3, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95),
    "server_learning_rate": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 3.0, 4.0),
    "eta": (0.003, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.07, 0.1, 0.2),
    "tau": (1e-9, 1e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2),
    "beta_1": (0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95),
    "beta_2": (0.5, 0.9, 0.99, 0.999, 0.9999),
    # Fewer steps gain little, and their dense messages would load the machine in a real race.
    "pace_steps": (10, 20, 40, 80, 160, 320),
    "cut_fraction": (0.125, 0.25, 0.5, 0.75, 1.0),
    "server_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 3.0),
}
FLARE_LADDERS = LADDERS | {
    "deadline_seconds": (1, 1.25, 1.5, 2, 2.5, 3, 4, 5, 6, 7, 8, 10, 12, 15, 20, 30),
    "server_decay": (0.8, 0.9, 0.95, 0.98, 1.0),
    "buffer_updates": (1, 2, 3, 4, 6, 8),
    **dict.fromkeys(("bits_down", "bits_up"), (8, 16, 32)),
    **dict.fromkeys(("by_steps", "staleness_weight"), (0, 1)),
}
OUR_RATES = (0.02, 0.05, 0.1, 0.15, 0.2, 0.3, 0.4)
STRATEGIES = ("FedAvg", "FedAvgM", "FedAdam")
_MOMENTUM = {"learning_rate": 0.1, "server_momentum": 0.7, "server_learning_rate": 1.0}
_ADAM = {"eta": 0.05, "tau": 1e-3, "beta_1": 0.7, "beta_2": 0.99, "learning_rate": 0.15}
STARTS: dict[str, dict[str, dict[str, float]]] = {
    "mixed": {
        "FedAvg": {"learning_rate": 0.3, "deadline_seconds": 15},
        "FedAvgM": _MOMENTUM | {"deadline_seconds": 10},
        "FedAdam": _ADAM | {"deadline_seconds": 8},
    },
    "equal": {
        "FedAvg": {"learning_rate": 0.2, "round_steps": 12},
        "FedAvgM": _MOMENTUM | {"server_momentum": 0.8, "round_steps": 12},
        "FedAdam": _ADAM | {"eta": 0.03, "round_steps": 12},
    },
}
"""Where the searches for time begin. Values are searched in this order."""
_SITES = {"by_steps": 0, "bits_down": 8, "bits_up": 8}
_FEDOPT = {"deadline_seconds": 2.5, "server_decay": 1.0} | _SITES
FLARE_STARTS: dict[str, dict[str, float]] = {
    "FedOptAdam": _ADAM | {"eta": 0.02} | _FEDOPT,
    "FedOptSGD": _MOMENTUM | _FEDOPT | {"server_learning_rate": 2.0, "deadline_seconds": 1.5},
    "Scaffold": {"learning_rate": 0.2, "deadline_seconds": 12} | _SITES,
    "EdgeFedBuff": {
        "round_steps": 40,
        "buffer_updates": 4,
        "server_rate": 1.0,
        "staleness_weight": 0,
        "learning_rate": 0.2,
    },
}
"""The same for FLARE, which runs on ``mixed`` only."""
LEAN_STRATEGIES: dict[str, dict[str, float]] = {
    "FedAvgM": {"learning_rate": 0.2, "server_momentum": 0.3, "server_learning_rate": 1.4},
    "FedAdam": {"eta": 0.1, "tau": 1e-2, "beta_1": 0.3, "beta_2": 0.99},
}
"""FedAvg is among them: it is FedAvgM with a momentum of 0 and a server learning rate of 1."""
FEDBUFF = {"server_rate": 1.0, "pace_steps": 20, "cut_fraction": 0.5, "learning_rate": 0.2}
LEAN_ROUNDS_MAX = 7
"""A search for few bytes gives a run up after so many rounds."""

Run = Callable[[Course, Setting, int, float], Finish]
"""Takes a seed, and the seconds at which to give up."""


@dataclass(frozen=True)
class Tuner:
    """Chooses settings. Each trial of a baseline is recorded, so a search is run only once."""

    directory: Path
    """Has the records."""
    courses: Mapping[str, Course]
    """By the name of their fleet."""
    seconds_max: float
    """A trial gives up after so many virtual seconds."""
    is_quick: bool = False
    """Try only where each search begins, on one seed."""
    on_trial: Callable[[str, Setting, int, Finish], None] = field(default=lambda *_: None)
    """Hears the fleet, setting, seed and result of each trial that was not recorded before."""

    def soonest(self, fleet: str, strategy: str) -> Found:
        """Tune a Flower strategy for time."""
        cost = self._seconds(fleet, virtual.flower)
        if fleet == "far":
            # Round trips change how long rounds take, but not what a server makes of them.
            start = self.soonest("mixed", strategy).setting
            return self._search(start, ("deadline_seconds",), SEEDS[:2], cost)
        start = Setting(strategy, STARTS[fleet][strategy])
        if strategy == "FedAvgM":  # Its search begins furthest from a good setting.
            return self._search(start, tuple(start.values), SEEDS, cost, passes=4)
        return self._search(start, tuple(start.values), SEEDS[:2], cost, passes=2)

    def soonest_optimizer(self, fleet: str) -> Found:
        """Return the sooner of tuned FedAvgM and FedAdam, on the seeds that both have run."""
        both = [self.soonest(fleet, name) for name in ("FedAvgM", "FedAdam")]
        num_seeds = min(len(found.totals) for found in both)
        return min(both, key=lambda found: found.totals[num_seeds - 1])

    def flare(self, scheme: str) -> Found:
        """Tune one of FLARE's recipes for time on ``mixed``, as far as Flower's FedAdam."""
        start = Setting(scheme, FLARE_STARTS[scheme])
        cost = self._seconds("mixed", virtual_flare.flare)
        return self._search(start, tuple(start.values), SEEDS[:2], cost, passes=2)

    def leanest(self, fleet: str) -> Found:
        """Tune Flower for bytes, over its strategies."""
        cost = self._megabytes(fleet)
        if fleet == "equal":
            mixed = self.leanest("mixed").setting
            local = {"learning_rate": mixed.learning_rate, "round_steps": 800}
            start = Setting(mixed.scheme, mixed.server_options | local)
            return self._search(start, ("round_steps",), SEEDS[:1], cost)
        start = Setting("FedAvgM", LEAN_STRATEGIES["FedAvgM"] | {"deadline_seconds": 60})
        momentum = self._search(start, tuple(start.values), SEEDS[:1], cost)
        local = {n: momentum.setting.values[n] for n in ("learning_rate", "deadline_seconds")}
        start = Setting("FedAdam", LEAN_STRATEGIES["FedAdam"] | local)
        adam = self._search(start, ("eta", "beta_1"), SEEDS[:1], cost)
        best = min(momentum, adam, key=lambda found: found.cost)
        return replace(best, candidates=momentum.candidates + adam.candidates)

    def fedbuff(self, fleet: str) -> Found:
        """Tune our dense ``fedbuff`` for time.

        Its trials are the most expensive. So all values are searched where runs are shortest, and
        each further fleet searches again what depends on its difference from the one before.
        """
        cost = self._seconds(fleet, simulated.policy)
        if fleet == "equal":
            return self._search(Setting("fedbuff", FEDBUFF), tuple(FEDBUFF), SEEDS[:1], cost)
        if fleet == "mixed":
            start = self.fedbuff("equal").setting
            return self._search(start, ("pace_steps", "cut_fraction"), SEEDS[:1], cost)
        return self._search(self.fedbuff("mixed").setting, ("pace_steps",), SEEDS[:1], cost)

    def shared_model(self, fleet: str) -> Found:
        """Tune the learning rate of ``virtual.shared_model``."""
        start = Setting("shared", {"learning_rate": 0.1})
        cost = self._seconds(fleet, virtual.shared_model)
        return self._search(start, ("learning_rate",), SEEDS[:1], cost)

    def ours(self, fleet: str, seconds_max: float) -> Found:
        """Choose the learning rate for our default policy; nothing of it is recorded."""

        def cost(setting: Setting, seed: int, limit: float) -> float:
            finish = simulated.policy(self.courses[fleet], setting, seed, min(limit, seconds_max))
            self.on_trial(fleet, setting, seed, finish)
            return finish.seconds

        start = Setting("sap", {"learning_rate": 0.1})
        if self.is_quick:
            return search(start, {}, SEEDS[:1], cost)
        return search(start, {"learning_rate": OUR_RATES}, SEEDS[:2], cost)

    def _search(
        self,
        start: Setting,
        names: Sequence[str],
        seeds: Sequence[int],
        cost: Cost,
        passes: int = 1,
    ) -> Found:
        if self.is_quick:
            return search(start, {}, seeds[:1], cost)
        ladders = FLARE_LADDERS if start.is_flare else LADDERS
        return search(start, {name: ladders[name] for name in names}, seeds, cost, passes)

    def _seconds(self, fleet: str, run: Run) -> Cost:
        def cost(setting: Setting, seed: int, limit: float) -> float:
            return self._attempt(fleet, run, setting, seed, min(limit, self.seconds_max)).seconds

        return cost

    def _megabytes(self, fleet: str) -> Cost:
        course = self.courses[fleet]
        most = 2 * len(course.nodes) * course.initial(0).nbytes * LEAN_ROUNDS_MAX / 1e6

        def run(course: Course, setting: Setting, seed: int, limit: float) -> Finish:
            return virtual.flower_bytes(course, setting, seed, self.seconds_max, limit)

        def cost(setting: Setting, seed: int, limit: float) -> float:
            return self._attempt(fleet, run, setting, seed, min(limit, most), "MB").megabytes

        return cost

    def _attempt(  # all that a trial depends on
        self, fleet: str, run: Run, setting: Setting, seed: int, limit: float, unit: str = "s"
    ) -> Finish:
        course, limit = self.courses[fleet], round(limit, 3)
        key = ("virtual", setting, seed, limit, unit, course.nodes, course.target, self.seconds_max)
        finish, is_reused = recorded(
            self.directory, key, partial(run, course, setting, seed, limit)
        )
        if not is_reused:
            self.on_trial(fleet, setting, seed, finish)
        return finish
