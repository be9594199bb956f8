"""Recognises numbers that spell a time: HHMMSS, and a spreadsheet's days."""

import math
import re
from typing import NamedTuple

import numpy as np

from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.tabular.dates import DAY_SECONDS

SPREADSHEET_DAYS, DAYS_UNTIL_1970 = (36_000, 73_000), 25_569
"""The years 1998 to 2099, as days since the end of 1899."""
_PERIODS_SECONDS = (0.01, 0.02, 0.04, 0.05, 0.1, 0.2, 0.25, 0.5, 1, 2, 3, 4, 5, 10, 15, 20, 30, 60)
_SLOW_PERIODS_SECONDS = (90, 120, 180, 300, 600, 900, 1200, 1800, 3600, 7200, 14_400)
_FAST_STEP_DAYS = 5e-4
"""In seconds, smaller steps would be over 2,000 rows a second."""
_PACKED_NAME = re.compile(r"hh?mmss([smfcz]*)")
_DAYS_NAME = re.compile("date|datum|day|excel|serial")


class TimeReading(NamedTuple):
    """A way to read a column's numbers other than as a count of seconds."""

    is_likely: bool
    is_doubtful: bool
    """Whether the numbers fit both ways."""


def stated_packing(heading: str, times: Samples) -> int:
    """Return the steps in a second if a folded heading says HHMMSS, as 1,000 for ``hhmmssmmm``.

    The result is 0 for any other heading.
    """
    if not (match := _PACKED_NAME.search(heading)):
        return 0
    has_fractions = bool((times % 1 > 0).any())
    scale: int = 10 ** len(match[1])
    # Folding drops the point of "hhmmss.ss", whose numbers may all be whole.
    return 1 if has_fractions or _fits_packed(times) else scale


def unpacked(times: Samples) -> Samples:
    """Return HHMMSS as seconds since midnight, and NaN for a number that is no such time."""
    minutes, seconds = np.divmod(times, 100)
    hours, minutes = np.divmod(minutes, 100)
    is_valid = (times >= 0) & (hours < 24) & (minutes < 60) & (seconds <= 60)
    return np.where(is_valid, np.round(3600 * hours + 60 * minutes + seconds, 6), np.nan)


def as_packed(times: Samples, first_cell: str) -> TimeReading:
    """Judge whether one signal's times are HHMMSS: those skip from 59 to 100, and a count does not.

    ``first_cell`` is the first time as it is written, with any leading zero.
    """
    if not first_cell and not (times >= 60).any():  # Within a minute, both readings are the same.
        return TimeReading(False, False)
    # Most counts fail on the sample, which saves a pass.
    if not len(times) or not all(map(_fits_packed, (times[:: len(times) // 997 + 1], times))):
        return TimeReading(False, False)
    times = times[np.isfinite(unpacked(times))]
    counted, steps = np.diff(times), np.diff(unpacked(times)) % DAY_SECONDS
    is_new_minute = np.diff(times // 100) != 0
    within = counted[~is_new_minute & (counted > 0)]
    usual = float(np.median(within)) if len(within) else math.nan
    counted, steps = counted[is_new_minute], steps[is_new_minute]
    fits = (steps <= max(2.5 * usual, 1)) & (np.abs(steps - usual) < np.abs(counted - usual))
    is_large = bool(times.max() >= 10_000)
    if fits.any() and 3 * fits.sum() >= len(fits):
        may_lack_seconds = times.max() < 2400 and not (times % 1).any()  # HHMM looks the same.
        if re.match(r"0\d{5}(?!\d)", first_cell):
            return TimeReading(True, False)
        return TimeReading(True, bool(may_lack_seconds or (not is_large and fits.sum() < 2)))
    if not len(fits) and len(within) and re.match(r"0[1-9]\d{4}(?!\d)", first_cell):
        return TimeReading(True, False)
    return TimeReading(False, is_large and usual < 60)


def _fits_packed(times: Samples) -> bool:
    """Allow for a few damaged rows."""
    return bool(100 * np.isnan(unpacked(times[np.isfinite(times)])).sum() <= len(times))


def as_days(times: Samples, heading: str) -> TimeReading:
    """Judge whether sorted times are a spreadsheet's dates, or its times of day below 1.

    Their step is then a usual number of seconds, and no round number of its own.
    """
    is_date = SPREADSHEET_DAYS[0] < times[0] <= times[-1] < SPREADSHEET_DAYS[1]
    if not is_date and not 0 <= times[0] < times[-1] < 1:
        return TimeReading(False, False)
    if is_date and _DAYS_NAME.search(heading):
        return TimeReading(True, False)
    if not len(steps := np.diff(np.unique(times))):
        return TimeReading(False, False)
    # The mean evens out rounded digits.
    step = float(steps[steps < 2.5 * np.median(steps)].mean())

    def is_one_of(periods: tuple[float, ...]) -> bool:
        return any(math.isclose(step * DAY_SECONDS, each, rel_tol=0.01) for each in periods)

    roundings = ((step, f"{step:.0e}"), (1 / step, f"{1 / step:.2e}"))
    is_round = any(math.isclose(exact, float(text), rel_tol=2e-4) for exact, text in roundings)
    if is_one_of(_PERIODS_SECONDS):
        return TimeReading(True, False)
    is_even = bool(np.ptp(steps) < 0.1 * step)
    if step < _FAST_STEP_DAYS:
        if is_round and is_even:
            return TimeReading(False, is_date)
        return TimeReading(is_date, not is_date)
    if is_even and is_one_of(_SLOW_PERIODS_SECONDS):
        return TimeReading(True, True)
    return TimeReading(False, is_date and step < 10 * _FAST_STEP_DAYS and not is_round)
