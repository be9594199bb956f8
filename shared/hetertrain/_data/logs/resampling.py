"""Puts raw samples on an even grid. A row holds only what was known at its time."""

import hashlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from hetertrain._data.logs.drives import DrivePart
from hetertrain._data.logs.log import Rows, Samples, Signal
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.timing import (
    JITTER_SECONDS,
    PAUSE_SECONDS,
    ROUNDING_SECONDS,
    first_row,
    is_fresh,
    last_row,
)

JUMPS_MAX = 1_000
VALUES_MAX = 50_000_000
"""Rows times signals, of one file."""
_TIME_MAX = 1e11
_DIGEST_CHANGES = 8
"""Many drives begin with the same values, so a digest covers this many changes of them."""

Series = tuple[Samples, Samples]


class Stretch(NamedTuple):
    """Rows without a gap."""

    part: int
    """Its index in the result of ``parts_of``."""
    start: float
    num_rows: int


def resample(
    signals: Sequence[Signal], rate: float, holds: Sequence[float]
) -> tuple[list[Stretch], Rows]:
    """Return the stretches in which all signals are known, and their rows one after the other.

    Rows lie at multiples of ``1 / rate``. Each has every signal's latest sample, which may be as
    many seconds old as ``holds`` says for that signal.

    Raises:
        LogError: the rows would be over ``VALUES_MAX``, or the signals' clocks disagree.
    """
    drives = [
        (range(first_row(began, rate), last_row(ended, rate) + 1), run)
        for run in _runs(signals)
        for began, ended in _spans(run)
    ]
    if sum(len(ticks) for ticks, _ in drives) * len(signals) > VALUES_MAX:
        raise LogError(f"at {rate:g} Hz it gives more than {VALUES_MAX:,} values: lower the rate")
    stretches, blocks = [], []
    for part, (ticks, run) in enumerate(drives):
        grid = np.arange(ticks.start, ticks.stop) / rate
        rows, is_known = _rows(run, grid, holds)
        edges = np.flatnonzero(np.diff(is_known, prepend=False, append=False)).tolist()
        for first, end in zip(edges[::2], edges[1::2], strict=True):
            stretches.append(Stretch(part, float(grid[first]), end - first))
        blocks.append(rows if is_known.all() else rows[is_known])
    empty = np.empty((0, len(signals)), np.float32)
    return stretches, blocks[0] if len(blocks) == 1 else np.concatenate([empty, *blocks])


def parts_of(signals: Sequence[Signal], clock_start: float) -> list[DrivePart]:
    """Describe the parts between long pauses and jumps back in time, for the split."""
    parts = []
    for run in _runs(signals):
        for began, ended in _spans(run):
            cuts = [slice(t.searchsorted(began), t.searchsorted(ended, "right")) for t, _ in run]
            own = [
                (times[cut], values[cut]) for (times, values), cut in zip(run, cuts, strict=True)
            ]
            period = (ended - began) / max(1, *(len(times) - 1 for times, _ in own))
            parts.append(DrivePart(began, ended, period, _digest(own, began), clock_start))
    return parts


def runs_with_rows(signals: Sequence[Signal]) -> Iterator[tuple[int, list[tuple[Samples, ...]]]]:
    """Yield the samples between jumps back in time, with the number of ``parts_of`` that they span.

    Each signal has its sorted times, its values, and their positions in the file or -1.
    """
    rows = [
        replace(s, values=np.full(len(s.times), -1 if s.rows is None else s.places, np.float64))
        for s in signals
    ]
    for run, places in zip(_runs(signals), _runs(rows), strict=True):
        yield len(list(_spans(run))), [(*s, p) for s, (_, p) in zip(run, places, strict=True)]


def _digest(run: list[Series], began: float) -> str:
    """Hash the first values and changes of the signals, in any order. It must never change."""
    starts: list[tuple[int, str]] = []
    changes: list[tuple[int, str]] = []
    for times, values in (each for each in run if len(each[0])):
        rows = _first_changes(values[:256])
        rows = rows if len(rows) == _DIGEST_CHANGES else _first_changes(values)
        pairs = ((times.item(n), values.item(n)) for n in (0, *rows))
        first, *rest = [(round((time - began) * 1000), f"{value:.6g}") for time, value in pairs]
        starts.append(first)
        changes += rest
    moments = sorted({milliseconds for milliseconds, _ in changes})[:_DIGEST_CHANGES]
    samples = sorted(starts + [each for each in changes if each[0] in moments])
    text = " ".join(f"{milliseconds}:{value}" for milliseconds, value in samples)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _first_changes(values: Samples) -> list[int]:
    is_new = (values[1:] != values[:-1]) & ~np.isnan(values[1:])
    return [each + 1 for each in is_new.nonzero()[0][:_DIGEST_CHANGES].tolist()]


def _rows(run: list[Series], grid: Samples, holds: Sequence[float]) -> tuple[Rows, np.ndarray]:
    columns = np.empty((len(run), len(grid)), np.float32)
    is_known, late = np.ones(len(grid), bool), grid + ROUNDING_SECONDS
    before: tuple[Samples | None, float] = (None, 0.0)
    for column, ((times, values), hold) in enumerate(zip(run, holds, strict=True)):
        if times is not before[0] or hold != before[1]:  # Signals of one message share them.
            latest, before = _latest(times, late), (times, hold)
            is_known &= (latest >= 0) & is_fresh(grid - times[latest], hold)
        with np.errstate(over="ignore"):
            columns[column] = values.take(latest)
    return np.ascontiguousarray(columns.T), is_known & np.isfinite(columns).all(0)


def _latest(times: Samples, moments: Samples) -> np.ndarray:
    """Return the index of the last of the sorted ``times`` up to each moment, or -1.

    Many tables are evenly spaced, and checking a guess is quicker than a search.
    """
    period = max((times[-1] - times[0]) / max(1, len(times) - 1), ROUNDING_SECONDS)
    latest: np.ndarray = ((moments - times[0]) / period).clip(0, len(times) - 1).astype(np.intp)
    is_wrong = (times.take(latest) > moments) | (times.take(latest + 1, mode="clip") <= moments)
    latest[is_wrong] = np.searchsorted(times, moments[is_wrong], "right") - 1
    return latest


def _runs(signals: Sequence[Signal]) -> list[list[Series]]:
    """Cut the signals where their clock was set back; return those parts that all of them have."""
    if all(map(_is_in_order, {id(each.times): each.times for each in signals}.values())):
        return [[(each.times, each.values) for each in signals]]
    signals = [_dated(each) for each in signals]
    if not all(len(each.times) for each in signals):
        return []
    cuts = [np.flatnonzero(np.diff(each.times) < -JITTER_SECONDS) + 1 for each in signals]
    if max(map(len, cuts)) > JUMPS_MAX:
        raise LogError(f"its time jumps back more than {JUMPS_MAX:,} times: sort it by time")
    if len(set(map(len, cuts))) > 1:
        places = [rows for each in signals if (rows := each.places) is not None]
        if len(places) < len(signals):  # A guess at which parts belong together would mix drives.
            raise LogError("its time jumps back for some signals only: split it at the jump")
        jumps = np.unique(np.concatenate([p[cut] for p, cut in zip(places, cuts, strict=True)]))
        cuts = [np.searchsorted(each, jumps) for each in places]
    parts = (_parts(each, cut.tolist()) for each, cut in zip(signals, cuts, strict=True))
    return [list(run) for run in zip(*parts, strict=True) if all(len(times) for times, _ in run)]


def _is_in_order(times: Samples) -> bool:
    is_dated = len(times) and -_TIME_MAX < times[0] <= times[-1] < _TIME_MAX
    return bool(is_dated and (times[1:] >= times[:-1]).all())


def _dated(signal: Signal) -> Signal:
    """Drop the samples whose time cannot be one."""
    if (keep := np.abs(signal.times) < _TIME_MAX).all():
        return signal
    rows = None if (places := signal.places) is None else places[keep]
    return replace(signal, times=signal.times[keep], values=signal.values[keep], rows=rows)


def _parts(signal: Signal, cuts: list[int]) -> Iterator[Series]:
    for first, end in pairwise([0, *cuts, len(signal.times)]):
        times, values = signal.times[first:end], signal.values[first:end]
        if (times[1:] < times[:-1]).any():
            order = np.argsort(times, kind="stable")
            times, values = times[order], values[order]
        yield times, values


def _spans(run: list[Series]) -> Iterator[tuple[float, float]]:
    """Yield the first and last time between long pauses, so that a pause costs no memory."""
    spans: list[tuple[float, float]] = []
    for times in {id(times): times for times, _ in run}.values():
        # They are in order, so every 64th tells whether all of them need a look.
        may_pause = np.diff(times[::64], append=times[-1]).max() > PAUSE_SECONDS
        pauses = np.flatnonzero(np.diff(times if may_pause else times[:1]) > PAUSE_SECONDS)
        firsts, lasts = times[np.append(0, pauses + 1)], times[np.append(pauses, -1)]
        spans += zip(firsts.tolist(), lasts.tolist(), strict=True)
    spans.sort()
    began, ended = spans[0]
    for first, last in (*spans, (math.inf, math.inf)):
        if first - ended > PAUSE_SECONDS:
            yield began, ended
            began = first
        ended = max(ended, last)
