"""Whether and when a gateway whose cloud is out of reach makes versions for its own cell.

Their rhythm is that of the cloud's cuts, counted from the last one it made: enough nodes' updates,
or a time since the first. ``updates.local_merge`` makes the model itself.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.aggregation.queue import LocalStep
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.policy import SyncPolicy
from hetertrain_edge.updates.gateway import Gateway
from hetertrain_edge.updates.local_merge import BYTES_PER_VALUE

AFTER_SECONDS = 30.0


@dataclass(slots=True)
class LocalVersions:
    """What has happened in the cell since the last local version."""

    after_seconds: float | None = None
    """How long the cloud must have been out of reach; None: no local versions are made."""
    bytes_max: float | None = field(default=None, kw_only=True)
    """The memory that they may take. With None, the operator wants them in any case."""
    are_chained: bool = field(default=False, kw_only=True)
    """Whether their updates go to the cloud as chains."""
    number: int = 0
    """Of the newest one on the cloud's present version; 0: there is none."""
    _nodes: set[str] = field(default_factory=set)
    """Who has worked since."""
    _first_at: float = math.inf

    def obstacle(self, size: int) -> str:
        """Say why a model of ``size`` values gets no local versions; empty: it gets them."""
        if self.after_seconds is None:
            return "local_versions is off"
        if self.bytes_max is None:
            return ""
        if BYTES_PER_VALUE * size > self.bytes_max:
            return f"local versions need {BYTES_PER_VALUE * size >> 20} MiB of memory to spare"
        return "" if self.are_chained else "this job or form of forwarding has no chains"

    def begin_at(self, machine: Gateway, down_since: float | None) -> float:
        """Return when local versions begin in this outage; infinite if they do not."""
        if self.after_seconds is None or down_since is None or self.obstacle(machine.gate.size):
            return math.inf
        return down_since + self.after_seconds

    def step(self, machine: Gateway, turns: Turns, *, have_begun: bool) -> LocalStep:
        """Return the step of an update that arrives now, by the cloud's rules for its divisor."""
        members, rules, fleet = machine.members, machine.recipe.server_step, turns.fleet_size
        is_chained, span = self.are_chained and have_begun, 0
        if turns.is_apart:
            schedule = machine.recipe.schedule
            nodes = fleet * algorithm.turn_share(members.crowd, fleet, rules.fleet_share, schedule)
            span = is_chained * algorithm.chain_span(turns.roster.size, fleet, rules.turn_span)
        elif machine.weights.fleet_share:
            nodes = members.num_active
        else:
            nodes = machine.policy.nodes_for_cut(members.num_active)
        return LocalStep(round(16 * max(nodes, 1)) / 16, span, is_chained)

    def worked(self, nodes: Iterable[str], now: float) -> None:
        """Note whose updates were collected."""
        self._nodes.update(nodes)
        if self._nodes:
            self._first_at = min(self._first_at, now)

    def due_at(self, policy: SyncPolicy, num_active: int) -> float:
        """Return when to make the next one, once they have begun; infinite without new work."""
        is_enough = len(self._nodes) >= policy.nodes_for_cut(num_active)
        return self._first_at if is_enough else self._first_at + policy.cut_seconds

    def forget_work(self) -> None:
        """Start counting updates again."""
        self._nodes.clear()
        self._first_at = math.inf
