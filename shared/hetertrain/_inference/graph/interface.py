"""Fits an application's arrays to the inputs and outputs that a graph declares."""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hetertrain._inference.graph.graph_names import has_operator
from hetertrain._inference.shadow.shadow_process import Tensors
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.releases.fit import UNNAMED as UNNAMED
from hetertrain_core.releases.fit import shapes_agree

Arrays = Mapping[str, Any]
FEW_VALUES = 64
"""For up to so many values, a loop costs less than NumPy's calls."""
_DTYPES = {"float": "float32", "string": "object"}
"""The ONNX types that NumPy names differently."""
_SELECTING = ("NonZero", "NonMaxSuppression", "Compress", "Unique")
"""The operators whose results can have a size that depends on the values."""
_COUNTED = re.compile(r"\bu\d+\b")
"""PyTorch's name for such a size."""


class Interface(NamedTuple):
    """A graph's inputs and outputs."""

    inputs: Tensors
    outputs: Tensors
    lists: frozenset[str] = frozenset()
    """The outputs whose first axis counts what the model has found, such as boxes."""

    @classmethod
    def of(cls, described: Sequence[Any], graph: Path) -> Interface:
        """Complete what ``describe`` has returned for a file.

        Some exporters give an output's batch axis another name than the input's, or none. Such an
        axis is therefore still the batch axis if nothing in the graph can select rows.
        """
        inputs, outputs, axes = described
        selects = axes and has_operator(graph, _SELECTING)
        lists = (name for name, axis in axes.items() if selects or _COUNTED.search(axis))
        return cls(inputs, outputs, frozenset(lists))

    def named(self, results: Iterable[Any], *, is_single: bool) -> Arrays:
        """Name the graph's results; raises ``ValueError`` if one is not finite."""
        outputs = dict(zip(self.outputs, results, strict=True))
        for name, result in outputs.items():
            if not is_finite(result):
                raise ValueError(f"the output {name} is not finite")
        return self.without_batch(outputs) if is_single else outputs

    def without_batch(self, outputs: Arrays) -> Arrays:
        """Remove the batch axis from the outputs for one example."""
        return {
            name: each[0 if each.shape[:1] == (1,) else ()]
            if isinstance(each, np.ndarray) and name not in self.lists
            else each
            for name, each in outputs.items()
        }

    def feed(self, given: Arrays) -> tuple[Arrays, bool]:
        """Return the inputs in the graph's dtypes, and whether a batch axis was added to them.

        Raises:
            ValueError: a name, shape or dtype does not fit.
        """
        if UNNAMED in given and len(self.inputs) == 1:
            given = dict.fromkeys(self.inputs, given[UNNAMED])
        if given.keys() != self.inputs.keys():
            raise ValueError(f"the model takes a dict of the inputs {', '.join(self.inputs)}")
        is_single = all(given[n].ndim + 1 == len(shape) for n, (_, shape) in self.inputs.items())
        feed = {}
        for name, (kind, shape) in self.inputs.items():
            array = given[name][None] if is_single else given[name]
            if not shapes_agree(shape, array.shape or (-1,)):
                # Another input may be the one that lacks an axis.
                shapes = (
                    f"{n} takes {s}, not {given[n].shape}"
                    for n, (_, s) in self.inputs.items()
                    if not shapes_agree(s, given[n].shape or (-1,))
                )
                raise ValueError(f"the input {'; '.join(shapes)}")
            feed[name] = cast = array.astype(_DTYPES.get(kind, kind), copy=False)
            if cast is not array and cast.dtype.kind in "biu" and (cast != array).any():
                raise ValueError(f"the input {name} takes {kind}, not {array.dtype}")
        return feed, is_single


def as_arrays(inputs: Any) -> Arrays:
    """Return an application's inputs by name; raises ``SettingsError`` if they are no arrays."""
    named = inputs if isinstance(inputs, Mapping) else {UNNAMED: inputs}
    try:
        arrays = {name: np.asarray(each) for name, each in named.items()}
        for each in arrays.values():
            if each.dtype.hasobject and not all(isinstance(item, str) for item in each.flat):
                raise TypeError("a value is neither a number nor a string")
    except (TypeError, ValueError, RuntimeError) as error:  # The last is torch's.
        raise SettingsError(f"predict takes an array, or a dict of arrays: {error}") from error
    return arrays


def is_finite(value: Any) -> bool:
    """Tell whether an array, or a list of numbers, is free of NaN and infinity."""
    if isinstance(value, list | tuple):
        return all(map(is_finite, value))
    array = np.asarray(value)
    if array.dtype.kind != "f":
        return True
    if array.size <= FEW_VALUES:
        return all(map(math.isfinite, array.ravel().tolist()))
    return bool(np.isfinite(array).all())


def copied(values: Arrays) -> Arrays:
    """Copy the tensors among inputs or outputs, since the application may write to its own."""
    return tensors_of(values, np.array)


def tensors_of(values: Arrays, convert: Callable[[Any], Any] = np.asarray) -> Arrays:
    """Return the tensors among inputs or outputs, as arrays that hold no objects."""
    arrays = {name: convert(each) for name, each in values.items() if not isinstance(each, list)}
    return {name: a.astype(str) if a.dtype.hasobject else a for name, a in arrays.items()}
