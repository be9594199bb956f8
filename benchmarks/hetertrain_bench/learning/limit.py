"""How fast could plain SGD be on a fleet at all? A bound, with constants measured on the task.

Where worker i takes τᵢ seconds for a gradient, messages cost nothing and data is the same
everywhere, parallel SGD takes at least ``min over m of (m · K + S) / (1/τ₁ + … + 1/τₘ)``, up to
constants (Tyurin and Richtárik 2023, arXiv 2305.12387). K is how many steps there would be without
noise, S how many gradients the noise asks for: SGD with B gradients a step needs about ``K + S/B``
steps. It is a yardstick, no wall: local steps can do with fewer than K rounds.
"""

from __future__ import annotations

import numpy as np
import torch

from hetertrain._task import load_task, measure
from hetertrain_bench.harness import median
from hetertrain_bench.learning.schemes import TARGETS, TASK
from hetertrain_lab.digits import BATCH_EXAMPLES, training_images
from hetertrain_lab.driving import shuffled_batches
from hetertrain_lab.sim.fleet import EVALUATIONS_MEAN
from hetertrain_lab.sim.world import EVALUATION_SPACING

GRADIENTS_A_STEP = (1, 2, 4, 8, 16, 64)
LEARNING_RATES = (0.2, 0.4, 0.8)
SEEDS = (1, 2, 3)
STEPS_MAX = 1000
GRADIENTS_BETWEEN = 32
"""What a fleet computes between two evaluations in the simulator, at least. Measured more often, a
noisy model reaches the target by luck."""


def steps_needed(num_gradients: int, learning_rate: float, seed: int) -> int:
    """Count the steps of synchronous SGD to the target; ``STEPS_MAX`` if it takes more."""
    torch.manual_seed(seed)
    task, images = load_task(TASK), training_images()
    model = task.model(None)
    optimizer = torch.optim.SGD(model.parameters(), learning_rate)
    size = num_gradients * BATCH_EXAMPLES
    last, evaluate_at = [0.0] * EVALUATIONS_MEAN, 0.0
    for step, batch in enumerate(shuffled_batches(images.pixels, images.labels, size, seed), 1):
        optimizer.zero_grad()
        task.loss(model, batch).backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()
        if step >= evaluate_at:
            evaluate_at = step + max(GRADIENTS_BETWEEN / num_gradients, EVALUATION_SPACING * step)
            last = [*last[1:], measure(task, model, None)["accuracy"]]
        if np.mean(last) >= TARGETS["iid"] or step == STEPS_MAX:
            break
    return step


def constants() -> tuple[float, float]:
    """Measure K and S: each number of gradients a step with its best learning rate."""
    steps = [
        min(median(steps_needed(num, rate, seed) for seed in SEEDS) for rate in LEARNING_RATES)
        for num in GRADIENTS_A_STEP
    ]
    # Relative errors count, so that many steps weigh no more than few.
    terms = np.array(
        [(1 / each, 1 / (num * each)) for num, each in zip(GRADIENTS_A_STEP, steps, strict=True)]
    )
    (k, s), *_ = np.linalg.lstsq(terms, np.ones(len(steps)))
    return float(k), float(s)


def limit_seconds(step_seconds: list[float], k: float, s: float) -> float:
    """Return the bound for nodes that take so long for a gradient, the fastest first."""
    speeds = np.cumsum(1 / np.array(step_seconds))
    workers = np.arange(1, len(step_seconds) + 1)
    return float(((workers * k + s) / speeds).min())
