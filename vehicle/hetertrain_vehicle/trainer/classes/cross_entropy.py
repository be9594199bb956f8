"""One call of a cross-entropy: the labels that it has, and its gradient with offset logits.

Counts and offsets are plain lists. For a few classes, each call of NumPy costs more than a loop.
"""

from array import array
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from math import inf
from operator import add
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hetertrain._task.readings import values_of
from hetertrain_core.learning.classes.shares import Shares
from hetertrain_core.protocol.messages import CLASSES_MAX

PLAIN_SHARE = 0.2
"""This share of the gradient stays that of the plain loss. Where a node's inputs explain its class
shares, as its roads may, the offset would otherwise keep the model from learning that."""
_PROBABILITY_MAX = 1.01
"""A mixture of targets may round to slightly more than 1."""


@dataclass(slots=True)
class LabelCounts:
    """Labels that have reached one head."""

    weights: list[float]
    """For each class, the weight that the loss has given to its labels."""
    labels: int = 0

    def __add__(self, other: LabelCounts) -> LabelCounts:
        return LabelCounts(
            list(map(add, self.weights, other.weights, strict=False)), self.labels + other.labels
        )

    @property
    def shares(self) -> Shares:
        """Each class's part of the whole weight."""
        return np.array(self.weights) / (sum(self.weights) or 1.0)


class CrossEntropy:
    """A call of ``cross_entropy``, or of ``nll_loss`` after ``log_softmax``."""

    def __init__(
        self,
        loss: Tensor,
        logits: Tensor,
        target: Tensor,
        weight: Tensor | None = None,
        _reduction: int = 1,
        ignored: int = -100,
        smoothing: float | None = None,
    ) -> None:
        """Take the result and arguments of the call; only ``nll_loss`` has no ``smoothing``."""
        self.loss, self.logits, self._target = loss, logits, target
        self._weight, self._ignored, self._smoothing = weight, ignored, smoothing

    @property
    def trains_classes(self) -> bool:
        """Whether its logits are trained, and are rows that score a small set of classes."""
        shape, node = self.logits.shape, self.logits.grad_fn
        if self.loss.grad_fn is None or node is None or len(shape) != 2:
            return False
        return 1 < shape[1] <= CLASSES_MAX and (
            self._smoothing is not None or _is_log_softmax(node)
        )

    @property
    def pairs_rows(self) -> bool:
        """Whether it matches each example with another of its batch, as a contrastive loss does."""
        rows, classes = self.logits.shape
        is_square = rows == classes > 2 and self._target.ndim == 1
        return is_square and len(set(values_of(self._target))) == rows

    def count(self) -> LabelCounts | None:
        """Count the call's labels; None: they or the class weights are unusable.

        Class weights count, because a node that balances its own classes needs no offset.
        """
        return self._weigh()

    def recount_in_backward(self, counts: LabelCounts) -> None:
        """Correct ``counts`` by the gradient of an unreduced loss, which a task may weigh or mask.

        Only its proportions count, because a ``GradScaler`` may have given it any scale.
        """
        self.loss.register_hook(partial(self._recount, counts))  # type: ignore[no-untyped-call]  # torch leaves it untyped
        del self.loss  # Else the loss would keep itself alive through its hook.

    def _recount(self, counts: LabelCounts, gradient: Tensor | None) -> None:
        try:
            factors = np.zeros(0) if gradient is None else np.abs(_values(gradient))
        except RuntimeError:  # A batch of gradients, as for a Jacobian, has no plain values.
            return
        if factors.any() and np.isfinite(factors).all():
            found = self._weigh(factors / factors[factors > 0].mean()) or counts
            counts.weights, counts.labels = found.weights, found.labels

    def _weigh(self, factors: Shares | None = None) -> LabelCounts | None:
        """Sum the targets, each times its row's factor; None: they or the weights are unusable."""
        if self._target.ndim == 1:
            found, labels = [0.0] * self.logits.shape[1], 0
            by_row = repeat(1.0) if factors is None else factors.tolist()
            for label, factor in zip(values_of(self._target), by_row, strict=False):
                if label != self._ignored and factor > 0:
                    found[label] += factor
                    labels += 1
        else:
            soft = _values(self._target)
            if not ((soft >= 0) & (soft <= _PROBABILITY_MAX)).all():
                return None
            factors = np.ones(len(soft)) if factors is None else factors
            found, labels = (factors @ soft).tolist(), int((soft.any(1) & (factors > 0)).sum())
        if self._weight is not None:  # The weight of an absent class may be infinite.
            found = [n and n * each for n, each in zip(found, self._weight.tolist(), strict=True)]
            if not all(0 <= each < inf for each in found):
                return None
        return LabelCounts(found, labels)

    def offset_gradient(self, values: list[float]) -> None:
        """Let each backward pass through this call give the gradient of the offset logits.

        The loss and its graph stay as they are, so checkpointing finds what it has saved.
        """
        offset = torch.frombuffer(array("f", values), dtype=torch.float32)
        offset = offset.to(self.logits.device, non_blocking=True)
        is_nll = self._smoothing is None
        node: Any = self.loss.grad_fn
        while not node.name().startswith("NllLoss" if is_nll else "LogSoftmax"):
            node = node.next_functions[0][0]
        is_soft = bool(self._smoothing) or self._target.ndim > 1
        node.register_hook(partial(_offset_gradient, self.logits + offset, offset, is_soft, is_nll))


def _offset_gradient(
    shifted: Tensor,
    offset: Tensor,
    is_soft: bool,
    is_nll: bool,
    results: tuple[Tensor | None, ...],
    given: tuple[Tensor | None, ...],
) -> tuple[Tensor | None, ...] | None:
    """Replace what an operation of the loss passes back to the logits.

    The gradient of the log-probabilities is the negative target, which PyTorch has already
    smoothed, weighted, masked and scaled. No option of the loss thus needs code here.

    Args:
        shifted: the offset logits, shape ``(rows, classes)``, with at least 32 bits.
        offset: shape ``(classes,)``.
        is_soft: whether a row's target may have several classes.
        is_nll: whether the operation is ``nll_loss``, and not ``log_softmax``.
        results: the gradients of the operation's inputs.
        given: the gradients of its outputs.
    """
    if (own := results[0]) is None or (target := own if is_nll else given[0]) is None:
        return None
    plain, is_narrow = own, own.dtype != shifted.dtype
    if is_narrow:
        plain, target = own.to(shifted.dtype), target.to(shifted.dtype)
    if torch.is_grad_enabled() and not is_nll:  # A second derivative must not pass this hook again.
        plain = target - (shifted - offset).softmax(1) * target.sum(1, keepdim=True)
    if is_soft:
        # A soft target is tilted like the logits, so that the same logits fit it best. Otherwise
        # smoothing would raise the logit of each absent class by as much as its offset lowers it.
        sums = (tilted := target * offset.exp()).sum(1, keepdim=True)
        target = tilted * (target.sum(1, keepdim=True) / sums.masked_fill(sums == 0, 1))
    offset_gradient = torch._log_softmax_backward_data(
        target, shifted.log_softmax(1), 1, target.dtype
    )
    mixed = offset_gradient.lerp(plain, PLAIN_SHARE)
    return mixed.to(own.dtype) if is_narrow else mixed, *results[1:]


def _is_log_softmax(node: Any) -> bool:
    """Tell whether an operation is a ``log_softmax`` over the classes of each row."""
    # Autograd shows a negative axis as an unsigned number, which keeps its parity.
    return "LogSoftmax" in node.name() and getattr(node, "_saved_dim", 0) % 2 == 1


def _values(tensor: Tensor) -> Shares:
    return tensor.detach().cpu().double().numpy()
