"""Lets a time that restarts at each lap go on counting, so that the laps remain one drive."""

import re
from functools import partial

import numpy as np

from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.tabular.dates import cell_seconds
from hetertrain._data.logs.tabular.table_columns import Column, NumericColumn, as_texts
from hetertrain_core.protocol.signals.timing import GAP_SECONDS, JITTER_SECONDS, PAUSE_SECONDS

LAP = re.compile(
    r"(?:current)?(?:lap|runde|tour|giro|vuelta)(?:id|no|nr|num|number|index|count(?:er)?)?"
)
"""Matches the folded name of a column that numbers laps."""
_SPREAD_SECONDS = 1.5
"""Two clocks agree within this, even if one has only whole seconds."""
_SAME_LAP = 0.9


def restarts(times: Samples) -> np.ndarray:
    """Return the rows at which the time has jumped back."""
    return np.flatnonzero(np.diff(times) < -JITTER_SECONDS) + 1


def by_clock(times: Samples, column: Column) -> Samples | None:
    """Shift each run of times to where another clock has it, whose unit may be s, ms, µs or ns.

    Returns:
        None unless the clocks agree within each run, and a run continues the one before it.
    """
    firsts, seconds = np.append(0, restarts(times)), partial(cell_seconds, with_date=True)
    clock = column.values if isinstance(column, NumericColumn) else column.map(seconds, float)
    for per_second in (1, 1e3, 1e6, 1e9):
        leads = clock / per_second - times
        # A coarse clock is right just when it ticks, and behind at other times.
        most, least = np.fmax.reduceat(leads, firsts), np.fmin.reduceat(leads, firsts)
        if (most - least <= _SPREAD_SECONDS).all():
            shifts = np.round(most - most[0], 6)
            shifted: Samples = times + np.repeat(shifts, np.diff(firsts, append=len(times)))
            gaps = shifted[firsts[1:]] - shifted[firsts[1:] - 1]
            if ((gaps >= -JITTER_SECONDS) & (gaps <= PAUSE_SECONDS)).any():
                return shifted
    return None


def by_laps(times: Samples, column: Column) -> Samples | None:
    """Add the length of the earlier laps to each time. A missing lap leaves a gap.

    Returns:
        None unless each run of times is one lap, and one of them follows an earlier lap.
    """
    written, firsts = _as_laps(column), np.append(0, restarts(times))
    sizes = np.diff(firsts, append=len(times))
    laps = np.repeat(written[firsts + sizes // 2], sizes)  # A counter may lag by a few rows.
    steps, is_known = np.diff(times), np.isfinite(times)
    if (
        (laps == written).mean() < _SAME_LAP
        or not (np.diff(laps) > 0).any()
        or not (steps > 0).any()
    ):
        return None
    numbers, places = np.unique(laps[is_known], return_inverse=True)
    lengths = np.zeros(len(numbers))
    np.maximum.at(lengths, places, times[is_known])
    # A lap's first sample may lie after its start, and then the step is part of the next lap.
    period = float(np.median(steps[steps > 0]))
    starts = np.full(len(numbers), np.inf)
    np.minimum.at(starts, places, times[is_known])
    added = lengths[:-1] + np.maximum(period - starts[1:], 0) + GAP_SECONDS * (np.diff(numbers) > 1)
    shifted = np.full(len(times), np.nan)
    shifted[is_known] = times[is_known] + np.append(0, np.cumsum(added).round(6))[places]
    return shifted


def _as_laps(column: Column) -> Samples:
    """Return each row's lap: its number, or for labels such as "out" its place in the file."""
    texts = as_texts(column)
    used, firsts = np.unique(texts.codes, return_index=True)
    found = [re.search(r"\d{1,9}", texts.distinct[code]) for code in used]
    laps = np.zeros(len(texts.distinct))
    laps[used] = [int(m[0]) for m in found if m] if all(found) else firsts.argsort().argsort()
    return np.asarray(laps.take(texts.codes))
