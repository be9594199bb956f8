"""Counts each caller's calls in a leaky bucket, in the memory of one process."""

import math
import time
from collections import OrderedDict
from collections.abc import Callable
from threading import Lock

CALLERS_MAX = 10_000


class Limiter:
    """Limits how often each caller may do something. Only the latest callers are remembered."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = Lock()
        self._levels: OrderedDict[tuple[str, str], tuple[float, float]] = OrderedDict()
        """How much of the limit is used up, and when that was; it falls evenly with time."""

    def take(self, kind: str, caller: str, limit: int, seconds: float) -> int:
        """Count a call, ``limit`` of which are free in ``seconds``; return 0, or how many seconds
        to wait. A call that has to wait does not count, so that a user who keeps trying gets in.
        """
        now, key = self._clock(), (kind, caller)
        with self._lock:
            level, at = self._levels.pop(key, (0.0, now))
            level = max(0.0, level - (now - at) * limit / seconds)
            wait_seconds = math.ceil(round((level + 1 - limit) * seconds / limit, 3))
            self._levels[key] = (level if wait_seconds > 0 else level + 1, now)
            if len(self._levels) > CALLERS_MAX:
                self._levels.popitem(last=False)
        return max(0, wait_seconds)

    def longest_wait(self, kind: str, limit: int, seconds: float) -> int:
        """Return the most seconds that ``take`` would tell any caller to wait; count nothing."""
        now = self._clock()
        with self._lock:
            levels = [each for key, each in self._levels.items() if key[0] == kind]
        waits = ((level + 1 - limit) * seconds / limit - (now - at) for level, at in levels)
        return max(0, math.ceil(round(max(waits, default=0.0), 3)))

    def forget(self, kind: str) -> None:
        """Take back all calls of a kind."""
        with self._lock:
            for key in [key for key in self._levels if key[0] == kind]:
                del self._levels[key]

    def give_back(self, kind: str, caller: str) -> None:
        """Take back one call that was counted."""
        with self._lock:
            if (kind, caller) in self._levels:
                level, at = self._levels[kind, caller]
                self._levels[kind, caller] = (max(0.0, level - 1), at)
