"""Exports with PyTorch's older exporter, for which torchvision's detectors are written.

That exporter records one run, so it silently keeps only the branch that its example takes. It
warns wherever that can happen. torchvision guards those places itself, but any other code with such
a warning is refused.
"""

import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from traceback import walk_stack
from typing import Any

import onnx_ir as ir
import torch
from torch import nn
from torch.utils import _pytree

from hetertrain._export.inputs import Axis, Example
from hetertrain_core.base.errors import TaskError

_GUARDED = frozenset(("torch", "torchvision"))
_RELAYING = frozenset(("warnings", "_py_warnings", "torch._tensor"))
"""Their warnings are the caller's, as when ``numpy.asarray`` calls a method of the tensor."""
_PREFIX = "model."


class UnguardedError(TaskError):
    """A trace may hold for its example only."""


class _Flat(nn.Module):
    """A model that takes and returns plain tensors, whatever containers it has them in."""

    def __init__(self, model: nn.Module, example: Example) -> None:
        super().__init__()
        self.model, self._example, self.training = model, example, False

    def forward(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        positional, named = self._example.arguments(tensors)
        leaves = _pytree.tree_leaves(self.model(*positional, **named))
        return tuple(each for each in leaves if each is not None)


def trace(
    model: nn.Module, example: Example, axes: Mapping[Axis, str], outputs: Sequence[str], opset: int
) -> ir.Model:
    """Return a model's graph, with the free ``axes`` and with its weights under their own names.

    Raises:
        UnguardedError: the trace may hold for its example only. The exporter's own errors pass.
    """
    free: dict[str, dict[int, str]] = {}
    for (index, axis), name in axes.items():
        free.setdefault(example.names[index], {})[axis] = name
    with tempfile.TemporaryDirectory() as folder, _unguarded_places() as places:
        torch.onnx.export(
            _Flat(model, example),
            tuple(example.copies()),
            path := Path(folder) / "traced.onnx",
            dynamo=False,
            opset_version=opset,
            input_names=list(example.names),
            output_names=list(outputs),
            dynamic_axes=free,
            do_constant_folding=False,  # Folded or merged weights would be downloaded twice.
            keep_initializers_as_inputs=True,
        )
        traced = ir.external_data.load_to_model(ir.load(path))
    if places:
        raise UnguardedError(f"{places[0]} turns a tensor into Python values")
    graph = traced.graph
    for value in list(graph.initializers.values()):
        if value in graph.inputs:
            graph.inputs.remove(value)
        value.name = str(value.name).removeprefix(_PREFIX)
    return traced


@contextmanager
def _unguarded_places() -> Iterator[list[str]]:
    """Collect the files and lines outside PyTorch and torchvision at which the tracer warns."""
    places: list[str] = []

    def note(message: object, category: type[Warning], *_: Any, **__: Any) -> None:  # noqa: ARG001
        if category.__name__ != "TracerWarning":
            return
        for frame, line in walk_stack(sys._getframe(1)):
            module = str(frame.f_globals.get("__name__"))
            if module not in _RELAYING:
                if module.partition(".")[0] not in _GUARDED:
                    places.append(f"{Path(frame.f_code.co_filename).name}:{line}")
                return

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = note
        yield places
