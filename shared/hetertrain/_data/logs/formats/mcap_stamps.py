"""Gives MCAP messages, both images and signals, the time of their capture where it is plausible.

A message's *delay* is its log time minus its stamp. Queues and stalls only add to it, so the least
delay of a series shows whether the stamps come from the recorder's clock. A series ends where the
stamps jump, as they do when a sensor's clock is set.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs.log import Samples, Signal
from hetertrain_core.base.text import printable
from hetertrain_core.protocol.signals.timing import JITTER_SECONDS

LATENCY_SECONDS_MAX = 2.0
"""The least delay of a plausible series is at most this, and at least ``-JITTER_SECONDS``."""
USUAL_DELAY_SECONDS, _WINDOW_SECONDS = (-0.05, 0.4), 5.0
"""The least delay in any such window is in this range, or else there is a warning."""
STALL_SECONDS_MAX = 60.0
"""No plausible stamp has a longer delay."""
STUCK_SECONDS = 0.1
"""A stamp that is repeated for longer has stopped, or is too coarse."""
_PARTS = (("sec", "nanosec"), ("seconds", "nanos"), ("sec", "nsec"), ("secs", "nsecs"))
"""The fields of a time in ROS 2, protobuf, Foxglove's JSON and rosbridge's JSON."""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class StampedSignal(Signal):
    """A signal whose samples are at their capture times."""

    log_times: Samples


def as_logged(signals: Sequence[Signal]) -> list[Signal]:
    """Return the signals at their log times, which no judgement of the stamps can change."""
    return [replace(s, times=s.log_times) if isinstance(s, StampedSignal) else s for s in signals]


def stamp_of(message: Any) -> int:
    """Return a message's ``header.stamp``, ``stamp`` or ``timestamp`` in nanoseconds, or 0."""
    if stamp := _get(_get(message, "header") or message, "stamp") or _get(message, "timestamp"):
        for whole, part in _PARTS:
            seconds, nanoseconds = _get(stamp, whole), _get(stamp, part)
            if type(seconds) is int and type(nanoseconds) is int:
                return min(max(seconds * 10**9 + nanoseconds, -1), 2**63 - 1)
    return 0


def _get(value: Any, name: str) -> Any:
    return value.get(name) if type(value) is dict else getattr(value, name, None)


def capture_times(topic: str, logged: Samples, stamps: Samples) -> tuple[Samples, tuple[str, ...]]:
    """Return the time of each message of one publisher, and a warning about doubtful stamps.

    Both arrays are in seconds and in the order of the file. A missing stamp is 0. Without any
    stamp, the result is ``logged`` itself.
    """
    if not stamps.any():
        return logged, ()
    times, is_good = logged.copy(), np.zeros(len(logged), bool)
    resets = np.flatnonzero(np.diff(logged) < -JITTER_SECONDS) + 1
    for first, end in pairwise([0, *resets.tolist(), len(logged)]):
        if len(good := _plausible(logged[first:end], stamps[first:end])):
            times[first:end] = _filled(logged[first:end], stamps[first:end], good)
            is_good[first + good] = True
    if is_good.all():
        return times, _doubts(topic, logged, stamps)
    which, less = ("Some", ", less the usual delay") if is_good.any() else ("The", "")
    return times, (
        f"{which} stamps of {printable(topic)} stand still or do not fit the recorder's clock, so "
        f"their messages have the log time{less}. Synchronise the clocks of sensor and recorder.",
    )


def _doubts(topic: str, logged: Samples, stamps: Samples) -> tuple[str, ...]:
    """Warn of a lasting delay, which may be the sensor's latency as well as a wrong clock."""
    count = min(int(np.ptp(logged) // _WINDOW_SECONDS), len(logged) // 2)
    least = [each.min() for each in np.array_split(logged - stamps, max(count, 1))]
    if USUAL_DELAY_SECONDS[0] <= min(least) <= max(least) <= USUAL_DELAY_SECONDS[1]:
        return ()
    return (
        f"The stamps of {printable(topic)} are used, but stay {max(map(abs, least)):.1f} s from "
        "the log time. Unless that is latency, synchronise the clocks of sensor and recorder.",
    )


def _plausible(logged: Samples, stamps: Samples) -> NDArray[np.intp]:
    """Return the indices of the stamps that are capture times on the recorder's clock."""
    firsts = np.flatnonzero(np.diff(stamps, prepend=np.inf))
    counts = np.diff(firsts, append=len(stamps))
    is_stuck = logged[firsts + counts - 1] - logged[firsts] > STUCK_SECONDS * (len(firsts) > 1)
    delays = logged - stamps
    is_near = (delays >= -LATENCY_SECONDS_MAX) & (delays <= STALL_SECONDS_MAX)
    is_set = (stamps != 0) | (logged < JITTER_SECONDS)  # A simulation's clock does start at 0.
    if not len(good := np.flatnonzero(is_near & is_set & ~is_stuck.repeat(counts))):
        return good
    steps, spans = np.diff(stamps[good]), np.diff(good)
    period = np.median(steps / spans) if len(steps) else 0
    longest = np.maximum(np.diff(logged[good]), period * spans) + JITTER_SECONDS
    firsts = np.flatnonzero(np.append(True, (steps < -JITTER_SECONDS) | (steps > longest)))
    least = np.minimum.reduceat(delays[good], firsts)
    fits = (least >= -JITTER_SECONDS) & (least <= LATENCY_SECONDS_MAX)
    good = good[fits.repeat(np.diff(firsts, append=len(good)))]
    # A stale stamp would look like a clock that was set back, and cut the drive in two.
    return good.compress(stamps[good] >= np.maximum.accumulate(stamps[good]) - JITTER_SECONDS)


def _filled(logged: Samples, stamps: Samples, good: NDArray[np.intp]) -> Samples:
    """Return the good stamps, and estimates for the others that keep the messages in order."""
    if len(good) == len(stamps):
        return stamps
    places, times = np.arange(len(logged)), logged - np.median(logged[good] - stamps[good])
    bounds, before = np.r_[-np.inf, stamps[good], np.inf], good.searchsorted(places)
    is_between = (bounds[before] < times) & (times < bounds[before + 1])
    is_between[good] = False
    return np.where(is_between, times, np.interp(places, good, stamps[good]))
