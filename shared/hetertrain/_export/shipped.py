"""Runs an ONNX file of any origin on a model's inputs, and measures how far their outputs differ.

A task's own ``export`` may name and order inputs and outputs as it likes, leave some out, or fix
the batch size. They are therefore matched by name where possible, and else by position or value.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hetertrain._export.check import ComparedFile, outputs_for, reason_of
from hetertrain._export.inputs import BATCH, Axis, Example
from hetertrain_core.base.errors import TaskError

FREE_BATCH, FREE_LENGTH = 2, 64
"""The lengths of free axes in inputs that are generated from a file's signature."""
SPREAD_MIN = 1e-3
"""An output's spread counts as at least this share of its size, which rounding stays far below."""
_DTYPES = {"float": "float32", "double": "float64"}
Leaves = Sequence[tuple[Any, Any]]
"""A model's flattened outputs, each with its path in what the model returned."""


class ShippedGraph:
    """An ONNX file in onnxruntime. A ``TaskError`` of its methods says what does not fit."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._session = ComparedFile(path)
        except ImportError:
            raise
        except Exception as error:  # onnxruntime's errors have no common base
            raise TaskError(f"onnxruntime cannot load it ({reason_of(error)})") from error
        self._inputs = self._session.get_inputs()
        self.samples = bool(self._session.num_draws)
        """Whether the file draws random values."""

    def places(self, names: Sequence[str]) -> list[int]:
        """Return the position of each of the file's inputs among a call's tensors."""
        if len(names) < len(self._inputs):
            raise TaskError(f"it has {len(self._inputs)} inputs, and the model gets {len(names)}")
        found: list[int] = []
        for wanted in (each.name.lower() for each in self._inputs):
            lower = [name.lower() for name in names]
            # The name of a dict's entry begins with that of its argument.
            ends = [i for i, name in enumerate(lower) if name.endswith(f"_{wanted}")]
            found += [lower.index(wanted)] if wanted in lower else ends[:1]
        return found if len(set(found)) == len(self._inputs) else list(range(len(self._inputs)))

    def example(self, model: nn.Module, inputs: Any) -> Example:
        """Return a task's ``inputs`` with the file's fixed lengths, or without any, zeros."""
        if inputs is None:
            inputs = [
                torch.from_numpy(np.zeros(_filled(each.shape), _dtype(each)))
                for each in self._inputs
            ]
            listed = Example.of(model, [inputs])  # A detector takes a list of images.
            if not outputs_for(model, Example.of(model, inputs)) and outputs_for(model, listed):
                inputs = [inputs]
        return self.fitted(Example.of(model, inputs))

    def fitted(self, example: Example, first_axis: int = 0) -> Example:
        """Cut or repeat an example to the lengths that the file has fixed, from an axis on."""
        pairs = zip(self.places(example.names), self._inputs, strict=True)
        return example.resized(
            {
                (place, axis): length
                for place, declared in pairs
                if len(declared.shape) == example.tensors[place].dim()
                for axis, length in enumerate(declared.shape)
                if isinstance(length, int) and axis >= first_axis
            }
        )

    @property
    def free_axes(self) -> dict[Axis, str]:
        """The names of the axes that the file declares free, by the position of its inputs."""
        return {
            (index, axis): BATCH if axis == 0 else length or f"{each.name} {axis}"
            for index, each in enumerate(self._inputs)
            for axis, length in enumerate(each.shape)
            if not isinstance(length, int)
        }

    def takes_one(self, item: torch.Tensor) -> bool:
        """Tell whether the file has one input, of an item's axes and no batch axis."""
        return [len(each.shape) for each in self._inputs] == [item.dim()]

    def run(
        self, tensors: Mapping[str, torch.Tensor], *, is_real: bool = False
    ) -> dict[str, NDArray[Any]]:
        """Return the outputs for a call's tensors, in several runs if the batch size is fixed.

        Unless ``is_real``, a file that samples takes the same random values as ``run_model`` gives.
        """
        values, places = list(tensors.values()), self.places(list(tensors))
        try:
            feed = {
                each.name: to_array(values[place]).astype(_dtype(each))
                for each, place in zip(self._inputs, places, strict=True)
            }
            results = self._run_batches(self._session.real if is_real else self._session, feed)
        except Exception as error:  # onnxruntime's errors have no common base
            shapes = ", ".join(str(list(values[place].shape)) for place in places)
            raise TaskError(f"it fails on inputs of shape {shapes} ({reason_of(error)})") from error
        names = (each.name for each in self._session.get_outputs())
        return dict(zip(names, map(np.asarray, results), strict=True))

    def _run_batches(self, session: Any, feed: Mapping[str, NDArray[Any]]) -> list[Any]:
        first = self._inputs[0]
        size, rows = next(iter(first.shape), None), next(iter(feed[first.name].shape), 0)
        if not isinstance(size, int) or size == rows:
            return list(session.run(None, feed))
        runs = []
        for start in range(0, rows, size):
            taken = np.arange(start, start + size) % rows
            part = {n: v[taken] if v.shape[:1] == (rows,) else v for n, v in feed.items()}
            runs.append(session.run(None, part))
        return [np.concatenate(list(map(np.atleast_1d, p)))[:rows] for p in zip(*runs, strict=True)]


def pair_outputs(found: Mapping[str, NDArray[Any]], leaves: Leaves) -> dict[str, int]:
    """Return the position among a model's outputs of each of a file's outputs.

    Raises:
        TaskError: the file has an output that the model lacks.
    """
    free = {i: each for i, each in enumerate(leaves) if isinstance(each[1], torch.Tensor)}
    pairs: dict[str, int] = {}
    for name in found:
        # A path's entries print as ['key'], .field or [0].
        keys = ((i, str(path[-1]).strip("[].'")) for i, (path, _) in free.items() if path)
        if (same := next((i for i, key in keys if key == name), None)) is not None:
            pairs[name] = same
            del free[same]
    for name in [each for each in found if each not in pairs]:
        if not free:
            raise TaskError(f"it has the output {name!r}, which the model lacks")
        shares = {i: _share(to_array(leaf), found[name]) for i, (_, leaf) in free.items()}
        pairs[name] = min(shares, key=shares.__getitem__)
        del free[pairs[name]]
    return {name: pairs[name] for name in found}


class Deviation:
    """How far a file's outputs are from a model's, over any number of calls."""

    def __init__(self) -> None:
        self._sums = defaultdict[str, _Sums](_Sums)

    def add(self, found: Mapping[str, NDArray[Any]], leaves: Leaves) -> dict[str, int]:
        """Add the outputs of one call, and return ``pair_outputs`` of them."""
        pairs = pair_outputs(found, leaves)
        for name, index in pairs.items():
            self._sums[name].add(to_array(leaves[index][1]), found[name])
        return pairs

    @property
    def share(self) -> float:
        """The worst output's root-mean-square error, as a share of its standard deviation.

        For integers, it is the share of unequal values. It is infinite if an output has another
        shape or is not finite, and NaN if the model has returned nothing to compare.
        """
        shares = [each.share for each in self._sums.values()]
        return max((each for each in shares if not math.isnan(each)), default=math.nan)

    @property
    def has_other_shape(self) -> bool:
        """Whether an output of the file has had another shape than the model's."""
        return any(each.has_other_shape for each in self._sums.values())

    @property
    def is_not_finite(self) -> bool:
        """Whether an output of the file has had NaN or infinity where the model's had none."""
        return any(each.is_not_finite for each in self._sums.values())

    def __str__(self) -> str:
        worst = ((name, each) for name, each in self._sums.items() if each.share == self.share)
        name, sums = next(worst, ("", _Sums()))
        if not name:
            return "the model returns nothing to compare"
        unit = "of its values" if sums.is_discrete else "of its spread"
        amount = f"{float(f'{100 * sums.share:.2g}'):,.10g} %"
        return f"its output {name!r} {sums.fault or f'differs by {amount} {unit}'}"


@dataclass(slots=True)
class _Sums:
    count: int = 0
    values: float = 0.0
    squares: float = 0.0
    errors: float = 0.0
    is_discrete: bool = False
    has_other_shape: bool = False
    is_not_finite: bool = False
    fault: str = ""

    def add(self, ours: NDArray[Any], theirs: NDArray[Any]) -> None:
        if ours.squeeze().shape != theirs.squeeze().shape or theirs.dtype.hasobject:
            self.fault = f"has shape {list(theirs.shape)} instead of {list(ours.shape)}"
            self.has_other_shape = True
            return
        self.is_discrete, is_defined = ours.dtype.kind != "f", np.isfinite(ours.ravel())
        ours, theirs = (each.ravel()[is_defined].astype(np.float64) for each in (ours, theirs))
        if not np.isfinite(theirs).all():
            self.fault = "is not finite where the model's is"
            self.is_not_finite = True
            return
        self.count += ours.size
        self.values += float(ours.sum())
        self.squares += float(ours @ ours)
        self.errors += float(
            np.square((ours != theirs) if self.is_discrete else ours - theirs).sum()
        )

    @property
    def share(self) -> float:
        if self.fault or not self.count:
            return math.inf if self.fault else math.nan
        error, square = self.errors / self.count, self.squares / self.count
        if self.is_discrete or not error:
            return error
        variance = max(square - (self.values / self.count) ** 2, SPREAD_MIN**2 * square, 1e-12)
        return math.sqrt(error / variance)


def to_array(tensor: torch.Tensor) -> NDArray[Any]:
    """Convert a tensor for NumPy, which has no bfloat16."""
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy(force=True)


def _share(ours: NDArray[Any], theirs: NDArray[Any]) -> float:
    (sums := _Sums()).add(ours, theirs)
    return 0.0 if math.isnan(sums.share) else sums.share


def _dtype(declared: Any) -> str:
    name = str(declared.type).removeprefix("tensor(").removesuffix(")")
    return _DTYPES.get(name, name)


def _filled(shape: Sequence[object]) -> list[int]:
    free = [FREE_BATCH, *[FREE_LENGTH] * len(shape)]
    return [each if isinstance(each, int) else free[axis] for axis, each in enumerate(shape)]
