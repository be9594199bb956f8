"""By which route each node's evaluation results usually come. This module does no IO.

A gateway signs for its vehicles' results, and can name any vehicle. Vehicles roam, so a result from
any route counts. But one from the node's usual route replaces it, and only that can suspend it.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass, field

from hetertrain.core.messages import CELL_NODES_MAX

DIRECT = ""
"""The route of a result that its own node has delivered."""


def route_of(sender: str, node: str) -> str:
    """Return a result's route. It is stored, so a digest stands for the gateway's name."""
    return DIRECT if sender == node else hashlib.blake2b(sender.encode(), digest_size=8).hexdigest()


@dataclass(slots=True)
class Routes:
    """Each node's usual route: the direct one if it used that lately, else its first gateway."""

    _usual: dict[str, tuple[str, float]] = field(default_factory=dict)
    """By node, the route and when it last brought a result."""
    _sizes: Counter[str] = field(default_factory=Counter)

    def hear(self, node: str, route: str, now: float) -> bool:
        """Note a result, and return whether its node has a usual route.

        A gateway is the usual route of ``CELL_NODES_MAX`` nodes at most.
        """
        before, at = self._usual.get(node, (None, now))
        is_free = before is None and self._sizes[route] < CELL_NODES_MAX
        if is_free or route in (DIRECT, before):
            self._usual[node] = route, max(at, now)
            self._sizes[route] += 1
            if before is not None:
                self._sizes[before] -= 1
        return node in self._usual

    def is_usual(self, node: str, route: str) -> bool:
        """Tell whether a route is the direct one, or the node's usual one."""
        return route == DIRECT or (node in self._usual and self._usual[node][0] == route)

    def forget_before(self, since: float) -> None:
        """Free the nodes whose usual route has brought nothing since that time."""
        self._usual = {node: each for node, each in self._usual.items() if each[1] >= since}
        self._sizes = Counter(route for route, _ in self._usual.values())
