"""Stale synchronous parallel (Ho et al. 2013): no vehicle gets far ahead of the slowest.

A vehicle's clock counts its updates. An update that puts it too far ahead is merged like any other,
but its verdict is withheld, and the vehicle waits for that. Nodes ask until they have a verdict, so
neither a lost message nor a restart of the aggregator leaves one waiting.
"""

from collections import Counter
from dataclasses import dataclass, field

from hetertrain_core.learning.policy import HOLD_SECONDS
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NodeState, UpdateOutcome, Verdict


@dataclass(slots=True)
class Clocks:
    """The clocks of the vehicles that train in one cell."""

    bound: int | None = None
    """How many updates a vehicle may be ahead and train on; None: any number."""
    _clocks: dict[str, int] = field(default_factory=dict)
    _num_at: Counter[int] = field(default_factory=Counter)
    """Vehicles by clock, so that finding the slowest does not walk over the fleet."""
    _withheld: dict[str, tuple[Verdict, float]] = field(default_factory=dict)
    """By vehicle, with the time in seconds at which it goes out in any case."""

    def on_heartbeat(self, state: NodeState) -> None:
        """Take a heartbeat. A vehicle that starts to train is level with the slowest."""
        if self.bound is None or not state.active or state.role == GATEWAY_ROLE:
            self.forget(state.node)
        elif state.node not in self._clocks:
            self._set(state.node, min(self._num_at, default=0))

    def forget(self, node: str) -> None:
        """Let nobody wait for a vehicle that is gone or does not train."""
        if node in self._clocks:
            self._num_at -= Counter((self._clocks.pop(node),))

    def count(self, verdict: Verdict, now: float) -> None:
        """Count an update. A refused one counts too, or one broken vehicle would stop all."""
        node = verdict.node
        self._withheld.pop(node, None)
        if node in self._clocks and verdict.outcome is not UpdateOutcome.DUPLICATE:
            self._set(node, self._clocks[node] + 1)
        if self._is_ahead(node):
            self._withheld[node] = verdict, now + HOLD_SECONDS

    def withholds(self, node: str) -> bool:
        """Tell whether a vehicle has to wait for its verdict."""
        return node in self._withheld

    def due(self, now: float) -> list[Verdict]:
        """Return the withheld verdicts that go out now."""
        waiting = self._withheld.items()
        free = [node for node, (_, until) in waiting if now >= until or not self._is_ahead(node)]
        return [self._withheld.pop(node)[0] for node in free]

    def _set(self, node: str, clock: int) -> None:
        self.forget(node)
        self._clocks[node] = clock
        self._num_at[clock] += 1

    def _is_ahead(self, node: str) -> bool:
        if self.bound is None or node not in self._clocks:
            return False
        return self._clocks[node] > min(self._num_at) + self.bound
