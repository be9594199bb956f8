"""What do poisoned updates do to the model, and how much of it does norm clipping hold off?

A fleet of unequal vehicles learns digits. Some of them send the opposite of what they learnt, or 30
times as much, or learn from wrong labels. Figures are accuracies after the same number of local
steps, with norm clipping as always, and without it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from math import inf
from typing import Any

from hetertrain._task import Node
from hetertrain_bench.harness import Bench, Results, median
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_lab.digits import NUM_DIGITS, SmallDigitsTask
from hetertrain_lab.driving import Batch
from hetertrain_lab.sim.scenario import is_attacker, parse_scenario
from hetertrain_lab.sim.simulator import simulate

NUM_VEHICLES = 20
STEP_SECONDS = (0.05, 0.5)
STEPS, QUICK_STEPS = 6_000, 2_000
LEARNING_RATE = 0.4
SEEDS = (41, 42, 43)
FINAL_EVALUATIONS = 20
SHARES = (0.1, 0.2)
UNCLIPPED = RECIPE.vary(weighing={"norm_limit_medians": inf})
WRONG_LABELS = "wrong labels"
ATTACKS: dict[str, dict[str, Any]] = {
    "opposite": {"attack_factor": -1.0},
    "30 times as much": {"attack_factor": 30.0},
    WRONG_LABELS: {"attack_factor": 1.0},
}


class MislabelledDigitsTask(SmallDigitsTask):
    """Digits of which some vehicles take each for 9 minus it."""

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (pixels, labels); the node's label ``attackers`` is the share that is wrong."""
        is_wrong = is_attacker(int(node.labels["index"]), float(node.labels["attackers"]))
        for pixels, labels in super().train_batches(node):
            yield pixels, NUM_DIGITS - 1 - labels if is_wrong else labels


def run(bench: Bench) -> Results:
    """Measure the fleet alone, and each attack by each share of it."""
    steps, seeds = bench.choose(STEPS, QUICK_STEPS), bench.choose_seeds(SEEDS)
    ways = [("none", 0.0), *product(ATTACKS, SHARES)]
    cases = [(*way, is_clipped) for way in ways for is_clipped in (True, False)]
    rows = {way: {"attack": way[0], "attackers": way[1]} for way in ways}
    for (attack, share, is_clipped), runs in bench.run_cases(run_one, cases, seeds, steps).items():
        column = "accuracy" if is_clipped else "without_clipping"
        rows[attack, share][column] = median(accuracy for _, accuracy in runs)
    return {"measures": list(rows.values())}


def run_one(
    attack: str, share: float, is_clipped: bool, seed: int, steps: int
) -> tuple[tuple[Any, ...], float]:
    """Run one seed; return its job and the accuracy at the end, 0 if honest vehicles gave up."""
    is_mislabelled = attack == WRONG_LABELS
    task = MislabelledDigitsTask if is_mislabelled else SmallDigitsTask
    scenario = parse_scenario(
        {
            "name": f"{attack} {share}",
            "sync": {"pace_steps": 5},
            "seconds": 1e7,
            "steps": steps,
            "installed": True,
            "vehicles": [{"count": NUM_VEHICLES, "step_seconds": STEP_SECONDS}],
            "learning": {
                "task": f"{task.__module__}:{task.__name__}",
                "labels": {"alpha": "1000", "attackers": str(share)},
                "learning_rate": LEARNING_RATE,
                "attackers": 0.0 if is_mislabelled else share,
                **ATTACKS.get(attack, {}),
            },
        }
    )
    recipe = RECIPE if is_clipped else UNCLIPPED
    try:
        final = simulate(scenario, seed, is_checked=False, recipe=recipe).final(FINAL_EVALUATIONS)
    except TrainError:
        final = 0.0
    return (attack, share, is_clipped, seed, steps), round(final, 4)
