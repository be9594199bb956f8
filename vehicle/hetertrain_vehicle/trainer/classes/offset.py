"""Offsets the logits of a classifier's cross-entropy by the node's class shares over the fleet's.

A step is watched for calls of the loss function itself, so the task and its model stay unchanged.
Only the gradient follows the offset. The loss keeps its value, and so compares with that of other
steps, with or without an offset.

Compiled code hides how it has made its logits, so a step with it is repeated once without
compilation, to find the heads. A loss within compiled code cannot be reached, which is reported.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from math import log1p
from typing import Any

from torch import Tensor, nn

from hetertrain._task import COMPILED
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.reasons import OffsetFailure
from hetertrain_core.learning.batch_norm.evidence import NODES_MIN
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.learning.layout import ParameterLayout, Role
from hetertrain_core.protocol.messages import HEAD_CHARACTERS_MAX, HEADS_MAX, TrainCommand
from hetertrain_vehicle.trainer.classes.cross_entropy import CrossEntropy, LabelCounts
from hetertrain_vehicle.trainer.classes.heads import (
    head_parameters,
    last_parameters,
    scores_positions,
)
from hetertrain_vehicle.trainer.observing import (
    BACKWARD,
    CROSS_ENTROPY,
    NLL_LOSS,
    CompiledCode,
    Observed,
    Observers,
    Repeat,
    Repeating,
)

SEARCH_STEPS = 2
"""So many steps on each version search for heads. Without one, the others go unobserved."""


@dataclass(slots=True)
class _Use:
    """What one step does with a head."""

    counts: list[LabelCounts] = field(default_factory=list)
    """Of each call. They count only once the step has succeeded."""
    offset: list[float] | None = None
    """All calls get the first one's, as mixup and an optimiser's closure need."""


def logit_offset(own: LabelCounts, fleet: list[float]) -> list[float]:
    """Return what is added to each class's logit, given the ``fleet``'s shares.

    These count as one more label for each class. A class without a share gets no offset.
    """
    known = list(compress(own.weights, fleet))
    scale = own.labels / (sum(own.weights) or 1.0) / max(len(known), 1)
    total = log1p(scale * sum(known))
    pairs = zip(own.weights, fleet, strict=True)
    return [share and log1p(scale * weight / share) - total for weight, share in pairs]


class ClassOffset:
    """The heads of one trainer's model, and the labels that they have seen."""

    def __init__(self, model: nn.Module, layout: ParameterLayout) -> None:
        shared = {each.name for each in layout.places if each.role is Role.PARAMETER}
        shared -= layout.frozen
        named = ((name.replace(COMPILED, ""), each) for name, each in model.named_parameters())
        self._names = {id(each): name for name, each in named if name in shared}
        self._counts: dict[str, LabelCounts] = {}
        self._uses: dict[str, _Use] = {}
        self._fleet: dict[str, list[float]] = {}
        self._others: set[str] = set()
        """The layers that have ever scored pixels or tokens. A mask can hide that in one batch."""
        self._weights: set[int] = set()
        """The ids of the weights that have made logits."""
        self._by_last: dict[tuple[int, ...], str] = {}
        """The heads by their ``last_parameters``, which spares most steps the search."""
        self._confirmed: set[str] | None = None
        """The heads that repeats have found; None: no step has needed a repeat."""
        self._doubted: set[str] = set()
        """The heads that this step has found behind compiled code, and that no repeat has seen."""
        self._is_on, self._searches_left = False, SEARCH_STEPS
        self._assumes_equal = False
        """Too few nodes can have reported, so the fleet's classes are taken to be equal."""
        self._is_searching = self._has_missed = False
        """Whether this step searches for heads, and whether steps miss one that a repeat found."""
        self._failure = ""

    def follow(self, command: TrainCommand, *, is_new: bool) -> None:
        """Prepare for an order, which ``is_new`` if it is the first on its version."""
        self._is_on = command.offsets_classes
        self._fleet = {head: decode_shares(each).tolist() for head, each in command.classes.items()}
        self._assumes_equal = command.version < NODES_MIN and not command.classes
        if is_new:
            self._searches_left = SEARCH_STEPS

    def restart(self) -> None:
        """Forget the labels so far, as the start of a vehicle does."""
        self._counts, self._searches_left = {}, SEARCH_STEPS

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that forgets the calls from now on, such as those on a bad batch."""
        before = {head: _Use(use.counts.copy(), use.offset) for head, use in self._uses.items()}
        return partial(setattr, self, "_uses", before)

    @property
    def heads(self) -> dict[str, int]:
        """The number of classes of each head that has been found."""
        return {head: len(each.weights) for head, each in self._counts.items()}

    @property
    def report(self) -> dict[str, bytes]:
        """The node's shares as ``Update.classes`` has them; empty unless the order asks."""
        heads = self._counts.items() if self._is_on else ()
        return {head: encode_shares(each.shares) for head, each in heads if any(each.weights)}

    @property
    def failure(self) -> str | None:
        """The ``OffsetFailure`` if the order asks for an offset that a head does not get."""
        missed = OffsetFailure.COMPILED.value if self._has_missed else None
        return (self._failure or missed) if self._is_on else None

    def observe(self, step: Callable[[], float], repeating: Repeating) -> float:
        """Make a ``step`` with the offset, if the order has one, and return its loss."""
        if not self._is_on or not self._names or not (self._counts or self._searches_left):
            return step()
        self._uses, self._doubted, self._is_searching = {}, set(), self._searches_left > 0
        if not self._is_searching:
            return self._make(step, {})
        self._searches_left, compiled = self._searches_left - 1, CompiledCode()
        with repeating() as repeat:
            loss = self._make(step, {BACKWARD: compiled})
        if self._doubted or (compiled.has_run and self._confirmed is None):
            self._confirm(repeat)
        return loss

    def _make(self, step: Callable[[], float], others: Observers) -> float:
        with Observed({**self._observers(self._adjust), **others}):
            loss = step()
        for head, use in self._uses.items():
            if head in self._counts:
                self._counts[head] = sum(use.counts, self._counts[head])
        if self._confirmed:
            self._has_missed = bool(self._confirmed - self._others - self._counts.keys())
        return loss

    def _observers(self, take: Callable[[str, CrossEntropy, bool], None]) -> Observers:
        """Return observers that pass on each call with its head, and whether that is in doubt."""

        def observe(*arguments: Any) -> None:
            if len(arguments) < 3:  # Only a direct call of the function has keywords.
                return
            try:
                call = CrossEntropy(*arguments)
                if found := self._head_of(call):
                    take(found[0], call, found[1])
            except Exception as error:  # A tensor's subclass or device may raise anything.
                get_logger().warning("class_offset_failed", error=type(error).__name__)
                self._names, self._counts, self._failure = {}, {}, OffsetFailure.TENSORS.value

        return {CROSS_ENTROPY: observe, NLL_LOSS: observe}

    def _confirm(self, repeat: Repeat) -> None:
        """Find the latest step's heads without compilation, and drop those that were none."""
        self._confirmed = confirmed = self._confirmed or set()
        if not repeat(self._observers(lambda head, *_: confirmed.add(head))) and self._doubted:
            self._failure = OffsetFailure.COMPILED.value
        for head in self._doubted - confirmed:
            self._leave_alone(head)

    def _adjust(self, head: str, call: CrossEntropy, is_hidden: bool) -> None:
        """Count a call's labels, and give it the gradient of its offset logits."""
        is_doubted = is_hidden and head not in (self._confirmed or ())
        if (is_doubted and not self._is_searching) or (counts := call.count()) is None:
            return
        if is_doubted:
            self._doubted.add(head)
        if head not in self._counts:
            self._counts[head] = LabelCounts([0.0] * len(counts.weights))
        if not counts.labels:
            return
        use = self._uses.setdefault(head, _Use())
        if not use.counts and not is_doubted:
            use.offset = self._offset(head, self._counts[head] + counts)
        if use.offset is not None:
            call.offset_gradient(use.offset)
        use.counts.append(counts)
        if call.loss.ndim:
            call.recount_in_backward(counts)

    def _offset(self, head: str, own: LabelCounts) -> list[float] | None:
        """Return what is added to a head's logits; None: the fleet has no shares for it."""
        classes = len(own.weights)
        fleet = [1 / classes] * classes if self._assumes_equal else self._fleet.get(head)
        if fleet is None or len(fleet) != classes:
            return None
        return logit_offset(own, fleet)

    def _head_of(self, call: CrossEntropy) -> tuple[str, bool] | None:
        """Name the shared head that a call trains, and say whether compiled code hides how.

        Returns:
            None if the call's loss is left alone.
        """
        if not call.trains_classes:
            return None
        last = last_parameters(call.logits)
        head, is_hidden = "" if self._is_searching else self._by_last.get(last, ""), False
        if head not in self._counts:
            head, is_hidden = self._search(call.logits)
            # Other logits may share these parameters, as they may a temperature.
            self._by_last[last] = head if last and self._by_last.get(last, head) == head else ""
        if (known := self._counts.get(head)) is None:
            fits = len(self._counts) < HEADS_MAX
        else:
            fits = len(known.weights) == call.logits.size(1)
        return (head, is_hidden) if head and fits and not call.pairs_rows else None

    def _search(self, logits: Tensor) -> tuple[str, bool]:
        """Follow the graph of some logits to their head; its name is empty if they have none."""
        ids = [id(each) for each in head_parameters(logits, self._weights)]
        self._weights.update(ids[:1])
        if not ids or not all(each in self._names for each in ids):
            return "", False
        head = self._names[ids[0]][-HEAD_CHARACTERS_MAX:]
        if head in self._others or (has_positions := scores_positions(logits)):
            self._leave_alone(head)
            return "", False
        return head, has_positions is None

    def _leave_alone(self, head: str) -> None:
        self._others.add(head)
        self._counts.pop(head, None)
