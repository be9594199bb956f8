"""When a node sends its heartbeat: at a fixed period while it works, and with exponential backoff
while it rests and has nothing new to say.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from hetertrain.core.messages import Need, NodeState
from hetertrain.core.turns import QUIET_SECONDS

_NO_NUMBERS = str.maketrans("", "", "0123456789.,-")


@dataclass(slots=True)
class Heartbeat:
    """The schedule of one node's heartbeats."""

    least_seconds: float
    due_at: float = 0.0
    _sent_at: float = -inf
    _news_at: float = 0.0
    _said: object = None

    def notice(self, state: NodeState) -> None:
        """Bring a resting node's next heartbeat forward if it has news."""
        soonest = self._sent_at + self.least_seconds
        if self.due_at > soonest and _rests(state) and _gist(state) != self._said:
            self.due_at = soonest

    def send(self, state: NodeState, asked_seconds: float, now: float) -> float:
        """Note a heartbeat; return the seconds until the next, at least those asked for."""
        seconds = max(self.least_seconds, asked_seconds)
        gist = _gist(state) if _rests(state) else None
        if gist is None or gist != self._said:
            self._said, self._news_at = gist, now
        seconds = max(seconds, min(now - self._news_at, QUIET_SECONDS))
        self._sent_at, self.due_at = now, now + seconds
        return seconds


def _rests(state: NodeState) -> bool:
    return not state.follows or state.need == Need.REPAIR


def _gist(state: NodeState) -> object:
    """Leave out what changes all the time: counters, and the values of signals."""
    texts = (state.doing, state.waiting_for, state.failure, *(each.why for each in state.releases))
    return (
        [text.translate(_NO_NUMBERS) for text in texts],
        [(r.release, r.state, r.is_good, r.reports.bit_length()) for r in state.releases],
        (state.need, state.invitation, state.backlog_updates, state.measured),
        dict(state.refused_jobs),
    )
