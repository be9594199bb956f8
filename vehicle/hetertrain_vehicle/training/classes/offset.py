"""Offsets the logits of a classifier's cross-entropy by the node's class shares over the fleet's.

A step is watched for calls of the loss function itself, so the task and its model stay unchanged.
Only the gradient follows the offset. The loss keeps its value, and so compares with that of other
steps, with or without an offset.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from hetertrain.core.batch_norm.evidence import NODES_MIN
from hetertrain.core.classes.shares import Shares, decode_shares, encode_shares
from hetertrain.core.layout import ParameterLayout, Role
from hetertrain.core.messages import HEAD_CHARACTERS_MAX, HEADS_MAX, TrainCommand
from hetertrain.logging import get_logger
from hetertrain.task import COMPILED
from hetertrain.task.device import uncompiled
from hetertrain_vehicle.training.classes.cross_entropy import Counts, CrossEntropy
from hetertrain_vehicle.training.classes.heads import head_parameters, scores_positions

SEARCH_STEPS = 2
"""Watching slows a step down. Without a head so far, only so many are watched on each version."""


@dataclass(slots=True)
class _Use:
    """What one step does with a head."""

    counts: list[Counts] = field(default_factory=list)
    """Of each call. They count only once the step has succeeded."""
    offset: Shares | None = None
    """All calls get the first one's, as mixup and an optimiser's closure need."""


def logit_offset(own: Shares, labels: int, fleet: Shares) -> Shares:
    """Return what is added to each class's logit, shape ``(classes,)``.

    Args:
        own: the node's shares.
        labels: how many labels they rest on. The fleet's shares count as one more for each class.
        fleet: the fleet's shares. A class without one gets no offset.
    """
    is_known = fleet > 0
    counts = labels * own * is_known
    ratios = np.divide(counts, fleet, out=np.zeros_like(fleet), where=is_known)
    prior = max(int(is_known.sum()), 1)
    return np.where(is_known, np.log((ratios + prior) / (counts.sum() + prior)), 0.0)


class ClassOffset:
    """The heads of one trainer's model, and the labels that they have seen."""

    def __init__(self, model: nn.Module, layout: ParameterLayout) -> None:
        shared = {each.name for each in layout.places if each.role is Role.PARAMETER}
        shared -= layout.frozen
        named = ((name.replace(COMPILED, ""), each) for name, each in model.named_parameters())
        self._names = {id(each): name for name, each in named if name in shared}
        self._counts: dict[str, Counts] = {}
        self._uses: dict[str, _Use] = {}
        self._fleet: dict[str, Shares] = {}
        self._dense: set[str] = set()
        """The heads that have ever scored pixels or tokens. A mask can hide that in one batch."""
        self._is_on, self._searches_left = False, SEARCH_STEPS
        self._assumes_equal = False
        """Too few nodes can have reported, so the fleet's classes are taken to be equal."""
        self._may_be_compiled = True
        """No step has missed a head so far, as one does whose loss is in compiled code."""

    def follow(self, command: TrainCommand, *, is_new: bool) -> None:
        """Prepare for an order, which ``is_new`` if it is the first on its version."""
        self._is_on = command.offsets_classes
        self._fleet = {head: decode_shares(each) for head, each in command.classes.items()}
        self._assumes_equal = command.version < NODES_MIN and not command.classes
        if is_new:
            self._searches_left = SEARCH_STEPS

    def restart(self) -> None:
        """Forget the labels so far, as the start of a vehicle does."""
        self._counts, self._searches_left = {}, SEARCH_STEPS

    @property
    def heads(self) -> dict[str, int]:
        """The number of classes of each head that has been found."""
        return {head: len(each.weights) for head, each in self._counts.items()}

    @property
    def report(self) -> dict[str, bytes]:
        """The node's shares as ``Update.classes`` has them; empty unless the order asks."""
        heads = self._counts.items() if self._is_on else ()
        return {head: encode_shares(each.shares) for head, each in heads if each.weights.any()}

    def observe(self, step: Callable[[], float]) -> float:
        """Make a ``step`` with the offset, if the order has one, and return its loss."""
        if not self._is_on or not self._names or not (self._counts or self._searches_left):
            return step()
        self._searches_left, self._uses = max(self._searches_left - 1, 0), {}
        # A model without a head is never compiled a second time, for being watched.
        is_compiled = self._counts and self._may_be_compiled
        with nullcontext() if is_compiled else uncompiled(), _Losses(self._adjust_or_give_up):
            loss = step()
        self._may_be_compiled &= self._counts.keys() <= self._uses.keys()
        for head, known in self._counts.items():
            self._counts[head] = sum(self._uses.get(head, _Use()).counts, known)
        return loss

    def _adjust_or_give_up(self, loss: Tensor, call: CrossEntropy) -> Tensor:
        """Train on without any offset if the task's tensors do not support it."""
        try:
            return self._adjust(loss, call)
        except Exception as error:  # A tensor's subclass or device may raise anything.
            get_logger().warning("class_offset_failed", error=type(error).__name__)
            self._names, self._counts = {}, {}
            return loss

    def _adjust(self, loss: Tensor, call: CrossEntropy) -> Tensor:
        """Return a call's ``loss`` with the gradient of its offset logits."""
        if (head := self._head_of(call)) is None:
            return loss
        use = self._uses.setdefault(head, _Use())
        if call.pairs_rows or (counts := call.count(loss)) is None:
            return loss
        known = self._counts.setdefault(head, Counts(np.zeros_like(counts.weights)))
        if not counts.labels:
            return loss
        if not use.counts:
            use.offset = self._offset(head, known + counts)
        if use.offset is not None:
            loss = call.with_offset(loss, use.offset)
        use.counts.append(counts)
        if loss.ndim:
            loss.register_hook(partial(call.recount, counts))  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return loss

    def _offset(self, head: str, own: Counts) -> Shares | None:
        """Return what is added to a head's logits; None: the fleet has no shares for it."""
        classes = len(own.weights)
        fleet = np.full(classes, 1 / classes) if self._assumes_equal else self._fleet.get(head)
        if fleet is None or len(fleet) != classes:
            return None
        return logit_offset(own.shares, own.labels, fleet)

    def _head_of(self, call: CrossEntropy) -> str | None:
        """Name the shared head that a call trains; None: its loss is left alone."""
        if not call.has_few_classes:
            return None
        names = [self._names.get(id(each), "") for each in head_parameters(call.logits)]
        if not names or not all(names):
            return None
        head = names[0][-HEAD_CHARACTERS_MAX:]
        if head in self._dense or scores_positions(call.logits):
            self._dense.add(head)
            self._counts.pop(head, None)
            return None
        if (known := self._counts.get(head)) is not None:
            return head if len(known.weights) == call.logits.size(1) else None
        return head if len(self._counts) < HEADS_MAX else None


class _Losses(TorchFunctionMode):
    """Passes each cross-entropy of a step to ``adjust``, which returns the loss in its place."""

    def __init__(self, adjust: Callable[[Tensor, CrossEntropy], Tensor]) -> None:
        super().__init__()
        self._adjust = adjust

    def __torch_function__(
        self,
        function: Callable[..., Any],
        _types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        result = function(*args, **(kwargs or {}))
        if function is not functional.cross_entropy and function is not functional.nll_loss:
            return result
        if torch.compiler.is_compiling() or result.grad_fn is None or args[0].grad_fn is None:
            return result
        if function is functional.nll_loss and not _normalises_rows(args[0].grad_fn):
            return result
        return self._adjust(result, CrossEntropy(args[0], args[1], kwargs or {}))


def _normalises_rows(node: Any) -> bool:
    """Tell whether an operation is a ``log_softmax`` over the classes of each row."""
    # Autograd shows a negative axis as an unsigned number, which keeps its parity.
    return "LogSoftmax" in node.name() and getattr(node, "_saved_dim", 0) % 2 == 1
