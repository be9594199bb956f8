"""Notices that an application feeds outputs back as inputs without having declared it.

A few values of each output serve as markers. A marker counts only if the model has computed it, no
recent input had it, and it has too many digits to recur by chance. Feedback is certain when markers
keep arriving at the same place of an input. A counter, or a slow or rounded state, has no such
values, and is found because a whole input beside others keeps following an output.
"""

import json
import math
from collections import OrderedDict, deque
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from hetertrain._inference.graph.interface import Arrays
from hetertrain._inference.graph.state import State

MARKERS, END_VALUES = 16, 128
"""How many values of an output are markers, and how many at each end of an input are searched."""
MARKERS_MAX, SEEN_MAX = 1 << 11, 1 << 13
HITS_MIN, RECENT_STEPS = 6, 9
STREAK_MIN, ROUND_DIGITS = 6, 5
CHANGE_SHARE_MIN = 1e-5
"""A good forecast of a value that changes by less, such as a latitude, can be exact in float32."""
WHOLE = -1


class _Marker(NamedTuple):
    output: str
    size: int
    place: int


class _Route(NamedTuple):
    input: str
    output: str
    place: int
    """Where in the input the markers arrive, or ``WHOLE`` if the input is the output."""


class Feedback:
    """Watches the inputs that ``state`` does not declare, one prediction at a time."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._markers: OrderedDict[float, list[_Marker]] = OrderedDict()
        self._seen: set[float] = set()
        self._last: dict[str, list[float]] = {}
        self._hits: deque[set[_Route]] = deque(maxlen=RECENT_STEPS)
        self._before: dict[_Route, tuple[Any, Any, int]] = {}
        self._copies: set[str] = set()
        """The outputs that only repeat values of an input."""
        self.advice = ""
        """What the application must change, once feedback is certain."""

    def suspects(self, inputs: Arrays, outputs: Arrays, scored: str) -> bool:
        """Note a prediction, and tell whether its inputs may contain earlier outputs."""
        if self.advice:
            return True
        arrays = {n: a for n, a in inputs.items() if n not in self._state and _has_numbers(a)}
        values = {name: _sample(each, END_VALUES) for name, each in arrays.items()}
        hits = {hit for n, a in arrays.items() for hit in self._find(n, a.size, values[n])}
        hits.update(self._followers(inputs, outputs, scored) if len(inputs) > 1 else ())
        self._hits.append(hits)
        self._last = values
        if len(self._seen) > SEEN_MAX:
            self._seen.clear()
        self._seen.update(*values.values())
        for name, output in outputs.items():
            if name not in self._copies and _has_numbers(output):
                self._mark(name, output, arrays)
        counts = {hit: self._count(hit) for hit in hits if hit.output not in self._copies}
        if any(count >= HITS_MIN for count in counts.values()):
            self.advice = self._advise(scored)
        return any(count > 1 or hit.place == WHOLE for hit, count in counts.items())

    def _followers(self, inputs: Arrays, outputs: Arrays, scored: str) -> list[_Route]:
        """Return the inputs whose last few changes each led to an output's previous value."""
        found = []
        for name, output in product(inputs.keys() - self._state.keys(), outputs):
            arrays = inputs[name], outputs[output]
            if not all(_has_numbers(a, "fi") and a.size == arrays[0].size for a in arrays):
                continue
            now, returned = (a.flat[_places(a.size, 0)].astype(np.float64) for a in arrays)
            route = _Route(name, output, WHOLE)
            last, expected, streak = self._before.get(route, (now, now, 0))
            if last.shape == now.shape and (last != now).any():
                # The scored output may be a good forecast of the input, so it must be exact.
                limit = min(abs(now - last).sum() / 2, abs(now).sum() / 1000) * (output != scored)
                streak = (streak + 1) * bool(abs(now - expected).sum() <= limit)
                found += [route] * (streak > STREAK_MIN)
            self._before[route] = now, returned, streak
        return found

    def _count(self, route: _Route) -> int:
        return sum(route in each for each in self._hits)

    def _find(self, name: str, size: int, values: list[float]) -> list[_Route]:
        found, last = [], self._last.get(name, [])
        for value in (self._markers.keys() & values) - self._seen:
            at, places = values.index(value), _places(size, END_VALUES)
            is_slow = at < len(last) and math.isclose(value, last[at], rel_tol=CHANGE_SHARE_MIN)
            if is_slow or value.is_integer() or np.float32(f"{value:.{ROUND_DIGITS}g}") == value:
                continue
            for each in self._markers[value]:
                is_whole = each.size == size and values[places.searchsorted(each.place)] == value
                # Counted from the end, the place is the same in a window that grows.
                found.append(_Route(name, each.output, WHOLE if is_whole else size - places[at]))
        return found

    def _mark(self, name: str, output: Any, inputs: Arrays) -> None:
        sample = zip(_sample(output, 0), _places(output.size, 0).tolist(), strict=True)
        new = {value: place for value, place in sample if value not in self._seen}
        # Searching whole inputs is slow, so it waits for a suspicion.
        is_due = new and any(hit.output == name and self._count(hit) > 2 for hit in self._hits[-1])
        if is_due and any(np.isin(list(new), _magnitudes(a)).all() for a in inputs.values()):
            self._copies.add(name)
        for value, place in new.items():
            others = [each for each in self._markers.get(value, ()) if each.output != name]
            self._markers[value] = [*others, _Marker(name, output.size, place)]
        while len(self._markers) > MARKERS_MAX:
            self._markers.popitem(last=False)

    def _advise(self, scored: str) -> str:
        routes = sorted({hit for each in self._hits for hit in each if self._count(hit) > 1})
        routes.sort(key=lambda each: (each.place == WHOLE, each.output != scored))
        best = {each.input: each for each in routes}
        if part := next((each for each in best.values() if each.place != WHOLE), None):
            return (
                f"the input {part.input} has earlier values of the output {part.output}, so no "
                "pairs are reported: give those values an input of their own, let the model "
                'return its next content, and declare both as state={"INPUT": "OUTPUT"}'
            )
        state = {**self._state, **{name: each.output for name, each in best.items()}}
        return (
            "outputs are fed back as inputs, so no pairs are reported: give hetertrain.runner "
            f"state={json.dumps(state)}"
        )


def _has_numbers(value: Any, kinds: str = "f") -> bool:
    return not isinstance(value, list | str) and value.dtype.kind in kinds and value.size > 0


def _sample(array: Any, num_ends: int) -> list[float]:
    values = array.ravel() if array.size <= MARKERS else array.flat[_places(array.size, num_ends)]
    if values.dtype == np.float32:  # For so few values, each call of NumPy costs more than a loop.
        return list(map(abs, values.tolist()))
    return list(_magnitudes(values).tolist())


def _magnitudes(array: Any) -> Any:
    """Drop the signs, or a model that mirrors an oscillation would seem to be fed back."""
    with np.errstate(over="ignore"):
        return np.abs(array, dtype=np.float32)


@lru_cache(maxsize=64)
def _places(size: int, num_ends: int) -> Any:
    spread = {(size - 1) * each // (MARKERS - 1) for each in range(MARKERS)}
    ends = range(min(num_ends, size))
    return np.array(sorted({*spread, *ends, *(size - 1 - each for each in ends)}))
