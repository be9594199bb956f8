"""Collects rows into the newest window, and pairs predictions with their later truth."""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.live.grid import Grid
from hetertrain._data.live.table import SignalsHeard, SignalTable, as_number
from hetertrain._inference.prediction import Outcome, Status
from hetertrain_core.base.errors import SignalError
from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.timing import HOLD_SECONDS, PAUSE_SECONDS
from hetertrain_core.protocol.signals.units import conversion

_FLOAT32_MAX = float(np.finfo(np.float32).max)


@dataclass(slots=True)
class Pairing:
    """A prediction of the target, whose truth may arrive while the model still runs."""

    due_row: int
    time: float = math.nan
    predicted: float = math.nan
    actual: float = math.nan

    def fill(self, time: float, outputs: Mapping[str, Any]) -> None:
        """Note the prediction that was made; it has no ``outputs`` if the model has failed."""
        self.time = time
        if outputs:
            self.predicted = float(next(iter(outputs.values())).item())


class WindowBuffer:
    """Keeps the last rows of a trip. Neither a window nor a pairing crosses a gap."""

    def __init__(self, declared: SignalInput) -> None:
        self._size = declared.window
        self._rows = np.zeros((2 * self._size, len(declared.signals)), np.float32)
        """The newest rows end at ``_end``, so that a window is one slice."""
        self._end = 0
        self._horizon_rows = declared.horizon_rows
        self.num_rows = 0
        """Counts the rows since the last gap."""
        self._time, self._truth, self._is_new = math.nan, math.nan, False
        self._waiting: deque[Pairing] = deque()
        self._paired: list[Pairing] = []

    @property
    def has_new_window(self) -> bool:
        """Whether there is a full window that ``newest`` has not returned."""
        return self._is_new and self.num_rows >= self._size

    def add(self, time: float, values: NDArray[np.float32], truth: float) -> None:
        """Append a row of inputs. ``truth`` is the target's value in it, or NaN."""
        if self._end == 2 * self._size:
            self._rows[: self._size], self._end = self._rows[self._size :], self._size
        self._rows[self._end] = values
        self._end += 1
        self.num_rows += 1
        self._time, self._truth, self._is_new = time, truth, True
        self._pair()

    def interrupt(self) -> None:
        """Note a gap."""
        self.num_rows = 0
        self._waiting.clear()

    def newest(self) -> tuple[float, NDArray[np.float32], Pairing | None]:
        """Return the last row's time, a copy of the window, and a pairing to fill."""
        pairing, self._is_new = None, False
        if not math.isnan(self._truth):
            self._waiting.append(pairing := Pairing(self.num_rows + self._horizon_rows))
            self._pair()
        return self._time, self._rows[self._end - self._size : self._end].copy(), pairing

    def truths(self) -> list[tuple[float, float]]:
        """Return the time and truth of the next ``outcomes``, and of failed predictions too."""
        return [(each.time, each.actual) for each in self._paired]

    def outcomes(self) -> tuple[Outcome, ...]:
        """Return the pairings that were completed since the last call."""
        paired, self._paired = [p for p in self._paired if not math.isnan(p.predicted)], []
        return tuple(Outcome(each.time, each.predicted, each.actual) for each in paired)

    def forget_predictions(self) -> None:
        """Drop all pairings, which must not count for the next release."""
        self._waiting.clear()
        self._paired.clear()

    def _pair(self) -> None:
        if math.isnan(self._truth):
            self._waiting.clear()
        elif self._waiting and self._waiting[0].due_row == self.num_rows:
            self._waiting[0].actual = self._truth
            self._paired.append(self._waiting.popleft())


class LiveWindows:
    """Fills a ``WindowBuffer`` from a source's reports, in the declared units.

    Args:
        declared: the model's input.
        names: the signals to use: all inputs, and the target if the owner allows it.
        seconds_max: the owner's hold time, as in ``SignalTable``.
        now: the present ``uptime``, as in all methods.
    """

    def __init__(
        self, declared: SignalInput, names: frozenset[str], seconds_max: float | None, now: float
    ) -> None:
        self.declared, self.names, self.buffer = declared, names, WindowBuffer(declared)
        table = SignalTable(seconds_max, declared.hold_seconds)
        self.grid = Grid(
            names,
            declared.rate,
            max(declared.gap_seconds, PAUSE_SECONDS),
            table,
            self._add_row,
            self._interrupt,
        )
        self._stated_units: dict[str, str] | None = None
        self._conversions: dict[str, tuple[float, float]] = {}
        self._unit_problems: dict[str, str] = {}
        self.problems: Mapping[str, str] = {}
        """The names that the source cannot deliver, each with the reason."""
        self._failure = ""
        self.has_late_rows = False
        """Whether the newest rows are from a bus's backlog, and so not of the present."""
        self._missing = list(declared.signals)
        self._heard_at = self._began_at = now

    def add(self, heard: SignalsHeard, now: float) -> None:
        """Take a report."""
        self._heard_at = now
        self.problems = self.problems if heard.is_whole else heard.problems
        self._failure = "" if heard.values else heard.failure or self._failure
        self.grid.add(heard, now)
        if heard.values:
            self.has_late_rows = self.grid.has_own_clock and bool(heard.late_seconds)
        if not heard.late_seconds:
            self.grid.advance(now)
        if heard.failure:
            self._interrupt()

    def advance(self, now: float) -> None:
        """Make the rows that are due. A source with its own clock must keep reporting that."""
        self.grid.advance(now)
        if self.grid.has_own_clock and now > self._heard_at + HOLD_SECONDS:
            self._interrupt()

    def status(self, now: float) -> tuple[Status, str]:
        """Tell whether there is a full window, and else why not."""
        declared, problems = self.declared, {**self.problems, **self._unit_problems}
        if self.buffer.num_rows >= declared.window:
            return Status.OK, ""
        if self._failure:
            return Status.NO_SIGNAL, f"the source of signals is lost: {self._failure}"
        if found := [problems[name] for name in self._missing if name in problems]:
            return Status.NO_SIGNAL, found[0]
        if self._missing and now > self._began_at + HOLD_SECONDS + 1 / declared.rate:
            names = ", ".join(self._missing[:8]) + ", …" * (len(self._missing) > 8)
            return Status.NO_SIGNAL, f"there is no valid value of {names}"
        return Status.WARMING_UP, f"a window needs {declared.window / declared.rate:g} s of signals"

    def _interrupt(self) -> None:
        self._missing = list(self.declared.signals)
        self.buffer.interrupt()

    def _add_row(self, number: int, known: Mapping[str, Value]) -> None:
        if self._stated_units != self.grid.units:
            self._find_conversions()
        declared, values = self.declared, {}
        for name, (factor, offset) in self._conversions.items():
            value = as_number(known.get(name))
            if value is not None and abs(value := value * factor + offset) <= _FLOAT32_MAX:
                values[name] = value
        self._missing = [name for name in declared.signals if name not in values]
        if self._missing:
            self.buffer.interrupt()
            return
        self._began_at = -math.inf  # From now on, a missing signal is not merely late.
        truth = values.get(declared.target.signal, math.nan) if declared.target else math.nan
        row = np.array([values[name] for name in declared.signals], np.float32)
        self.buffer.add(number / declared.rate, row, float(np.float32(truth)))

    def _find_conversions(self) -> None:
        self._stated_units, self._conversions, self._unit_problems = dict(self.grid.units), {}, {}
        for name, unit in self.declared.columns.items():
            try:
                factor, offset = conversion(name, self._stated_units.get(name, ""), unit)
            except SignalError as error:
                self._unit_problems[name] = str(error)
            else:
                self._conversions[name] = factor, offset - self.declared.offsets.get(name, 0.0)
