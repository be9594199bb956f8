"""Defines how long a sample is held, and where rows lie. All times are in seconds.

Row ``n`` lies at ``n / rate`` on the clock of the samples. It has each signal's latest sample up to
that time, unless that sample is invalid or older than its hold time.
"""

import math
from typing import Any

HOLD_SECONDS = 2.5
"""The default hold time, with which a signal of 1 Hz may lose a sample."""
GAP_SECONDS = 30.0
"""By default, a live trip ends when none of its signals is reported for this long."""
PAUSE_SECONDS = 300.0
"""A longer silence of all signals begins a new drive, which the split treats on its own."""
RATE_MIN, RATE_MAX = 1 / PAUSE_SECONDS, 10_000.0
JITTER_SECONDS = 0.5
"""Samples may be out of order by this much; a larger step back is a clock that was set."""
ROUNDING_SECONDS = 1e-6
"""Seconds since 1970 are not exact in binary, and a sample on the grid belongs to that row."""


def default_hold(cycle_seconds: float) -> float:
    """Return the hold time of a signal with this cycle time, which is 0 if unknown."""
    return HOLD_SECONDS * max(1.0, cycle_seconds)


def is_fresh(age: Any, hold: float) -> Any:
    """Tell whether a sample of this age, or each of an array of ages, is still held."""
    return age <= hold + ROUNDING_SECONDS


def first_row(time: float, rate: float) -> int:
    """Return the number of the first row that includes a sample taken at ``time``."""
    number = math.floor(time * rate)
    return number + (time > number / rate + ROUNDING_SECONDS)


def last_row(time: float, rate: float) -> int:
    """Return the number of the last row that is not later than ``time``."""
    return math.floor((time + ROUNDING_SECONDS) * rate)
