"""A model's example inputs, and variations of them in size and value to verify an export on."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, Literal

import torch
from torch import nn
from torch.utils import _pytree

from hetertrain._export.signatures import parameters_of
from hetertrain._export.verification import Call
from hetertrain_core.base.errors import TaskError

BATCH = "batch"
COMPILED = "_orig_mod."
"""What ``torch.compile`` inserts into the names of tensors."""
DynamicAxes = Mapping[str | int, Mapping[int, str]]
Axis = tuple[int, int]
"""An input's position, and one of its dimensions."""
LARGE_SCALES = (1e2, 1e4)
"""Of a speed, and of an engine's revolutions. An exponential overflows between the two."""


@dataclass(frozen=True, slots=True)
class Example:
    """The tensors of one call of a model."""

    tensors: tuple[torch.Tensor, ...]
    names: tuple[str, ...]
    passed_as: Literal["positions", "keywords", "dict"]
    structure: _pytree.TreeSpec
    """Of the arguments by their names; an argument may be a list of tensors."""

    @classmethod
    def of(cls, model: nn.Module, inputs: Any) -> Example:
        """Parse what a task's ``inputs`` returned.

        Raises:
            TaskError: it is not a tensor, or a sequence or dict of tensors or of lists of tensors.
        """
        passed_as: Literal["positions", "keywords", "dict"] = "positions"
        if isinstance(inputs, Mapping):
            known = parameter_names(model)
            named = {name: inputs[name] for name in (*known, *inputs) if name in inputs}
            passed_as = "dict" if known and inputs.keys().isdisjoint(known) else "keywords"
        else:
            named = _by_name(model, inputs if isinstance(inputs, tuple | list) else (inputs,))
        leaves, structure = _pytree.tree_flatten_with_path(named)
        for path, leaf in leaves:
            if not isinstance(leaf, torch.Tensor):
                raise TaskError(
                    f"input {_name_of(path)!r} is of type {type(leaf).__name__}: inputs() must "
                    "return a tensor, or a tuple or dict of tensors or of lists of tensors"
                )
        names = tuple(_name_of(path) for path, _ in leaves)
        return cls(tuple(leaf.cpu() for _, leaf in leaves), names, passed_as, structure)

    def taken_from(self, model: nn.Module, call: Call) -> Example | None:
        """Return these inputs with the values of another call of the model, without its further
        arguments, such as labels. Return None if the call lacks one of them.
        """
        named: Any = {**_by_name(model, call[0]), **call[1]}
        own = _pytree.tree_leaves_with_path(self.structure.unflatten(self.tensors))
        try:
            named = next(iter(named.values())) if self.passed_as == "dict" else named
            tensors = [_pytree.key_get(named, path).to("cpu", like.dtype) for path, like in own]
        except Exception:  # the call may have arguments of any kind
            return None
        pairs = zip(tensors, self.tensors, strict=True)
        fits = all(each.dim() == like.dim() and each.numel() for each, like in pairs)
        return replace(self, tensors=tuple(tensors)) if fits else None

    def __str__(self) -> str:
        pairs = zip(self.names, self.tensors, strict=True)
        return ", ".join(f"{name} {list(tensor.shape)}" for name, tensor in pairs)

    def copies(self) -> list[torch.Tensor]:
        """Copy the tensors: tracing merges aliased inputs, and models may write to theirs."""
        return [t.detach().clone(memory_format=torch.contiguous_format) for t in self.tensors]

    def arguments(self, tensors: Sequence[torch.Tensor]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Arrange one tensor per input as the positional and keyword arguments of a call."""
        named = self.structure.unflatten(tensors)
        if self.passed_as == "positions":
            return tuple(named.values()), {}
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

    def extremes(self) -> Iterator[tuple[str, Example]]:
        """Yield reproducible variations with single zeros and with large values, each after a name
        for its kind. Every float is tried with both signs, and integers stay as they are.
        """
        generator = torch.Generator().manual_seed(0)
        noise = self._floats(lambda each: torch.randn(each.shape, generator=generator))
        draws = self._floats(lambda each: torch.randint(2, each.shape, generator=generator))
        if not noise:
            return
        for sign, kept in product((1, -1), (0, 1)):
            zeroed = {
                index: (self.tensors[index] + sign * each).where(draws[index] == kept, 0)
                for index, each in noise.items()
            }
            yield "single zeros", self._with(zeroed)
        for scale, sign in product(LARGE_SCALES, (1, -1)):
            large = {i: self.tensors[i] + sign * scale * each for i, each in noise.items()}
            yield f"large values (around ±{scale:g})", self._with(large)

    def neighbours(self, share: float) -> Iterator[Example]:
        """Yield variations in which each float is changed by about this share of its value."""
        generator = torch.Generator().manual_seed(0)
        for _ in range(2):
            steps = self._floats(lambda each: share * torch.randn(each.shape, generator=generator))
            for sign in (1, -1):
                yield self._with({i: self.tensors[i] * (1 + sign * steps[i]) for i in steps})

    def _floats(self, make: Callable[[torch.Tensor], torch.Tensor]) -> dict[int, torch.Tensor]:
        return {i: make(each) for i, each in enumerate(self.tensors) if each.is_floating_point()}

    def _with(self, changed: Mapping[int, torch.Tensor]) -> Example:
        tensors = (changed.get(i, each).to(each.dtype) for i, each in enumerate(self.tensors))
        return replace(self, tensors=tuple(tensors))


def tensors_of(model: nn.Module, call: Call) -> dict[str, torch.Tensor]:
    """Return the tensors among a call's arguments, by name and in the order of ``forward``."""
    given = {**_by_name(model, call[0]), **call[1]}
    named = {name: given[name] for name in (*parameter_names(model), *given) if name in given}
    leaves = _pytree.tree_leaves_with_path(named)
    return {_name_of(path): leaf for path, leaf in leaves if isinstance(leaf, torch.Tensor)}


def _name_of(path: Sequence[object]) -> str:
    """Name a tensor by its path in nested lists, dicts and named tuples."""
    # A path's entries print as ['key'], .field or [0].
    return "_".join(re.sub(r"^\['?|^\.|'?\]$", "", str(entry)) for entry in path)


def parameter_names(model: nn.Module) -> list[str]:
    """Return the named parameters of a model's ``forward``, in their order."""
    parameters = parameters_of(model.forward).values()
    return [p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]


def _by_name(model: nn.Module, positional: Sequence[Any]) -> dict[str, Any]:
    names = parameter_names(model)
    names += [f"input_{index}" for index in range(len(names), len(positional))]
    return dict(zip(names, positional, strict=False))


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
