"""Gives the second model its own earlier outputs as its state.

A model that joins a sequence in the middle lacks its history, and would lose a comparison. It then
runs twice, from zeros and from the active model's state. Once both runs agree, the start no longer
matters, and its outputs count.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np

from hetertrain._inference.graph.interface import Arrays, Interface
from hetertrain._inference.graph.state import Row, State, StateLayout
from hetertrain._inference.shadow.sequences import RESET, SequenceStep

STATE_BYTES_MAX, ROW_BYTES = 1 << 25, 2048
FORGOTTEN_SHARE = 1e-3
"""Two runs agree when the distance of their states has shrunk to this share."""
AGREEING_STEPS, AGREEING_SHARE = 100, 1e-3
"""They also agree when their other outputs have been this close for this long, because a part of
a state, such as a counter, may never forget its start."""
RETRY_STEPS = 512
"""After this many steps, and each time that they double, the second run starts again from zeros.
A foreign state can lock an LSTM's cells in values that the model would never reach by itself."""
WITHHELD_MAX = 1000
WITHHELD = (
    "the second model has missed a part of the sequence, so no pairs are reported until it has "
    "caught up or the state is reset"
)


class _Carried(NamedTuple):
    """One sequence's state, and that of its second run while there is one."""

    own: Row
    twin: Row | None = None
    first_distance: float = 0.0
    agreeing_steps: int = 0
    age_steps: int = 0

    @property
    def size_bytes(self) -> int:
        return ROW_BYTES + sum(int(each.nbytes) for each in (*self.own, *(self.twin or ())))


class ShadowState:
    """The states of one graph, which only the shadow's thread uses."""

    def __init__(self, state: State, graph: Interface, warn: Callable[[str], None]) -> None:
        self._state, self._graph, self._warn = state, graph, warn
        self._layout = StateLayout(state, graph)
        self._rows: OrderedDict[int, _Carried] = OrderedDict()
        self._size_bytes = self._num_withheld = 0

    def answer(
        self, inputs: Arrays, step: SequenceStep, run: Callable[[Arrays, bool], Arrays]
    ) -> Arrays | None:
        """Advance the model; return its outputs, or None if a comparison would be unfair.

        Raises:
            ValueError: the inputs do not fit the graph.
        """
        layout = self._layout
        sized = {n: _resized(inputs[n], layout.shape_for(n, inputs[n].shape)) for n in self._state}
        feed, is_single = self._graph.feed({**inputs, **sized})
        if len(given := layout.split(feed)) != len(step.sources):
            raise ValueError("the two models' states have different batch axes")
        rows = list(map(self._carried, step.sources, given, strict=False))
        feed = {**feed, **layout.join([each.own for each in rows])}
        outputs = twins = run(feed, is_single)
        if is_warming := any(each.twin for each in rows):
            twins = run({**feed, **layout.join([r.twin or r.own for r in rows])}, is_single)
        if not (outputs or twins):
            return {}
        if outputs and twins:
            is_agreed = is_warming and self._agree(outputs, twins)
            after = (layout.split_next(feed, each) for each in (outputs, twins))
            for number, (row, own, twin) in enumerate(zip(rows, *after, strict=True)):
                self._keep(step.first_row + number, _next(row, own, twin, is_agreed), len(rows))
        self._num_withheld = self._num_withheld + 1 if is_warming and step.is_settled else 0
        if self._num_withheld == WITHHELD_MAX:
            self._warn(WITHHELD)
        return outputs if step.is_settled and not is_warming else None

    def _carried(self, source: int, given: Row) -> _Carried:
        if source == RESET:
            return _Carried(given)
        if source in self._rows:
            return self._rows[source]
        zeros = tuple(map(np.zeros_like, given))
        return _Carried(zeros, given, _distance(zeros, given))

    def _agree(self, outputs: Arrays, twins: Arrays) -> bool:
        names = outputs.keys() - self._state.values() or outputs.keys()
        return all(_is_close(outputs[name], twins[name]) for name in names)

    def _keep(self, number: int, row: _Carried, num_rows_min: int) -> None:
        self._rows[number] = row
        self._size_bytes += row.size_bytes
        while self._size_bytes > STATE_BYTES_MAX and len(self._rows) > num_rows_min:
            self._size_bytes -= self._rows.popitem(last=False)[1].size_bytes


def _resized(array: Any, shape: tuple[int, ...]) -> Any:
    """Cut or repeat along each axis. ``np.resize`` would mix the rows of a batch."""
    for axis, size in enumerate(shape):
        if array.shape[axis] != size:
            array = array.take(range(size), axis, mode="wrap") if array.size else np.zeros(shape)
    return array


def _next(before: _Carried, own: Row, twin: Row, is_agreed: bool) -> _Carried:
    own = tuple(map(np.array, own))  # A view would keep its whole batch in memory.
    steps, limit = (before.agreeing_steps + 1) * is_agreed, FORGOTTEN_SHARE * before.first_distance
    if before.twin is None or steps >= AGREEING_STEPS or _distance(own, twin) < limit:
        return _Carried(own)
    age = before.age_steps + 1
    if age >= RETRY_STEPS and age.bit_count() == 1 and any(map(np.count_nonzero, own)):
        zeros = tuple(map(np.zeros_like, own))
        return _Carried(own, zeros, _distance(own, zeros), 0, age)
    return _Carried(own, tuple(map(np.array, twin)), before.first_distance, steps, age)


def _is_close(one: Any, other: Any) -> bool:
    if one.dtype.kind != "f" or one.shape != other.shape:
        return bool(np.array_equal(one, other))
    return _distance([one], [other]) <= AGREEING_SHARE * _distance([one], [0])


def _distance(one: Iterable[Any], other: Iterable[Any]) -> float:
    pairs = zip(one, other, strict=True)
    return sum(float(np.abs(np.subtract(a, b, dtype=np.float64)).sum()) for a, b in pairs)
