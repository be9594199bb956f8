"""What vehicles have said of releases and the database does not have yet."""

from __future__ import annotations

from threading import Lock

from hetertrain.core.messages import NodeState

WAITING_MAX = 8
"""Heartbeats of one vehicle that differ in more than figures."""


class ReleaseNews:
    """A queue in which no heartbeat or last will overwrites a verdict; any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._waiting: dict[str, list[NodeState]] = {}

    def add(self, state: NodeState) -> None:
        """Take a heartbeat."""
        with self._lock:
            others = [s for s in self._waiting.get(state.node, ()) if _gist(s) != _gist(state)]
            self._waiting[state.node] = [*others, state][-WAITING_MAX:]

    def peek(self) -> dict[str, list[NodeState]]:
        """Return each vehicle's heartbeats, the oldest first."""
        with self._lock:
            return dict(self._waiting)

    def forget(self, stored: dict[str, list[NodeState]]) -> None:
        """Drop what ``peek`` has returned."""
        with self._lock:
            for node, states in stored.items():
                waiting = self._waiting.pop(node, ())
                if rest := [s for s in waiting if not any(s is each for each in states)]:
                    self._waiting[node] = rest


def _gist(state: NodeState) -> object:
    return state.is_online, [(each.release, each.state, each.is_good) for each in state.releases]
