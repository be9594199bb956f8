"""What vehicles have said of releases and the database does not have yet."""

from threading import Lock
from typing import NamedTuple

from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.protocol.status import MILESTONES_MAX, milestone


class HeardState(NamedTuple):
    """A heartbeat, and how it has arrived."""

    state: NodeState
    via: str
    """The gateway that has relayed it, or empty if the vehicle is connected directly."""
    is_current: bool
    """False for a last will, and for a heartbeat that a newer one has overtaken."""


class ReleaseNews:
    """A queue in which no heartbeat or last will overwrites a verdict; any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._waiting: dict[str, list[HeardState]] = {}

    def add(self, state: NodeState, via: str = "", *, is_late: bool = False) -> None:
        """Queue a heartbeat. It is unverified, so it displaces only those of its own route."""
        new = HeardState(state, via, state.is_online and not is_late)
        with self._lock:
            waiting = self._waiting.get(state.node, [])
            own = [each for each in waiting if each.via == via and _kind(each) != _kind(new)]
            kept = {id(each) for each in own[1 - MILESTONES_MAX :]}
            self._waiting[state.node] = [
                *(w for w in waiting if w.via != via or id(w) in kept),
                new,
            ]

    def peek(self) -> dict[str, list[HeardState]]:
        """Return each vehicle's heartbeats, the oldest first."""
        with self._lock:
            return dict(self._waiting)

    def forget(self, stored: dict[str, list[HeardState]]) -> None:
        """Drop what ``peek`` has returned."""
        with self._lock:
            for node, states in stored.items():
                waiting = self._waiting.pop(node, ())
                if rest := [s for s in waiting if not any(s is each for each in states)]:
                    self._waiting[node] = rest


def _kind(heard: HeardState) -> object:
    return heard.is_current, milestone(heard.state)
