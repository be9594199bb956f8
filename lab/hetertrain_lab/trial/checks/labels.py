"""Checks that a classifier's vehicles use the same code for the same class, whatever code made it.

The labels are those that reach a cross-entropy, and ``class_codes`` compares their examples. The
model's inputs describe these best, because a sensor's offset only shifts them. If they do not
separate the classes, as with images, the inputs of a trained model's last layer do. One vehicle
trains that model alone, because conflicting codes may keep a model from separating anything.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor, nn

from hetertrain._task import Node
from hetertrain._task.device import move, uncompiled
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import printable
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.trial.checks.class_codes import (
    CodeConflict,
    Examples,
    Matrix,
    find_conflict,
    separates_classes,
)
from hetertrain_lab.trial.fits.own_fits import has_own_classes, same_draws
from hetertrain_vehicle.trainer.observing import CROSS_ENTROPY, NLL_LOSS, Observed
from hetertrain_vehicle.trainer.trainer import Trainer

STEPS, SECONDS_MAX = 200, 20.0
"""The model trains for so many steps, unless they take longer."""
EXAMPLES, STRIDE_MAX = 1024, 8
"""So many examples are read of each vehicle. Skipping batches reaches the end of sorted data."""
ROWS_MAX, FEATURES_MAX, LABELS_MAX = 256, 512, 128
"""A loss contributes up to so many rows or pixels, features, and labels for each example."""
BINARY_LOSSES = (torch, "binary_cross_entropy_with_logits"), (torch._C._nn, "binary_cross_entropy")

Head = tuple[int, int]
"""A cross-entropy's place among those of one batch, and its number of classes."""


@dataclass(frozen=True, slots=True)
class _Loss:
    """One call of a cross-entropy."""

    num_classes: int
    examples: Examples


@dataclass(slots=True)
class LabelCheck:
    """Watches each vehicle's first step, and then compares the labels if there were any."""

    fleet: FleetTask
    _num_codes: dict[str, int] = field(default_factory=dict)
    """How many codes the first step has seen, by the id of each vehicle that is compared."""

    @contextmanager
    def watched(self, trainer: Trainer) -> Iterator[None]:
        """Note whether a vehicle's steps within the block train classes that the fleet shares."""
        with _watched_losses([]) as losses:
            yield
        if losses and not has_own_classes(trainer):
            self._num_codes[trainer.node.id] = sum(len(each.examples) for each in losses)

    def findings(self, nodes: Sequence[Node]) -> tuple[Finding, ...]:
        """Return the error ``encoder_differs`` if these vehicles' codes are in conflict."""
        nodes = [each for each in nodes if each.id in self._num_codes]
        if len(nodes) < 2:
            return ()
        with same_draws(), uncompiled():
            heads = self._gather(nodes, None)
            if not all(map(separates_classes, heads.values())):
                model = self._train(max(nodes, key=lambda each: self._num_codes[each.id]))
                heads = self._gather(nodes, model)
        is_declared = bool(self.fleet.task.output_classes)
        for (_, num_classes), fleet in heads.items():
            if conflict := find_conflict(fleet, num_classes, is_declared=is_declared):
                return (_describe(conflict),)
        return ()

    def _gather(
        self, nodes: Sequence[Node], trained: nn.Module | None
    ) -> dict[Head, dict[str, Examples]]:
        heads: dict[Head, dict[str, Examples]] = defaultdict(dict)
        for node in nodes:
            # A loss may need the training mode, and the trial itself reports any other failure.
            with suppress(Exception):
                for head, examples in _read(self.fleet.trainer(node), trained).items():
                    heads[head][self.fleet.name(node)] = examples
        return heads

    def _train(self, node: Node) -> nn.Module:
        trainer, deadline = self.fleet.trainer(node), time.monotonic() + SECONDS_MAX
        with suppress(Exception):  # The trial reports a failure of its own steps.
            while trainer.num_steps < STEPS and time.monotonic() < deadline:
                trainer.step()
        return trainer.model


def _read(vehicle: Trainer, trained: nn.Module | None) -> dict[Head, Examples]:
    """Return a vehicle's examples as inputs, or as a ``trained`` model's last layer gets them."""
    parts: dict[Head, dict[int, list[Matrix]]] = defaultdict(lambda: defaultdict(list))
    model, count = (vehicle.model if trained is None else trained).eval(), vehicle.ready().examples
    left, stride = min(count, EXAMPLES), min(max(count // EXAMPLES, 1), STRIDE_MAX)
    features: list[Tensor] = []

    def keep(_layer: nn.Module, inputs: tuple[object, ...]) -> None:
        if trained is not None or not features:
            features[:] = (each for each in inputs[:1] if isinstance(each, Tensor))

    with torch.no_grad(), ExitStack() as hooks:
        for layer in model.modules():
            if list(layer.parameters(recurse=False)):
                hooks.enter_context(layer.register_forward_pre_hook(keep))
        for batch in islice(vehicle.source, 0, EXAMPLES * stride, stride):
            features.clear()
            with _watched_losses(features) as losses:
                vehicle.task.loss(model, move(batch, vehicle.node.device))
            for place, loss in enumerate(losses):
                for code, rows in loss.examples.items():
                    parts[place, loss.num_classes][code].append(rows)
            left -= sum(len(rows) for loss in losses[:1] for rows in loss.examples.values())
            if left <= 0 or not losses:
                break
    return {
        head: {code: np.concatenate(rows) for code, rows in own.items()}
        for head, own in parts.items()
    }


@contextmanager
def _watched_losses(inputs: Sequence[Tensor]) -> Iterator[list[_Loss]]:
    """Collect the block's cross-entropies. ``inputs`` may have a tensor of the same examples."""
    losses: list[_Loss] = []

    def take(is_binary: bool, _loss: Tensor, *arguments: Tensor) -> None:
        with suppress(Exception):  # Watching must not fail the task, whatever its tensors are.
            losses.append(_examples(arguments[0], arguments[1], inputs, is_binary=is_binary))

    kinds = dict.fromkeys((CROSS_ENTROPY, NLL_LOSS), False) | dict.fromkeys(BINARY_LOSSES, True)
    with Observed({each: partial(take, is_binary) for each, is_binary in kinds.items()}):
        yield losses


def _examples(
    scores: Tensor, target: Tensor, inputs: Sequence[Tensor], *, is_binary: bool
) -> _Loss:
    """Sort the examples of one loss by their codes. Scores stand in for unsuitable ``inputs``.

    Raises:
        ValueError: the loss has too many labels for each example, or scores that are not finite.
    """
    has_shares = target.shape == scores.shape
    if is_binary and scores.ndim == 1:
        scores, target = scores[:, None], target[:, None]
    width = scores.shape[1]
    features = scores.movedim(1, -1).reshape(-1, width)
    target = target.movedim(1, -1).reshape(-1, width) if has_shares else target.reshape(-1)
    if inputs and inputs[0].is_floating_point() and len(inputs[0]) == len(features):
        features = inputs[0].reshape(len(features), -1)
    chosen = slice(None, None, -(-len(features) // ROWS_MAX))
    features = features[chosen, :: -(-features.shape[1] // FEATURES_MAX)]
    rows, labels = (each.detach().cpu().double().numpy() for each in (features, target[chosen]))
    if (has_shares and width > LABELS_MAX) or not np.isfinite(rows).all():
        raise ValueError("these are no classes that can be compared")
    if has_shares:
        labels = np.hstack((1 - labels, labels)) if width == 1 else labels
        members = dict(enumerate(labels.T > 0.5))
    else:
        members = {int(code): labels == code for code in np.unique(labels) if 0 <= code < width}
    return _Loss(max(width, 2), {code: rows[own] for code, own in members.items() if own.any()})


def _describe(conflict: CodeConflict) -> Finding:
    own, match = conflict.own, conflict.match
    text = (
        f"the vehicles number their classes differently: the examples with code {own.code} on "
        f"{own.vehicle} do not look like those with that code on {conflict.namesake.vehicle}"
    )
    if match is not None:
        text += f", but like those with code {match.code} on {match.vehicle}"
    remedy = "Give all vehicles one fixed list of classes"
    if not conflict.is_proven:
        remedy += ". If they have one, and only their inputs differ, declare it as output_classes"
    return Finding("encoder_differs", printable(text), remedy)
