"""Spreads a fleet's turns evenly over time, when more nodes are due than the job can use.

Each cell has a token bucket, which fills at the cell's share of ``algorithm.turns_per_second``.
That share is its part of the nodes that can train now, so the shares add up to one.
"""

from dataclasses import dataclass
from math import inf

RETELL_FACTOR = 1.25
"""Gateways learn how many nodes can train when that number has changed by this factor."""
RETELL_NODES, RETELL_SECONDS = 8, 600.0
"""A change by fewer nodes waits this long after the last. Otherwise most arrivals, departures and
moves in a small fleet would be a message to every gateway."""


@dataclass(slots=True)
class AdmissionBucket:
    """A token bucket whose rate may change. It starts full, and a turn takes one token."""

    _per_second: float = 0.0
    _capacity: float = inf
    _tokens: float = inf
    _filled_at: float = 0.0

    @property
    def opens_at(self) -> float:
        """When the next turn may begin, at the present rate."""
        if self._tokens >= 1:
            return -inf
        return self._filled_at + (1 - self._tokens) / self._per_second if self._per_second else inf

    def set_rate(self, per_second: float, capacity: int, now: float) -> None:
        """Admit this many turns a second from now on, and at most ``capacity`` at once."""
        self._fill(now)
        self._per_second, self._capacity = per_second, capacity
        self._tokens = min(self._tokens, capacity)

    def admit(self, now: float) -> bool:
        """Take a token if there is one; return whether a turn may begin."""
        if now < self.opens_at:
            return False
        self._fill(now)
        self._tokens -= 1
        return True

    def _fill(self, now: float) -> None:
        gained = max(0.0, now - self._filled_at) * self._per_second
        self._tokens, self._filled_at = min(self._tokens + gained, self._capacity), now


@dataclass(slots=True)
class Headcount:
    """How many nodes can train, as gateways are told."""

    told: int = 0
    due_at: float = inf
    """When to ``update`` again, because a change waits."""
    _told_at: float = -inf

    def update(self, actual: int, now: float) -> None:
        """Take the present number."""
        self.due_at = inf
        if retold(self.told, actual) == self.told:
            return
        if abs(actual - self.told) < RETELL_NODES and now < self._told_at + RETELL_SECONDS:
            self.due_at = self._told_at + RETELL_SECONDS
        else:
            self.told, self._told_at = actual, now


def retold(told: int, actual: int) -> int:
    """Return the count to tell gateways. It lags, because each change is a message to them all."""
    return told if told / RETELL_FACTOR < actual < told * RETELL_FACTOR else actual
