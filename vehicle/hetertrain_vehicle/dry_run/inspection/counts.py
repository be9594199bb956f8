"""Finds an integer buffer that counts what a float buffer sums up or averages.

The fleet takes the maximum of integers, but it shortens and averages the changes of floats. Such a
pair therefore drifts apart, and a sum over its count is no longer a mean.

Names prove nothing, so one step is repeated with other values in the buffers. The counts are first
advanced as in an old job, where a counter that only drives a warm-up has no effect any more.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import cycle, islice
from math import nan
from time import monotonic
from typing import Self

import torch
from torch import Tensor, nn
from torch.utils import _pytree

from hetertrain._export.inputs import Example
from hetertrain._export.verification import Call
from hetertrain._task import Batch, Task
from hetertrain._task.device import forked_rng
from hetertrain._task.tensors import is_plain, state_of
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.errors import TrainError
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.layout import ParameterLayout, Role
from hetertrain_vehicle.trainer.bad_batches.replay import copy_if_possible
from hetertrain_vehicle.trainer.trainer import Trainer

OLD_STEPS = 1 << 14
"""An old job has made this many steps."""
SUM_FORGETS_MAX = 3e-6
"""A sum loses at most this share of its value in a step, which is the rounding of float32."""
SECONDS_MAX = 30.0
"""No further step begins after this time."""
NAMES_SHOWN = 4
Values = Mapping[str, Tensor]


def inspect_counts(trainer: Trainer, calls: Sequence[Call]) -> list[Finding]:
    """Return the findings about a trained model's counts; the model gets its values back.

    Args:
        trainer: the trainer, after some steps.
        calls: arguments that the task has called the model with.
    """
    model, (counts, floats) = trainer.model, _candidates(trainer.layout)
    if not (counts and floats):
        return []

    def step() -> float:
        with ExitStack() as stack:
            stack.callback(trainer.reset_optimizer)  # Made-up values may leave NaN in its state.
            stack.callback(trainer.checkpoint())
            stack.enter_context(trainer.skipping.given(map(copy_if_possible, cycle(batches))))
            return trainer.step()

    def answers() -> object:
        return [_outputs(model, call) for call in calls[:1]], trainer.measure()

    batches: list[Batch] = []
    with suppress(Exception, SystemExit), _Probe(model, step, answers) as probe:
        with trainer.skipping.copying() as batches:
            trainer.step()
        return list(probe.findings(counts, floats))
    return []


def inspect_counts_without_data(
    task: Task, model: nn.Module, layout: ParameterLayout
) -> list[Finding]:
    """Do as ``inspect_counts``, with a forward pass on the task's ``inputs`` in place of a step."""
    counts, floats = _candidates(layout)
    with suppress(Exception, SystemExit):
        if not (counts and floats) or (inputs := task.inputs()) is None:
            return []
        # The example itself is often all zeros, which add nothing to a sum.
        for example in islice(Example.of(model, inputs).variations(), 1, 3):
            outputs = partial(_outputs, model, example.arguments(example.tensors))
            with _Probe(model, partial(outputs, is_training=True), outputs) as probe:
                if found := list(probe.findings(counts, floats)):
                    return found
    return []


def _candidates(layout: ParameterLayout) -> tuple[list[str], list[str]]:
    """Name the shared integer and float buffers, apart from those of BatchNorm."""
    ends = "running_mean", "running_var", "num_batches_tracked"
    known = {f"{each.name}.{end}".lstrip(".") for each in layers_of(layout.places) for end in ends}
    places = [p for p in layout.places if p.size and not p.tied_to and p.name not in known]
    counts = [p.name for p in places if p.role is Role.INTEGER and p.dtype.kind != "b"]
    return counts, [p.name for p in places if p.role is Role.BUFFER]


def _outputs(model: nn.Module, call: Call, *, is_training: bool = False) -> object:
    device = next(iter(state_of(model).values())).device
    positional, named = _pytree.tree_map_only(Tensor, lambda t: t.to(device, copy=True), call)
    with ExitStack() as stack, torch.no_grad():
        for module in model.modules():
            stack.callback(setattr, module, "training", module.training)
        return model.train(is_training)(*positional, **named)


class _Probe:
    """Repeats one step from the model's present values, which it gets back after the block."""

    def __init__(
        self, model: nn.Module, step: Callable[[], object], answers: Callable[[], object]
    ) -> None:
        """``step`` trains on the same batch each time, and ``answers`` evaluates the model."""
        self._model, self._step, self._answers = model, step, answers
        state = state_of(model).items()
        self._start = {name: each.clone() for name, each in state if is_plain(name, each)}
        self._ends_at = monotonic() + SECONDS_MAX

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._write({})

    def findings(self, counts: Sequence[str], floats: Sequence[str]) -> Iterator[Finding]:
        """Yield an error for each of the integer ``counts`` that belongs to some of ``floats``."""
        start, after = self._start, self._after({}, [*counts, *floats])
        counts = [name for name in counts if not after[name].equal(start[name])]
        floats = [name for name in floats if counts and not after[name].equal(start[name])]
        sums = [name for name in floats if abs(self._forgets({}, name)) <= SUM_FORGETS_MAX]
        means = [name for name in floats if name not in sums]
        old = {name: _advanced(start[name], after[name]) for name in (*counts, *sums)}
        for count in counts if floats else ():
            # The other values stay, so a change shows what this count does.
            doubled = old | {count: 2 * old[count]}
            partners = [name for name in means if self._is_weighted(name, old, doubled)]
            # Sums that have a float count of their own have no effect together.
            if sums and self._has_effect(old, [count]) and self._has_effect(old, sums):
                partners += [name for name in sums if self._has_effect(old, [name])]
            if partners:
                yield Finding(
                    "count_unmerged",
                    f"the integer buffer {count!r} counts for {first_of(partners, NAMES_SHOWN)}, "
                    "but the fleet takes the maximum of integers and averages floats, so they "
                    "would drift apart",
                    f"Register {count!r} with dtype=torch.float32, or name them all in 'local'",
                )

    def _is_weighted(self, name: str, old: Values, doubled: Values) -> bool:
        """Tell whether a batch has half of its weight in a mean once a count is ``doubled``."""
        weight = self._forgets(old, name)
        return weight > SUM_FORGETS_MAX and 0.4 < self._forgets(doubled, name) / weight < 0.6

    def _forgets(self, values: Values, name: str) -> float:
        """Return the share of a float buffer's value that a step replaces."""
        usual = self._after(values, [name])[name]
        shift = self._start[name].abs() + usual.abs() + 1
        shifted = self._after({**values, name: self._start[name] + shift}, [name])[name]
        return float((1 - (shifted.double() - usual) / shift).mean())

    def _has_effect(self, values: Values, names: Sequence[str]) -> bool:
        """Tell whether doubling these buffers changes the loss or the answers beyond chance."""
        doubled = {**values, **{name: 2 * values[name] for name in names}}
        usual, again, other = map(self._observe, (values, values, doubled))
        if not usual.shape == again.shape == other.shape:  # A metric or a detection is missing.
            return usual.shape == again.shape
        noise = 10 * (again - usual).abs() + 1e-4 * usual.abs()
        return bool((usual.isfinite() & ~((other - usual).abs() <= noise)).any())

    def _observe(self, values: Values) -> Tensor:
        """Return all numbers of the model's answers, and of a step's result."""
        leaves = _pytree.tree_leaves(
            [self._run(call, values) for call in (self._answers, self._step)]
        )
        numbers = (each for each in leaves if isinstance(each, Tensor | float))
        return torch.cat([torch.as_tensor(each).cpu().double().flatten() for each in numbers])

    def _after(self, values: Values, names: Sequence[str]) -> dict[str, Tensor]:
        """Return some buffers after a step from these ``values``."""
        self._run(self._step, values)
        state = state_of(self._model)
        return {name: state[name].clone() for name in names}

    def _run(self, call: Callable[[], object], values: Values) -> object:
        if monotonic() > self._ends_at:
            raise TimeoutError
        self._write(values)
        with suppress(TrainError), forked_rng(self._model, 0):
            return _pytree.tree_map_only(Tensor, lambda each: each.detach().clone(), call())
        return nan  # Made-up values may give no finite loss.

    def _write(self, values: Values) -> None:
        state = state_of(self._model)
        for name, value in {**self._start, **values}.items():
            state[name].copy_(value)


def _advanced(before: Tensor, after: Tensor) -> Tensor:
    """Return a buffer after ``OLD_STEPS`` such steps. An integer leaves room to be doubled."""
    value = before.double() + OLD_STEPS * (after.double() - before)
    if not before.is_floating_point():
        value = value.clamp(max=torch.iinfo(before.dtype).max // 4)
    return value.to(before.dtype)
