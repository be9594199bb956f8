"""The time between a node's updates, which follows the fleet's step time.

The aggregator reads step times from heartbeats, and announces the period as ``pace_seconds`` with
each version, so agents and gateways of every release obey it. No replay depends on it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any

from hetertrain_core.learning import algorithm
from hetertrain_core.learning.policy import SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NodeState

FIRST_SECONDS = 1.0
"""The period until the step time is known. The preset's deadlines are meant for it."""
UPDATES_PER_SECOND = 100
"""What one aggregator asks for at most, where the pace is its own to choose."""
SYNC_PERIODS_MIN = 2
"""An interval between synchronisations that the job has fixed holds at least this many periods."""
SLOW_TURN_SECONDS = 1200.0
"""With its download and upload, a turn on a slow link can take a whole trip."""
TIMINGS = frozenset({"pace_seconds", "cut_seconds", "sync_seconds", "sync_deadline_seconds"})
"""The fields of a policy that can follow the step time."""


@dataclass(slots=True)
class Period:
    """One job's period."""

    timings: frozenset[str] = frozenset()
    """Those of ``TIMINGS`` that follow the step time. The others keep the policy's value."""
    tiers: Mapping[str, Tier] = field(default_factory=dict)
    seconds: float = FIRST_SECONDS
    _training: dict[str, NodeState] = field(default_factory=dict)
    """The newest heartbeat of each node that trains, or whose cell does."""
    gathers_turns: bool = False
    """Whether a version may stay open for ``gather_seconds``."""

    def on_member(self, event: NodeState | NodeGone) -> None:
        """Note a node's heartbeat, or that it is gone."""
        if isinstance(event, NodeState) and event.active and self.timings:
            self._training[event.node] = event
        else:
            self._training.pop(event.node, None)

    def advance(
        self, policy: SyncPolicy, size: int, interval_seconds: float, recipe: Recipe = RECIPE
    ) -> None:
        """Choose the period for the next version.

        Args:
            policy: the job's policy, with its own timings.
            size: the number of values in the model.
            interval_seconds: the time since the last version, or 0 if there was none.
            recipe: the numbers of the rule.
        """
        step_seconds = median_step_seconds(self._training.values(), recipe)
        if not step_seconds:
            return
        rules = recipe.sending
        wanted = algorithm.wanted_period(step_seconds, size, policy.pace_steps, rules)
        # A shorter period would end updates before the steps that the job has asked for.
        least = FIRST_SECONDS if policy.pace_steps else self._shortest_seconds(size, recipe)
        # With steps longer than the period, updates are one step apart already.
        present = max(self.seconds, min(step_seconds, interval_seconds))
        most = min(rules.growth_max * present, rules.period_seconds_max)
        if policy.sync_seconds and "sync_seconds" not in self.timings:
            most = min(most, max(policy.sync_seconds / SYNC_PERIODS_MIN, FIRST_SECONDS))
        self.seconds = round(max(least, min(wanted, most)), 2)

    def applied_to(self, policy: SyncPolicy) -> SyncPolicy:
        """Return the policy with this period. Deadlines grow with it, but never shrink: they also
        cover round trips.
        """
        if self.gathers_turns:
            return replace(policy, cut_seconds=gather_seconds(policy))
        changes: dict[str, Any] = {
            name: seconds * max(1.0, self.seconds / FIRST_SECONDS)
            for name in self.timings
            if (seconds := getattr(policy, name)) is not None
        }
        if "pace_seconds" in changes:
            changes["pace_seconds"] = self.seconds
        return replace(policy, **changes)

    def _shortest_seconds(self, size: int, recipe: Recipe) -> float:
        """Return the shortest period for which the links and the aggregator have room. The links
        behind a gateway are unknown.
        """
        states = self._training.values()
        if any(state.role == GATEWAY_ROLE for state in states):
            return FIRST_SECONDS
        tiers = (self.tiers[name] for name in {state.tier for state in states})
        rules, least = recipe.compression, recipe.sending.period_seconds_min
        airtime = max(tier.seconds_for(round(rules.enough_bytes * size)) for tier in tiers)
        needed = max(least, airtime / rules.budget_share, len(states) / UPDATES_PER_SECOND)
        return min(needed, FIRST_SECONDS)


def gather_seconds(policy: SyncPolicy) -> float:
    """Return the time between versions while a large fleet's turns overlap, so that a slow turn is
    not stale. Nobody in a turn follows versions, and each costs several passes over the model.
    """
    return SLOW_TURN_SECONDS / max(1, policy.max_lag)


def median_step_seconds(states: Iterable[NodeState], recipe: Recipe = RECIPE) -> float:
    """Return the step time of the median training node, or 0 if no node trains.

    A gateway reports its cell's median, which counts once for each of its training nodes. Of two
    middle values the lower one is taken, so only a majority can slow the fleet down. A node
    without a step time counts as one that suits the first period.
    """
    assumed = FIRST_SECONDS / recipe.sending.period_steps
    known = sorted((s.step_seconds or assumed, s.active) for s in states if s.active)
    counts = list(accumulate(active for _, active in known))
    upper_half = (s for (s, _), count in zip(known, counts, strict=True) if 2 * count >= counts[-1])
    return next(upper_half, 0.0)
