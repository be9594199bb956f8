"""Finds out which earlier prediction the state in each of the active model's inputs comes from.

A row of state is recognised by its bytes, so the application may copy, regroup and interleave its
sequences. Only hashes are kept. Rows of equal bytes are told apart by the array that has them, or
by their place in the batch.
"""

import weakref
from collections import OrderedDict
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import Arrays
from hetertrain._inference.graph.model import GraphModel
from hetertrain._inference.graph.state import Row, State, StateLayout

HASHES_MAX = 1 << 15
SETTLING_STEPS = 100
"""The active model is not compared for this long after it got a state that was not its own."""
UNKNOWN_STEPS_MAX = 10
HALF_VALUES_MIN = 4
"""In half precision, a smaller state would equal an unrelated one by chance."""
RESET, UNKNOWN = -1, -2
ALTERED = (
    "the state that is fed is neither an earlier output nor zeros, so no pairs are reported: "
    "start each sequence from the same state, and feed the outputs back unchanged"
)


class SequenceStep(NamedTuple):
    """One prediction's place in its sequences. All rows of all predictions are numbered."""

    first_row: int
    sources: list[int]
    """For each row, the number of the row that it continues, or ``RESET`` or ``UNKNOWN``."""
    is_settled: bool
    """Whether the active model's state is its own, so that it may be compared."""


class _Origin(NamedTuple):
    row: int
    unsettled_steps: int
    digest: str = ""


_Places = dict[tuple[int, int], _Origin]
"""The rows of one prediction, by their place in its batch and their hash."""


class Sequences:
    """Follows the ``state`` through one runner's predictions, one at a time."""

    def __init__(self, state: State, warn: Warnings) -> None:
        self._state, self._warn = state, warn
        self._origins: OrderedDict[int, _Origin] = OrderedDict()
        self._initial: set[int] = set()
        """The rows of the first prediction. An application that repeats one resets its state."""
        self._arrays: dict[int, tuple[weakref.ref[Any], _Places]] = {}
        """The rows of each returned state that the application still has, by its array's id."""
        self._latest: _Places = {}
        self._feeds_originals = False
        self._layouts: dict[str, StateLayout] = {}
        self._num_rows = self._num_unknown = 0

    def fitted(self, model: GraphModel, inputs: Arrays) -> Arrays:
        """Start from zeros if the state has another release's size, or the model could not run."""
        if model.failure:
            return inputs
        if (digest := model.release.digest) not in self._layouts:
            self._layouts[digest] = StateLayout(self._state, model.interface)
        layout, given = self._layouts[digest], {name: inputs[name] for name in self._state}

        def fits(each: StateLayout) -> bool:
            return all(each.shape_for(name, a.shape) == a.shape for name, a in given.items())

        if fits(layout) or not (
            _is_zero(tuple(given.values())) or any(map(fits, self._layouts.values()))
        ):
            return inputs
        self._warn("state_reset", "this release's state has another size", digest)
        zeros = {n: np.zeros(layout.shape_for(n, a.shape), a.dtype) for n, a in given.items()}
        return {**inputs, **zeros}

    def advance(self, model: GraphModel, inputs: Arrays, outputs: Arrays) -> SequenceStep | None:
        """Note a prediction on ``fitted`` inputs; return None if it has no place in a sequence."""
        if model.failure:
            return None
        layout = self._layouts[digest := model.release.digest]
        try:
            feed, _ = model.interface.feed(inputs)
            rows = layout.split(feed)
        except (TypeError, ValueError) as error:
            self._warn("state_not_followed", error, digest)
            return None
        fed, output = next(iter(self._state.items()))
        _, own = self._arrays.get(id(inputs[fed]), (None, {}))
        origins = [self._origin(row, place, own, digest) for place, row in enumerate(rows)]
        self._feeds_originals |= bool(own)
        self._latest = {}
        self._initial = self._initial or set(map(_hash, rows))
        is_settled = not any(each.unsettled_steps for each in origins)
        step = SequenceStep(self._num_rows, [each.row for each in origins], is_settled)
        self._num_rows += len(rows)
        with suppress(KeyError, TypeError, ValueError):  # The model has given no usable state.
            returned = zip(layout.split_next(feed, outputs), origins, strict=True)
            for place, (row, origin) in enumerate(returned):
                new = _Origin(step.first_row + place, max(0, origin.unsettled_steps - 1), digest)
                self._latest[place, _hash(row)] = new
                self._keep(row, new)
            key = id(array := outputs[output])
            self._arrays[key] = (
                weakref.ref(array, lambda _: self._arrays.pop(key, None)),
                self._latest,
            )
        is_altered = any(each.row == UNKNOWN and not each.digest for each in origins)
        is_followed = is_settled and RESET not in step.sources
        self._num_unknown = 0 if is_followed else self._num_unknown + is_altered
        if self._num_unknown >= UNKNOWN_STEPS_MAX:
            self._warn("state_not_followed", ALTERED)
        return step

    def _origin(self, row: Row, place: int, own: _Places, digest: str) -> _Origin:
        key = _hash(row)
        is_filled = not self._initial and all(map(_is_filled, row))
        is_start = is_filled or key in self._initial or _is_zero(row)
        if not is_start:
            found = self._latest.get((place, key)) or self._origins.get(key)
        else:  # A model can return zeros too. A copy of them continues its sequence once.
            found = None if self._feeds_originals else self._origins.pop(key, None)
        found = own.get((place, key), found)
        if found and found.digest == digest:
            return found
        if is_start:
            return _Origin(RESET, 0)
        return _Origin(UNKNOWN, SETTLING_STEPS, found.digest if found else "")

    def _keep(self, row: Row, origin: _Origin) -> None:
        with np.errstate(all="ignore"):  # The application may store its state in half precision.
            half = tuple(a.astype(np.float16).astype(a.dtype) for a in row)
        is_start = (rounded := _hash(half)) in self._initial or _is_zero(half)
        is_ambiguous = is_start or sum(a.size for a in row) < HALF_VALUES_MIN
        for key in (_hash(row),) if is_ambiguous else (_hash(row), rounded):
            self._origins[key] = origin
            self._origins.move_to_end(key)
        while len(self._origins) > HASHES_MAX:
            self._origins.popitem(last=False)


def _hash(row: Row) -> int:
    return hash(tuple(np.asarray(each).tobytes() for each in row))


def _is_filled(array: Any) -> bool:
    """Tell whether an application has made a state, which then is no saved one."""
    if array.size == 1 and array.dtype.kind == "f":
        return bool(array == array.round(2))
    return bool(array.size and (array == array.flat[0]).all())


def _is_zero(row: Row) -> bool:
    return not any(map(np.count_nonzero, row))
