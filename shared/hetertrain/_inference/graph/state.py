"""Describes a recurrent model's state: the inputs that take earlier outputs, and their rows."""

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._inference.graph.graph_names import INPUTS, OUTPUTS, graph_names
from hetertrain._inference.graph.interface import Arrays, Interface
from hetertrain_core.base.errors import SettingsError

State = Mapping[str, str]
"""By the name of an input, the output that the application feeds into it."""
Row = tuple[Any, ...]
"""One sequence's part of each state input."""
_FORM = 'state has the form {"input name": "output name"}'


def checked_state(state: object, graph: Path) -> State:
    """Raise ``SettingsError`` for a mapping that is malformed, or reversed for a ``graph``."""
    if not isinstance(state, Mapping) or not all(
        isinstance(name, str) and name for name in (*state, *state.values())
    ):
        raise SettingsError(f"{_FORM}, unlike {state!r:.100}")
    if state.keys() <= set(graph_names(graph, OUTPUTS)):
        _refuse_reversed(state, graph_names(graph, INPUTS))
    return dict(state)


def check_fed(state: State, inputs: Collection[str]) -> None:
    """Raise ``SettingsError`` unless the application gives each input that it has declared."""
    if missing := [name for name in state if name not in inputs]:
        _refuse_reversed(state, inputs)
        raise SettingsError(f"{_FORM}, so predict needs a dict with the input {missing[0]}")


def _refuse_reversed(state: State, inputs: Collection[str]) -> None:
    if state and all(a not in inputs and b in inputs for a, b in state.items()):
        raise SettingsError(f"{_FORM}: write state={json.dumps({b: a for a, b in state.items()})}")


def lacking(state: State, graph: Interface) -> str:
    """Say which of a state's names a graph lacks; return "" if it has all."""
    names = [f"the input {name}" for name in state if name not in graph.inputs]
    names += [f"the output {name}" for name in state.values() if name not in graph.outputs]
    return f"lacks {' and '.join(names)}, which state= names" if names else ""


class StateLayout:
    """Splits one graph's state into a row for each sequence of a batch, and joins such rows."""

    def __init__(self, state: State, graph: Interface) -> None:
        self._state = state
        self._shapes = {name: graph.inputs[name][1] for name in state}
        others = [shape for name, (_, shape) in graph.inputs.items() if name not in state]
        batches = {size for shape in others for size in shape[: 1 + (len(shape) > 2)]} or {None}
        axes = {name: _batch_axis(shape, batches) for name, shape in self._shapes.items()}
        self._axes = {} if None in axes.values() else {n: axis or 0 for n, axis in axes.items()}

    def shape_for(self, name: str, given: Sequence[int]) -> tuple[int, ...]:
        """Return an input's shape with the graph's fixed sizes, with or without a batch axis."""
        declared = (None,) * len(given) + tuple(self._shapes[name])
        return tuple(declared[at] or given[at] for at in range(-len(given), 0))

    def split(self, feed: Arrays) -> list[Row]:
        """Return the rows of the state inputs; raises ``ValueError`` if their numbers differ."""
        if not self._axes:
            return [tuple(feed[name] for name in self._state)]
        return list(zip(*(feed[n].swapaxes(0, a) for n, a in self._axes.items()), strict=True))

    def split_next(self, feed: Arrays, outputs: Arrays) -> list[Row]:
        """Return the rows that the ``outputs`` for a ``feed`` will be when they are fed back."""
        returned = {}
        for name, output in self._state.items():
            array = np.array(outputs[output], feed[name].dtype, ndmin=feed[name].ndim)
            is_same = array.size == feed[name].size
            returned[name] = array.reshape(feed[name].shape) if is_same else array
        return self.split(returned)

    def join(self, rows: Sequence[Row]) -> Arrays:
        """Undo ``split``; raises ``ValueError`` if the rows' shapes differ."""
        if not self._axes:
            return dict(zip(self._state, rows[0], strict=True))
        columns = zip(self._axes.items(), zip(*rows, strict=True), strict=True)
        return {name: np.stack(parts).swapaxes(0, axis) for (name, axis), parts in columns}


def _batch_axis(shape: Sequence[int | None], batches: Collection[int | None]) -> int | None:
    """Find the axis that the other inputs have too. An LSTM's state is (layers, batch, size)."""
    if None in batches and None in shape[:2]:
        return shape.index(None)
    axes = (1, 0) if len(shape) == 3 else range(len(shape[:1]))
    return next((axis for axis in axes if shape[axis] in batches and shape[axis] != 1), None)
