"""By which route each node's evaluation results usually come. This module does no IO.

A gateway signs for its vehicles' results, and can name any vehicle. Vehicles roam, so a result from
any route counts. But one from the node's usual route replaces it, and only that can suspend it.
``usual_route`` decides which route that is, and this module remembers it for one job.
"""

import hashlib
from collections import Counter
from dataclasses import dataclass, field

from hetertrain_cloud.decisions.usual_route import DIRECT, KnownGateways
from hetertrain_core.protocol.messages import CELL_NODES_MAX


def route_of(sender: str, node: str) -> str:
    """Return a result's route. It is stored, so a digest stands for the gateway's name."""
    return DIRECT if sender == node else _digest(sender)


def _digest(gateway: str) -> str:
    return hashlib.blake2b(gateway.encode(), digest_size=8).hexdigest()


@dataclass(slots=True)
class Routes:
    """Each node's usual route. A silent one is forgotten, so no other has to contest it."""

    _usual: dict[str, tuple[str, float]] = field(default_factory=dict)
    """By node, the route and when it last brought a result."""
    _sizes: Counter[str] = field(default_factory=Counter)
    _gateways: KnownGateways = field(default_factory=KnownGateways)
    _names: dict[str, str] = field(default_factory=lambda: {DIRECT: DIRECT})
    """By route, the senders that ``_gateways`` can tell from an ordinary gateway."""

    def follow(self, gateways: KnownGateways) -> None:
        """Take what the control plane knows, and free the nodes of the expelled gateways."""
        known = (*gateways.shards, *gateways.expelled)
        self._gateways, self._names = gateways, {DIRECT: DIRECT} | {_digest(n): n for n in known}
        expelled = set(map(_digest, gateways.expelled))
        self._keep({node: each for node, each in self._usual.items() if each[0] not in expelled})

    def hear(self, node: str, route: str, now: float) -> bool:
        """Note a result, and return whether its node has a usual route.

        A gateway is the usual route of ``CELL_NODES_MAX`` nodes at most.
        """
        before, at = self._usual.get(node, (None, now))
        usual = None if before is None else self._gateways.route_of(self._sender(before))
        has_room = route in (DIRECT, before) or self._sizes[route] < CELL_NODES_MAX
        if has_room and self._gateways.speaks_for(node, self._sender(route), usual):
            self._usual[node] = route, max(at, now)
            self._sizes[route] += 1
            if before is not None:
                self._sizes[before] -= 1
        return node in self._usual

    def _sender(self, route: str) -> str:
        """Return the name behind a route. An ordinary gateway gets one that no node can have."""
        return self._names.get(route, f"#{route}")

    def is_usual(self, node: str, route: str) -> bool:
        """Tell whether a route is the direct one, or the node's usual one."""
        return route == DIRECT or (node in self._usual and self._usual[node][0] == route)

    def forget_before(self, since: float) -> None:
        """Free the nodes whose usual route has brought nothing since that time."""
        self._keep({node: each for node, each in self._usual.items() if each[1] >= since})

    def _keep(self, usual: dict[str, tuple[str, float]]) -> None:
        self._usual, self._sizes = usual, Counter(route for route, _ in usual.values())
