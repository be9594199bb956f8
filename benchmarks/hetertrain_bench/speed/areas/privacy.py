"""A private job's report in the vehicle, and the opening of a batch of reports.

The model is a perceptron of about 100,000 or a million weights, which is the most that such a job
shares. The baselines clip, round and mask with NumPy and AES, and keep no ledger.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from itertools import count, cycle, islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from hetertrain._task import Batch, Node, Task
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import cpu_costs
from hetertrain_cloud.key_holder.holder import KeyHolder
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.privacy.learning import step_bound
from hetertrain_core.privacy.masking import make_report, mask_of
from hetertrain_core.privacy.plan import LEVELS, PrivacyPlan
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer

INPUTS, UNITS, CLASSES, ROWS = 500, 200, 10, 32
RATE, BATCH, RUNS = 0.1, 30, 2
OPTIONS = PrivacyOptions(epsilon=4, reports=1, versions=1)


class _Perceptron(Task):
    def __init__(self, units: int) -> None:
        super().__init__()
        self._units = units
        self.batches = [(torch.randn(ROWS, INPUTS), torch.randint(CLASSES, (ROWS,)))] * 64

    def model(self, _node: Node | None) -> nn.Module:
        hidden = nn.Linear(INPUTS, self._units)
        return nn.Sequential(hidden, nn.ReLU(), nn.Linear(self._units, CLASSES))

    def train_batches(self, _node: Node) -> Iterable[Batch]:
        return self.batches

    def examples(self, _node: Node) -> int:
        return ROWS * len(self.batches)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, _model: nn.Module, _node: Node | None) -> dict[str, float]:
        return {}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), RATE)


def _report(bench: Bench, factor: int, steps: int) -> tuple[Cost, Cost]:
    task, holder = _Perceptron(factor * bench.choose(UNITS, 2)), KeyHolder(MemoryLedger())
    trainer, model = Trainer(task, Node(id="car", device="cpu")), task.model(None)
    (base, integers), plan = trainer.vector(), _plan(holder, trainer.layout.size, 0)
    rules, clip = PrivacyRules(fingerprint=holder.fingerprint, max_epsilon=8), plan.terms.clip
    bound = step_bound(RATE, clip) if steps > 1 else None

    def ours() -> None:
        delta, failure = private_delta(
            trainer, base, integers, steps=steps, learning_rate=RATE, step_bound=bound
        )
        assert failure is None, "a failed turn would cost less"
        PrivacyBudget(MemoryLedger(), "car", rules).report(plan, plan.terms.scope, delta)

    def plain() -> None:
        vector_to_parameters(torch.tensor(base), model.parameters())
        optimizer = torch.optim.SGD(model.parameters(), RATE)
        for batch in islice(cycle(task.batches), steps):
            optimizer.zero_grad()
            torch.autograd.backward(task.loss(model, batch))
            if bound is not None:
                nn.utils.clip_grad_norm_(model.parameters(), bound / RATE)
            optimizer.step()
        delta = parameters_to_vector(model.parameters()).detach().numpy() - base
        levels = (delta * (LEVELS / max(clip, float(np.linalg.norm(delta))))).astype(np.int32)
        (levels.view(np.uint32) + mask_of(secrets.token_bytes(32), delta.size)).tobytes()

    return cpu_costs(ours, plain, runs=3)


def _batch(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    """Both sides take NumPy's noise, because OpenDP's exact sampler would hide all else."""
    size = factor * bench.choose(UNITS, 2) * INPUTS
    holder = KeyHolder(MemoryLedger(), noise=simulated_noise(0))
    zeros, batches = np.zeros(size, np.float32), []
    for number in range(RUNS):  # A key holder opens each report once.
        plan = _plan(holder, size, number)
        batches.append((plan, [make_report(plan, f"car-{n}", 1, zeros) for n in range(BATCH)]))
    numbers, random = count(), np.random.default_rng()

    def ours() -> None:
        assert open_batch(holder, *batches[next(numbers)]).total is not None, "the batch is full"

    def plain() -> Any:
        total = np.zeros(size, np.uint32)
        for report in batches[0][1]:
            total += np.frombuffer(report.masked, np.uint32)
            total -= mask_of(secrets.token_bytes(32), size)
        return total.view(np.int32) / LEVELS + random.normal(size=size)

    return cpu_costs(ours, plain, RUNS)


def _plan(holder: KeyHolder, size: int, number: int) -> PrivacyPlan:
    terms = OPTIONS.terms_for("fleet", size=size, digest="0" * 64, instance=str(number))
    return holder.make_plan(terms)


CASES = (
    *with_tenfold("report", lambda bench, factor: _report(bench, factor, steps=1)),
    *with_tenfold("long-report", lambda bench, factor: _report(bench, factor, steps=32)),
    *with_tenfold("batch", _batch),
)
