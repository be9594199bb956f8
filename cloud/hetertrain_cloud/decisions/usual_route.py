"""Decides which route may speak for a vehicle, in evaluations and in releases. It does no IO.

A gateway can name any vehicle, so some decisions rest only on a vehicle's *usual route*. A route
becomes the usual one if

- it is the direct one;
- it is the shard to which the control plane's list sends the vehicle, so that a vehicle is followed
  at once when a shard is drained, lost or added;
- the vehicle has no usual route, or had one through a gateway that is expelled; or
- it has claimed the vehicle for ``ROUTE_SECONDS``, and the usual route was silent meanwhile.

Only the control plane's records make a gateway part of a shard. Its name proves nothing.
``evaluation.routes`` and ``releases.speakers`` each store the routes that follow from this.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.exchanges.shards import CellList, ranked

DIRECT = ""
"""The route of what a vehicle has delivered itself."""
ROUTE_SECONDS = RECIPE.schedule.fleet_seconds
"""A usual route holds through this much silence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownGateways:
    """What the control plane knows of the fleet's gateways. By default, all are ordinary ones."""

    listed: CellList = field(default_factory=lambda: CellList(number=0))
    """The shards that vehicles choose from. A depot is never listed."""
    shards: Mapping[str, str] = field(default_factory=dict)
    """By gateway, the shard or depot that runs it."""
    expelled: frozenset[str] = frozenset()
    """The gateways that are revoked or decommissioned."""

    def route_of(self, sender: str) -> str:
        """Return the route of a gateway or of ``DIRECT``. A shard's gateways are one route."""
        return self.shards.get(sender, sender)

    def speaks_for(
        self, node: str, sender: str, usual: str | None, contested_seconds: float = 0.0
    ) -> bool:
        """Tell whether a sender's route is a vehicle's usual one, or now becomes it.

        Args:
            node: the vehicle.
            sender: the gateway that has relayed its report, or ``DIRECT``.
            usual: its usual route so far, as ``route_of`` returns it, or None if it has none.
            contested_seconds: for how long only other routes than ``usual`` have reported it.
        """
        if sender in self.expelled:
            return False
        if self.route_of(sender) in (DIRECT, usual) or usual is None or usual in self.expelled:
            return True
        return self._is_preferred(node, sender) or contested_seconds > ROUTE_SECONDS

    def _is_preferred(self, node: str, sender: str) -> bool:
        shard = self.shards.get(sender)
        return shard is not None and any(c.name == shard for c in ranked(self.listed, node)[:1])
