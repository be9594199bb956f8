"""Finds the sizes of inputs at which a model may leave the branch that was traced.

A trace follows one branch of each ``if`` on a size, and the ONNX file takes all sizes regardless.
PyTorch notes these conditions, among many of its own that change no result. So a condition refuses
nothing by itself: the file is compared with its model on the other side of each.
"""

import io
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from itertools import islice
from math import prod
from typing import Any

import torch
from torch import nn
from torch.export import ExportedProgram

from hetertrain._export.inputs import Axis, Example
from hetertrain._export.signatures import unresolved_annotations_ignored

VALUES_MAX, FAR_VALUES_MAX = 1 << 25, 1 << 21
"""No larger input is tried. The first holds a colour frame in 4K, and the second limits inputs
that lie far beyond a condition."""
FAR_FACTORS = (2, 5)
"""Just beyond a condition, two branches may still agree within the tolerance."""
DEPTH_MAX = 2
"""A condition hides those on larger sizes, so the model is traced again beyond it, this often."""


def trace_arguments(
    model: nn.Module, example: Example, axes: Mapping[Axis, str]
) -> tuple[tuple[Any, ...], dict[str, Any], Any]:
    """Return the arguments, keyword arguments and dynamic shapes for ``torch.export.export``."""
    args, kwargs = example.arguments(tensors := example.copies())
    collection: Any = torch.export.ShapesCollection()  # type: ignore[no-untyped-call]  # torch's
    for index, tensor in enumerate(tensors):
        collection[tensor] = {each: torch.export.Dim.AUTO for i, each in axes if i == index}
    return args, kwargs, collection.dynamic_shapes(model, args, kwargs)


def beyond_conditions(
    model: nn.Module,
    example: Example,
    axes: Mapping[Axis, str],
    program: ExportedProgram | None = None,
    depth: int = 0,
) -> Iterator[tuple[str, Example]]:
    """Yield inputs that break a condition of a model's trace, each after that condition's text.

    Args:
        model: the model.
        example: the inputs that were traced.
        axes: the names of the file's free axes.
        program: the trace. By default the model is traced here, if PyTorch can do that.
        depth: how many conditions already lie between the example and the task's own.
    """
    if program is None:
        example = example.resized({axis: 2 for axis in axes if example.size(axis) == 1})
        try:
            with (
                warnings.catch_warnings(action="ignore"),
                redirect_stderr(io.StringIO()),
                unresolved_annotations_ignored(),
            ):
                args, kwargs, shapes = trace_arguments(model, example, axes)
                program = torch.export.export(model, args, kwargs, dynamic_shapes=shapes)
        except Exception:  # the exporter's errors are of many kinds
            return
    larger: dict[tuple[Axis, ...], Example] = {}
    for condition, probe in _probes(program, example, axes):
        yield condition, probe
        if grown := tuple(axis for axis in axes if probe.size(axis) > example.size(axis)):
            larger[grown] = max(probe, larger.get(grown, probe), key=lambda e: e.size(grown[0]))
    for probe in larger.values() if depth < DEPTH_MAX else ():
        yield from beyond_conditions(model, probe, axes, depth=depth + 1)


def _probes(
    program: ExportedProgram, example: Example, axes: Mapping[Axis, str]
) -> Iterator[tuple[str, Example]]:
    names = set(program.graph_signature.user_inputs)
    inputs = [node.meta["val"] for node in program.graph.nodes if node.name in names]
    lengths = {axis: inputs[axis[0]].shape[axis[1]] for axis in axes}
    nodes = {axis: each.node for axis, each in lengths.items() if isinstance(each, torch.SymInt)}
    symbols = {axis: node.expr for axis, node in nodes.items() if node.expr.is_Symbol}
    for axis in nodes.keys() - symbols.keys():  # Its length is a multiple, or follows another.
        group = [each for each in axes if axes[each] == axes[axis]]
        longer = _probe(example, dict.fromkeys(group, example.size(axis) + 1))
        yield f"{axes[axis]} has certain lengths", longer
    if not symbols:
        return
    groups = [[a for a in symbols if axes[a] == name] for name in dict.fromkeys(axes.values())]
    named = {symbol: type(symbol)(axes[axis]) for axis, symbol in symbols.items()}
    tried: set[tuple[int, ...]] = set()

    def holds(condition: Any, group: Sequence[Axis], size: int) -> bool:
        sizes = {symbol: example.size(axis) for axis, symbol in symbols.items()}
        sizes |= {symbols[axis]: size for axis in group}
        try:
            return bool(condition.xreplace(sizes))
        except (
            ArithmeticError,
            AssertionError,
            TypeError,
        ):  # PyTorch's functions check their domains.
            return True

    for condition in _conditions(next(iter(nodes.values())).shape_env, set(named)):
        constants = sorted(abs(int(each)) for each in condition.atoms() if each.is_Integer)
        for index, group in enumerate(groups):
            if condition.free_symbols & {symbols[axis] for axis in group}:
                for size in _breaking(partial(holds, condition, group), constants, example, group):
                    if (index, size) not in tried:
                        tried.add((index, size))
                        probe = _probe(example, dict.fromkeys(group, size))
                        yield str(condition.xreplace(named)), probe


def _conditions(environment: Any, symbols: set[Any]) -> list[Any]:
    """Return the ranges, guards and assertions that concern only some symbols."""
    found = []
    for symbol in sorted(symbols, key=str):
        bounds = environment.var_to_range[symbol]
        found += [symbol <= bounds.upper] if bounds.upper.is_Integer else []
        found += [symbol >= bounds.lower] if bounds.lower > 2 else []
    asserted = (each for kept in environment.deferred_runtime_asserts.values() for each in kept)
    found += [environment.replace(each.expr) for each in (*environment.guards, *asserted)]
    return [each for each in dict.fromkeys(found) if set() < each.free_symbols <= symbols]


def _breaking(
    holds: Callable[[int], bool], constants: Sequence[int], example: Example, group: Sequence[Axis]
) -> Iterator[int]:
    """Yield lengths of a group of axes at which a condition with some constants does not hold."""
    length, largest = example.size(group[0]), _size_max(example, group, VALUES_MAX)
    multiples = [length + each - length % each for each in constants if each]
    near = (length + 1, length + 2, *multiples, *constants)
    if single := next((each for each in near if 1 < each <= largest and not holds(each)), 0):
        yield single
    for extreme in (2, largest):
        if holds(extreme):
            continue
        inside, end = length, extreme
        while abs(end - inside) > 1:
            middle = (inside + end) // 2
            inside, end = (middle, end) if holds(middle) else (inside, middle)
        far = [end * each if end > length else end // each for each in FAR_FACTORS]
        most = _size_max(example, group, FAR_VALUES_MAX)
        yield from (end, *(each for each in far if 1 < each <= most and not holds(each)))


def _size_max(example: Example, group: Sequence[Axis], values: int) -> int:
    """Return the length of a group of axes at which an input has about so many values."""
    sizes = []
    for index in {index for index, _ in group}:
        own = [example.size(axis) for axis in group if axis[0] == index]
        rest = max(example.tensors[index].numel() // max(prod(own), 1), 1)
        sizes.append(int((values / rest) ** (1 / len(own))))
    return max(min(sizes), example.size(group[0]))


def _probe(example: Example, sizes: Mapping[Axis, int]) -> Example:
    """Resize an example, and add noise and a trend. A mean of noise would hide a missing part."""
    _, varied = islice(example.resized(sizes).variations(), 2)
    tensors = list(varied.tensors)
    for (index, dimension), size in sizes.items():
        if tensors[index].is_floating_point():
            trend = torch.linspace(0, 2, size, dtype=tensors[index].dtype)
            tensors[index] = (tensors[index].movedim(dimension, -1) + trend).movedim(-1, dimension)
    return replace(varied, tensors=tuple(tensors))
