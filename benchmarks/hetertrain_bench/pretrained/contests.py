"""Each model's target and the tuned settings of its baselines, all fixed with seed 1.

Each setting was run once, mostly for a higher target. For ResNet-18, six of FedAvg had deadlines of
80 to 410 s and local rates of 0.001 to 0.004, and one was FedAdam. For LoRA, three of FedAvg had
deadlines of 8 and 14 s and rates of 0.002 to 0.006, and two were FedAdam.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from hetertrain_bench.pretrained.baselines import Rounds
from hetertrain_bench.pretrained.workload import LORA, RESNET, Workload


@dataclass(frozen=True, slots=True, kw_only=True)
class Contest:
    """A workload, and what our side is compared with."""

    workload: Workload
    target: float
    """An accuracy on the steep part of both sides' curves, where its time is well defined. If it is
    infinite, no time is taken: the rounds run to their end, and the final accuracies compete."""
    pooled_rate: float
    rounds: Rounds
    """The setting of FedAvg or FedAdam that reached the target first."""
    rounds_seconds_max: float


CONTESTS = (
    Contest(
        workload=RESNET,
        target=0.8,
        pooled_rate=1e-3,
        rounds=Rounds(80, 100, 2e-3),
        rounds_seconds_max=2500,
    ),
    Contest(
        workload=LORA,
        target=inf,
        pooled_rate=5e-3,
        rounds=Rounds(14, 8, 4e-3),
        rounds_seconds_max=180,
    ),
)
QUICK_CONTESTS = (
    replace(CONTESTS[0], workload=replace(RESNET, steps=250, final_examples=1000), target=0.7),
    replace(CONTESTS[1], workload=replace(LORA, steps=100), rounds_seconds_max=40),
)
"""Short runs to low targets, which the baselines were not tuned for."""
