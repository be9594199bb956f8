"""Can a dishonest cloud reconstruct a vehicle's training row?

The cloud sends weights under which the first unit's gradient is a multiple of the input, and asks
for one step on one row. Against masks, it fills the batch with vehicles of its own that send zeros,
and spends the owner's whole budget on that one report.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from hetertrain._task import Node
from hetertrain_cloud.key_holder.holder import KeyHolder
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.noise import Noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.learning.layout import Vector
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_lab import driving
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer

NUM_VEHICLES = 40
UNITS = np.repeat(
    (driving.SPEED_SCALE, driving.ACCELERATION_SCALE, driving.CLASS_SCALE),
    (driving.WINDOW_SECONDS, driving.WINDOW_SECONDS, len(driving.CLASS_NAMES)),
)
"""Turn the model's inputs into m/s, m/s² and one-hot values."""
TOLERANCE = 0.05
"""A row is recovered if all of it is this close, in these units."""
_ADAM_LINEAR = 1e-12
"""Far below its epsilon, Adam's first step is proportional to the gradient."""
_NO_INTEGERS = np.empty(0, np.int64)


@dataclass(frozen=True, slots=True)
class Recovery:
    """What the cloud has learnt."""

    rows: int
    """Of ``NUM_VEHICLES``."""
    median_error: float
    """Of a row's worst value, in its unit."""


def against_plain_updates() -> Recovery:
    """Attack dense updates of the task's own optimiser."""
    errors = []
    for trainer, row in _victims():
        base = _trap(trainer, _ADAM_LINEAR)
        trainer.load(base, _NO_INTEGERS)
        trainer.step()
        step = (trainer.vector()[0] - base) / driving.LEARNING_RATE
        errors.append(_error(trainer, step / (1 - np.abs(step)), row))
    return _recovery(errors)


def against_reports(epsilon: float | None, noise: Noise) -> Recovery:
    """Attack vehicles that have pinned an honest key holder; None: masks without noise."""
    holder, errors = KeyHolder(MemoryLedger(), noise=noise), []
    options = PrivacyOptions(epsilon=epsilon, reports=1, versions=1)
    rules = PrivacyRules(fingerprint=holder.fingerprint, max_epsilon=epsilon)
    for trainer, row in _victims():
        name, base = trainer.node.id, _trap(trainer, 1.0)
        plan = holder.make_plan(options.terms("attack", trainer.layout, instance=name))
        delta, failure = private_delta(trainer, base, _NO_INTEGERS, steps=1, learning_rate=1.0)
        assert failure is None, "an attack that fails by itself would prove nothing"
        real = PrivacyBudget(MemoryLedger(), name, rules).report(plan, plan.terms.scope, delta)
        names = (f"invented-{i}" for i in range(options.batch_min - 1))
        batch = [real, *(make_report(plan, each, 1, 0 * delta) for each in names)]
        total = open_batch(holder, plan, batch).total
        assert total is not None, "the batch is full"
        errors.append(_error(trainer, total.astype(np.float32), row))
    return _recovery(errors)


def _victims() -> Iterator[tuple[Trainer, NDArray[np.float32]]]:
    """Yield each vehicle's trainer with a batch size of 1, and the row that it trains on."""
    for index in range(NUM_VEHICLES):
        node = Node(id=f"car-{index}", labels={"index": str(index), "of": str(NUM_VEHICLES)})
        windows = driving.training_windows(node)
        one = torch.tensor([len(windows) // 2])
        batch = windows.inputs[one], windows.targets[one]
        yield Trainer(driving.DrivingTask(), node, batches=[batch]), batch[0][0].numpy()


def _trap(trainer: Trainer, gain: float) -> Vector:
    """Return weights with one active unit in each layer, and a large error."""
    layout = trainer.layout
    tensors = {each.name: np.zeros(each.shape, np.float32) for each in layout.places}
    tensors["0.bias"][0], tensors["2.weight"][0, 0] = 1e-9, 1.0
    tensors["4.weight"][0, 0], tensors["4.bias"][0] = gain, -100.0
    return layout.flatten(tensors)[0]


def _error(trainer: Trainer, gradient: Vector, row: NDArray[np.float32]) -> float:
    tensors = trainer.layout.unflatten(gradient, _NO_INTEGERS)
    guess = np.asarray(tensors["0.weight"][0], float) / float(tensors["0.bias"][0])
    return float(np.max(np.abs(guess - row) * UNITS))


def _recovery(errors: list[float]) -> Recovery:
    return Recovery(sum(error < TOLERANCE for error in errors), float(np.median(errors)))
