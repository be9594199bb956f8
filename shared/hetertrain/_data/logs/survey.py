"""What a set of logs holds: signals, rates, ranges and gaps. Only one file's samples are held."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hetertrain._data.logs.log import Log, Samples, Signal
from hetertrain._data.logs.precision import precision_warnings
from hetertrain._data.logs.rival_files import FileSpan, rivals
from hetertrain_core.protocol.signals.timing import JITTER_SECONDS, PAUSE_SECONDS, is_fresh
from hetertrain_core.protocol.signals.units import standard_unit

PERIODS_MAX = 3.0
"""A gap of more than this many usual periods is left out of the rate, and interrupts the plot."""
PLOTTED_MAX = 36
_PROBES, _COVERED_MAX = 64, 100_000
"""So many samples are kept of so many signals in all files, to compare the files."""


@dataclass(slots=True)
class SignalSurvey:
    """One signal in all files. ``outline`` and ``gaps`` are on the ``LogSurvey``'s time axis."""

    name: str
    unit: str
    files: int = 0
    samples: int = 0
    low: float = math.inf
    high: float = -math.inf
    total: float = 0.0
    periods: int = 0
    """The usual steps between two samples; they took ``seconds``."""
    seconds: float = 0.0
    num_gaps: int = 0
    """Silences that exceed the signal's default hold time, and so end a trip."""
    longest_gap_seconds: float = 0.0
    outline: list[Samples] = field(default_factory=list)
    """For each file, rows of time, lowest and highest value; NaN interrupts the line."""
    gaps: list[tuple[float, float]] = field(default_factory=list)
    """Start and length of each file's longest gaps."""

    def figures(self) -> dict[str, Any]:
        """Return it as JSON; what is unknown is None."""
        return {
            "name": self.name,
            "unit": self.unit,
            "files": self.files,
            "samples": self.samples,
            "rate_hz": self.periods / self.seconds if self.seconds else None,
            "min": self.low if self.samples else None,
            "mean": self.total / self.samples if self.samples else None,
            "max": self.high if self.samples else None,
            "gaps": self.num_gaps,
            "longest_gap_seconds": self.longest_gap_seconds,
        }


class _Axis:
    """Maps a file's times to seconds from ``offset`` on, without its long pauses."""

    def __init__(self, times: Sequence[Samples], offset: float) -> None:
        ends = [(each.min(), each.max()) for each in times]
        firsts = (each[np.diff(np.floor(each), prepend=np.inf) != 0] for each in times)
        self._ticks = ticks = np.unique(np.concatenate([*ends, *firsts]))
        steps = np.diff(ticks)
        # More samples may follow a tick within its second, so a pause keeps that one.
        self._removed = np.append(0, np.cumsum(np.where(steps > PAUSE_SECONDS, steps - 1, 0)))
        self.start, self._offset = float(ticks[0]), offset
        self.seconds = float(ticks[-1] - ticks[0] - self._removed[-1])

    def __call__(self, times: Samples) -> Samples:
        before = np.maximum(np.searchsorted(self._ticks, times, "right") - 1, 0)
        removed: Samples = self._removed[before]
        return times - self.start - removed + self._offset


@dataclass(slots=True)
class LogSurvey:
    """Adds up logs. Its time axis has them one after the other."""

    points: int = 0
    """Of one signal's outline in one file; 0: none is kept."""
    signals: dict[tuple[str, str], SignalSurvey] = field(default_factory=dict)
    """By name and unit."""
    files: list[dict[str, Any]] = field(default_factory=list)
    seconds: float = 0.0
    plotted: list[SignalSurvey] = field(default_factory=list)
    """The first ``PLOTTED_MAX`` signals with samples."""
    assumptions: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Each sentence about the files, as JSON with the files that it concerns."""
    left_out: dict[tuple[str, str], dict[str, Any]] = field(default_factory=dict)
    """Each column that gives no signal, as JSON with the reason and the files."""

    coverage: dict[str, list[FileSpan]] = field(default_factory=dict)
    """The first files that have each signal."""

    def rival_names(self) -> list[str]:
        """Return the qualified names of the signals that differ between the files of sensors."""
        by_files = defaultdict[tuple[FileSpan, ...], list[str]](list)
        for signal, files in self.coverage.items():
            by_files[tuple(files)].append(signal)
        found = ((rivals(files, own)[1], own) for files, own in by_files.items())
        return [
            f"{each}.{name}" for qualifiers, own in found for each in qualifiers for name in own
        ]

    def add(self, name: str, log: Log, signals: dict[str, Signal]) -> None:
        """Add a file, with those of its signals that are to be shown, by name."""
        lost = precision_warnings(
            (s.name if log.sources else key, s.values) for key, s in signals.items()
        )
        for column, reason in log.left_out.items():
            entry = {"column": column, "reason": reason, "files": []}
            self.left_out.setdefault((column, reason), entry)["files"].append(name)
        respelt = _respelt_units(signals.values())
        for text in dict.fromkeys((*log.assumptions, *log.warnings, *lost, *respelt)):
            new = {"text": text, "is_warning": text in log.warnings or text in lost, "files": []}
            self.assumptions.setdefault(text, new)["files"].append(name)
        known = {key: _known(each) for key, each in signals.items()}
        times = [each for each, _ in known.values() if len(each)]
        axis = _Axis(times, self.seconds) if times else None
        if times and len(self.files) * len(self.coverage) < _COVERED_MAX:
            self._add_coverage(name, log.clock_start, known)
        for key, (own, values) in known.items():
            unit = signals[key].unit
            found = self.signals.setdefault((key, unit), SignalSurvey(key, unit))
            if axis is not None and len(own):
                self._add_signal(found, own, values, axis, signals[key].hold_seconds)
        self.files.append(
            {
                "file": name,
                "start": axis and axis.start,
                "seconds": axis.seconds if axis else 0.0,
                "signals": len(times),
                "time_jumps_back": any((np.diff(each) < -JITTER_SECONDS).any() for each in times),
                "skipped_rows": log.skipped_rows,
                "skipped_cells": log.skipped_cells,
            }
        )
        self.seconds += axis.seconds if axis else 0.0

    def _add_coverage(
        self, name: str, clock_start: float, known: dict[str, tuple[Samples, Samples]]
    ) -> None:
        probes = {}
        for key, (times, values) in known.items():
            if len(times):
                rows = np.linspace(0, len(times) - 1, min(len(times), _PROBES)).astype(int)
                rows = rows[np.argsort(times[rows])]
                probes[key] = times[rows] + clock_start, values[rows]
        began, ended = min(t[0] for t, _ in probes.values()), max(t[-1] for t, _ in probes.values())
        period = (ended - began) / max(len(times) for times, _ in known.values())
        coverage = FileSpan(name, began, ended, period, probes.__getitem__)
        for key in probes:
            self.coverage.setdefault(key, []).append(coverage)

    def _add_signal(
        self, found: SignalSurvey, times: Samples, values: Samples, axis: _Axis, hold: float
    ) -> None:
        if not found.samples and self.points and len(self.plotted) < PLOTTED_MAX:
            self.plotted.append(found)
        found.files += 1
        found.samples += len(values)
        found.low = min(found.low, float(values.min()))
        found.high = max(found.high, float(values.max()))
        found.total += float(values.sum())
        steps = np.diff(times)
        usual = float(np.median(steps[steps > 0])) if (steps > 0).any() else 0.0
        is_gap = ~is_fresh(steps, hold)
        is_period = (~is_gap | (steps <= PERIODS_MAX * usual)) & (steps >= -JITTER_SECONDS)
        found.periods += int(is_period.sum())
        found.seconds += float(steps[is_period].sum())
        found.num_gaps += int(is_gap.sum())
        longest = float(steps[is_gap].max(initial=0))
        found.longest_gap_seconds = max(found.longest_gap_seconds, longest)
        if any(found is each for each in self.plotted):
            places = axis(times)
            gaps = _longest(is_gap, steps, self.points)
            found.gaps += zip(places[gaps].tolist(), np.diff(places)[gaps].tolist(), strict=True)
            breaks = _longest(~is_period, steps, self.points) + 1
            found.outline.append(_outline(places, values, breaks, self.points))


def _respelt_units(signals: Iterable[Signal]) -> list[str]:
    """Say how units in unusual capitals or with spaces are understood, since case can matter."""
    pairs = {(each.unit, standard_unit(each.unit)) for each in signals}
    return [
        f"The unit {unit!r} is read as {standard}."
        for unit, standard in sorted(pairs)
        if unit != standard and unit.isascii() and (not unit.islower() or " " in unit)
    ]


def _known(signal: Signal) -> tuple[Samples, Samples]:
    is_known = np.isfinite(signal.values) & np.isfinite(signal.times)
    if is_known.all():
        return signal.times, signal.values
    return signal.times[is_known], signal.values[is_known]


def _longest(is_chosen: np.ndarray, steps: Samples, count: int) -> np.ndarray:
    places = np.flatnonzero(is_chosen)
    return np.sort(places[np.argsort(-np.abs(steps[places]))[:count]])


def _outline(times: Samples, values: Samples, breaks: np.ndarray, points: int) -> Samples:
    """Thin samples out, but keep each extreme: a single spike must show."""
    firsts = np.union1d(np.arange(0, len(times), math.ceil(len(times) / points)), breaks)
    extremes = (each.reduceat(values, firsts) for each in (np.minimum, np.maximum))
    rows = np.column_stack((times[firsts], *extremes))
    return np.insert(rows, [*np.searchsorted(firsts, breaks), len(rows)], np.nan, axis=0)
