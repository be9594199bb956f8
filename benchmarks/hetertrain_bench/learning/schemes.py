"""The schemes that the speed-up bench compares, the virtual fleets that they run on, and how each
is tuned.

One code path, one clock (virtual), the same data, model, initial weights, links and number of local
steps for all. Each scheme chooses among three learning rates, and two settings of a rule where it
has one worth tuning, with seeds that report nothing: all are tried once, the two best twice more.
What is reported comes from other seeds. Every trial is in the result.

- The *target* of a scenario is reached when the mean of three evaluations has reached it.
- Runs that also measure the *final accuracy* (SAP and FedAvg with either codec) go on to the end of
  their steps; it is the mean over their last evaluations.
- What does not wait uses our codec: with dense messages, FedBuff and FedAsync never reached the
  target on slow links.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from typing import Any

from hetertrain_bench.harness import median
from hetertrain_lab.sim.fleet import SimulationResult
from hetertrain_lab.sim.scenario import Scenario, parse_scenario, plan_vehicles
from hetertrain_lab.sim.simulator import simulate

TASK = "hetertrain_lab.digits:SmallDigitsTask"
NUM_NODES = 16
RESNET18_BYTES = 46.8e6
ALPHAS = {"iid": "1000", "dir03": "0.3"}
TARGETS = {"iid": 0.92, "dir03": 0.90}
TUNING_SEEDS = (100, 101, 102)
NUM_FINALISTS = 2
PATIENCE = 1.5
"""A trial ends after so many times what the second best took."""
NUM_SEEDS, NUM_SEEDS_SLOW = 9, 3
STEPS = {"paper": 10_000, "compute": 6_000, "harsh": 6_000, "homog": 6_000}
"""Local steps of the whole fleet in one run; 125 are an epoch."""
SLOW_HEARTBEAT_SECONDS = 240.0
FINAL_EVALUATIONS = 10
SECONDS_MAX = 1e7
NEVER = float("inf")

_SLOW_TO_FAST: dict[str, Any] = {"count": NUM_NODES, "step_seconds": (0.05, 0.5)}
_UNEQUAL: dict[str, Any] = {
    "vehicles": [_SLOW_TO_FAST | {"rate_bits_per_second": (1e6, 1e8)}],
    "tier_rates": (1e6, 2e6, 4e6, 8e6, 16e6, 32e6, 64e6),
}
FLEETS: dict[str, dict[str, Any]] = {
    # Cloud, edges and vehicles: compute 1 to 10 times, links 1 to 100 Mbit/s, a large model.
    "paper": _UNEQUAL | {"message_bytes": RESNET18_BYTES},
    # The same fleet, with the small model's own messages: waiting dominates.
    "compute": _UNEQUAL,
    # Compute 1 to 30 times, links 64 kbit/s to 1 Gbit/s, a fifth of the time without network.
    "harsh": {
        "vehicles": [
            {
                "count": NUM_NODES,
                "step_seconds": (0.05, 1.5),
                "rate_bits_per_second": (64e3, 1e9),
                "outage_share": 0.2,
                "outage_seconds": (5.0, 30.0),
            }
        ],
        "tier_rates": (64e3, 256e3, 1e6, 4e6, 16e6, 64e6, 256e6),
    },
    # The control: all alike.
    "homog": {
        "vehicles": [
            {"count": NUM_NODES, "step_seconds": (0.05, 0.05), "rate_bits_per_second": (1e7, 1e7)}
        ],
        "tier_rates": (1e7,),
    },
}
SCENARIOS = (
    *(f"{fleet}_{data}" for fleet in ("paper", "compute", "harsh") for data in ALPHAS),
    "homog_iid",
)
QUICK_STRIDE = 3
"""A quick run makes every third trial only, and none with another seed."""

Choice = tuple[dict[str, Any], dict[str, Any]]
"""Rules of cut, sync and pace, and of weights."""


@dataclass(frozen=True, slots=True)
class Contender:
    """A policy as the bench runs it, and what it may choose among."""

    policy: str
    learning_rates: tuple[float, ...]
    choices: tuple[Choice, ...] = (({}, {}),)
    measures_final: bool = False
    num_seeds: int = NUM_SEEDS

    def tunings(self) -> Iterator[Tuning]:
        """Return all that may be chosen."""
        for rate, (rules, weights) in product(self.learning_rates, self.choices):
            yield Tuning(rate, rules, weights)


@dataclass(frozen=True, slots=True)
class Tuning:
    """One choice of learning rate and rules."""

    learning_rate: float
    rules: dict[str, Any]
    weights: dict[str, Any]


_RATES = (0.4, 0.8, 0.2)
"""The most likely one first: what is worse ends sooner."""


def contenders(fleet: str) -> dict[str, Contender]:
    """Return the schemes by name."""
    few, many = (10, 40) if fleet == "paper" else (3, 10)
    short, long = (0.5, 2.0) if fleet == "paper" else (0.02, 0.1)
    # Where nodes differ, it takes so many times as long that three seeds tell enough.
    num_seeds = NUM_SEEDS if fleet == "homog" else NUM_SEEDS_SLOW

    def ours(seconds: float, **rules: Any) -> Choice:
        return rules | {"is_dense": False, "budget_seconds": seconds}, {}

    def rates(*server_rates: float, **rules: Any) -> tuple[Choice, ...]:
        return tuple((rules, {"server_rate": rate}) for rate in server_rates)

    return {
        "sap": Contender("sap", _RATES, rates(1.0, 1.5, pace_steps=5), measures_final=True),
        "ssgd": Contender("ssgd", (0.6, 0.8, 0.4), num_seeds=num_seeds),
        "ssgd_same_codec": Contender(
            "ssgd", (0.6, 0.8, 0.4), (ours(short), ours(long)), num_seeds=num_seeds
        ),
        "fedavg": Contender(
            "fedavg",
            _RATES,
            (({"pace_steps": few}, {}), ({"pace_steps": many}, {})),
            measures_final=True,
        ),
        "fedavg_same_codec": Contender(
            "fedavg",
            _RATES,
            (ours(2.0, pace_steps=few), ours(8.0, pace_steps=few)),
            measures_final=True,
        ),
        "fedbuff": Contender("fedbuff", _RATES, rates(0.5, 1.0, pace_steps=few, is_dense=False)),
        "fedasync": Contender("fedasync", _RATES, rates(0.1, 0.6, pace_steps=few, is_dense=False)),
    }


def build(name: str, contender: Contender, trial: Tuning) -> Scenario:
    """Build the scenario of one run."""
    fleet, data = name.split("_")
    slow = fleet == "paper" and contender.policy != "sap"
    return parse_scenario(
        FLEETS[fleet]
        | {
            "name": name,
            "policy": contender.policy,
            "sync": trial.rules,
            "weights": trial.weights,
            "installed": True,
            "seconds": SECONDS_MAX,
            # A round of dense messages takes a quarter of an hour: few heartbeats are enough.
            "heartbeat_seconds": SLOW_HEARTBEAT_SECONDS if slow else 2.0,
            "learning": {
                "task": TASK,
                "labels": {"alpha": ALPHAS[data]},
                "learning_rate": trial.learning_rate,
                "target": TARGETS[data],
            },
        }
    )


def step_seconds(name: str) -> list[float]:
    """Return how long each node of a scenario takes for a local step, the fastest first."""
    scenario = build(name, contenders("paper")["sap"], Tuning(0.1, {}, {}))
    return sorted(plan.step_seconds for plan in plan_vehicles(scenario, "cloud"))


@dataclass(frozen=True, slots=True)
class Run:
    """What one seed of one trial came to."""

    trial: Tuning
    result: SimulationResult

    @property
    def final(self) -> float:
        """The mean headline metric of the last evaluations."""
        return self.result.final(FINAL_EVALUATIONS)

    def as_plain(self) -> dict[str, Any]:
        """Return it as plain data, without the curve."""
        names = ("seed", "reached_at", "seconds", "steps", "versions", "bytes_up", "bytes_down")
        figures = {name: getattr(self.result, name) for name in names}
        return figures | {"trial": asdict(self.trial), "final": self.final}


def run_once(
    name: str,
    contender: Contender,
    trial: Tuning,
    seed: int,
    *,
    steps: int,
    seconds: float = SECONDS_MAX,
    to_end: bool = False,
) -> Run:
    """Run one seed of one trial: to its target, or to the end of its steps or virtual seconds."""
    scenario = build(name, contender, trial)
    changes = {"steps": steps, "seconds": seconds, "stops_at_target": not to_end}
    result = simulate(scenario.model_copy(update=changes), seed, is_checked=False)
    return Run(trial, result)


@dataclass(slots=True)
class Entry:
    """One policy in one scenario."""

    scenario: str
    name: str
    trials: list[Run]
    chosen: Tuning
    runs: list[Run]

    @property
    def reached(self) -> list[float]:
        """Times to the target, of the seeds that reached it."""
        times = [run.result.reached_at for run in self.runs]
        return [time for time in times if time is not None]

    @property
    def median_seconds(self) -> float | None:
        """The median time to the target; None where half of the seeds never reached it."""
        middle = median(run.result.reached_at or NEVER for run in self.runs)
        return middle if middle < NEVER else None

    @property
    def final(self) -> float:
        """The median final accuracy."""
        return median(run.final for run in self.runs)

    def as_plain(self) -> dict[str, Any]:
        """Return it with all trials as plain data, curves left out."""
        return {
            "scenario": self.scenario,
            "name": self.name,
            "trials": [run.as_plain() for run in self.trials],
            "chosen": asdict(self.chosen),
            "runs": [run.as_plain() for run in self.runs],
            "median_seconds": self.median_seconds,
            "final": self.final,
        }


def enter(name: str, contender_name: str, seeds: tuple[int, ...], is_quick: bool) -> Entry:
    """Tune a scheme on a scenario, then run the seeds that report."""
    fleet = name.split("_")[0]
    contender = contenders(fleet)[contender_name]
    run = partial(run_once, name, contender, steps=STEPS[fleet])
    trials: list[Run] = []
    for trial in list(contender.tunings())[:: QUICK_STRIDE if is_quick else 1]:
        times = sorted(each.result.reached_at or NEVER for each in trials)
        second = times[NUM_FINALISTS - 1] if len(times) >= NUM_FINALISTS else NEVER
        limit = min(SECONDS_MAX, PATIENCE * second)
        trials.append(run(trial, TUNING_SEEDS[0], seconds=limit))
    finalists = sorted(trials, key=_badness)[: 1 if is_quick else NUM_FINALISTS]
    others = () if is_quick else TUNING_SEEDS[1:]
    tried = [[first, *(run(first.trial, seed) for seed in others)] for first in finalists]
    chosen = min(tried, key=lambda runs: sorted(map(_badness, runs))[len(runs) // 2])[0].trial
    again = [each for runs in tried for each in runs[1:]]
    to_end = contender.measures_final
    runs = [run(chosen, seed, to_end=to_end) for seed in seeds[: contender.num_seeds]]
    return Entry(name, contender_name, [*trials, *again], chosen, runs)


def _badness(run: Run) -> tuple[bool, float]:
    """Order runs: by the time to the target, those that missed it last, by their accuracy."""
    reached_at = run.result.reached_at
    return (True, -run.final) if reached_at is None else (False, reached_at)
