"""A model's example inputs, and variations of them in size and value to verify an export on."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import nn

from hetertrain.errors import TaskError

BATCH = "batch"
COMPILED = "_orig_mod."
"""What ``torch.compile`` inserts into the names of tensors."""
DynamicAxes = Mapping[str | int, Mapping[int, str]]
Axis = tuple[int, int]
"""An input's position, and one of its dimensions."""


@dataclass(frozen=True, slots=True)
class Example:
    """The tensors of one call of a model."""

    tensors: tuple[torch.Tensor, ...]
    names: tuple[str, ...]
    passed_as: Literal["positions", "keywords", "dict"]

    @classmethod
    def of(cls, model: nn.Module, inputs: Any) -> Example:
        """Parse what a task's ``inputs`` returned.

        Raises:
            TaskError: it is not a tensor, or a sequence or dict of tensors.
        """
        parameters = inspect.signature(model.forward).parameters.values()
        known = [p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
        if isinstance(inputs, Mapping):
            names = (*(n for n in known if n in inputs), *(n for n in inputs if n not in known))
            is_dict = bool(known) and inputs.keys().isdisjoint(known)
            made = cls(tuple(inputs[n] for n in names), names, "dict" if is_dict else "keywords")
        else:
            tensors = tuple(inputs) if isinstance(inputs, tuple | list) else (inputs,)
            known += [f"input_{index}" for index in range(len(known), len(tensors))]
            made = cls(tensors, tuple(known[: len(tensors)]), "positions")
        for name, tensor in zip(made.names, made.tensors, strict=True):
            if not isinstance(tensor, torch.Tensor):
                raise TaskError(
                    f"input {name!r} is of type {type(tensor).__name__}: inputs() must return a "
                    "tensor, or a tuple or dict of tensors"
                )
        return made

    def __str__(self) -> str:
        pairs = zip(self.names, self.tensors, strict=True)
        return ", ".join(f"{name} {list(tensor.shape)}" for name, tensor in pairs)

    def copies(self) -> list[torch.Tensor]:
        """Copy the tensors: tracing merges aliased inputs, and models may write to theirs."""
        return [t.detach().clone(memory_format=torch.contiguous_format) for t in self.tensors]

    def arguments(self, tensors: Sequence[torch.Tensor]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Arrange one tensor per input as the positional and keyword arguments of a call."""
        if self.passed_as == "positions":
            return tuple(tensors), {}
        named = dict(zip(self.names, tensors, strict=True))
        return ((named,), {}) if self.passed_as == "dict" else ((), named)

    def size(self, axis: Axis) -> int:
        """Return the length of an axis."""
        return self.tensors[axis[0]].shape[axis[1]]

    def declared_axes(self, dynamic_axes: DynamicAxes) -> dict[Axis, str]:
        """Resolve the axes that a task declares.

        Raises:
            TaskError: there is no such input or axis, or one name has two lengths.
        """
        axes: dict[Axis, str] = {}
        sizes: dict[str, int] = {}
        for key, names in dynamic_axes.items():
            index = self.names.index(key) if key in self.names else key
            if not isinstance(index, int) or index not in range(len(self.names)):
                raise TaskError(f"dynamic_axes names the input {key!r}, but the inputs are {self}")
            rank = self.tensors[index].dim()
            if not isinstance(names, Mapping) or not all(
                each in range(-rank, rank) and isinstance(names[each], str) for each in names
            ):
                raise TaskError(
                    f"dynamic_axes[{key!r}] must map some of the input's {rank} axes to names, as "
                    f"in {{1: 'time'}}; it is {names!r}"
                )
            for dimension, name in names.items():
                axis = (index, dimension % rank)
                if sizes.setdefault(name, self.size(axis)) != self.size(axis):
                    raise TaskError(f"the axes named {name!r} differ in length: {self}")
                axes[axis] = name
        return axes

    def batch_axes(self, declared: Mapping[Axis, str]) -> dict[Axis, str]:
        """Name the first axis of each input that declares neither it nor another batch axis."""
        taken = {index for (index, each), name in declared.items() if each == 0 or name == BATCH}
        axes = [(i, 0) for i, t in enumerate(self.tensors) if t.dim() and i not in taken]
        batches = [axis for axis, name in declared.items() if name == BATCH] + axes
        return {
            axis: BATCH if self.size(axis) == self.size(batches[0]) else f"rows_{axis[0]}"
            for axis in axes
        }

    def resized(self, sizes: Mapping[Axis, int]) -> Example:
        """Repeat or truncate the values along some axes."""
        tensors = list(self.tensors)
        for (index, dimension), size in sizes.items():
            if length := self.size((index, dimension)):
                tensors[index] = tensors[index].index_select(dimension, torch.arange(size) % length)
        return replace(self, tensors=tuple(tensors))

    def variations(self) -> Iterator[Example]:
        """Yield the example, then reproducible variations of its values: a narrow one for models
        with a restricted domain (logarithms, lengths), and wide ones.
        """
        yield self
        generator = torch.Generator().manual_seed(0)
        for is_wide in (False, True, True):
            tensors = (_varied(each, generator, is_wide=is_wide) for each in self.copies())
            yield replace(self, tensors=tuple(tensors))


def _varied(tensor: torch.Tensor, generator: torch.Generator, *, is_wide: bool) -> torch.Tensor:
    if tensor.is_floating_point() or tensor.is_complex() or not tensor.numel():
        noise = (torch.randn if is_wide else torch.rand)(tensor.shape, generator=generator)
        return tensor + noise.to(tensor.dtype)
    # Integers are tokens, lengths or masks: only the example's range, 0 and 1 are likely valid.
    low, high = int(tensor.min()), int(tensor.max())
    if is_wide and high <= 1 and tensor.dim() > 1:
        low = min(low, 0)
    high = max(high, 1) if is_wide else high
    varied = torch.randint(low, high + 1, tensor.shape, generator=generator).to(tensor.dtype)
    if tensor.dim() > 1 and (tensor.dtype == torch.bool or tensor.max() == 1):
        varied[..., 0] = tensor[..., 0]  # Attention over a fully masked row is undefined.
    return varied
