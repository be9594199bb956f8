"""When a node's next update is due, and how many steps it trains until then.

An update is *due* when the policy's pace or a pull asks for it, but not before the node is *ready*:
it has trained for a while on the version that holds its last update (``unmerged``). Apart from
that, a full disk or a refusal *blocks* updates for some time. Times are seconds of a monotonic
clock.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.learning.policy import HOLD_SECONDS, SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.messages import UpdateOutcome, Verdict
from hetertrain_vehicle.worker.unmerged import Unmerged

SLICE_SECONDS = 0.25
"""A node orders this much training at a time. A new version interrupts it after a step."""
SLICE_VALUES_PER_SECOND, SLICE_SECONDS_MAX = 1e6, 10.0
"""A large model has longer slices, because each ends with a copy of it."""


@dataclass(frozen=True, slots=True)
class Pace:
    """The job's policy, and the time between two updates that it gives this link and model."""

    policy: SyncPolicy
    period_seconds: float


@dataclass(slots=True)
class Cadence:
    """The timing of one node's updates."""

    unmerged: Unmerged
    recipe: Recipe = RECIPE
    period_began_at: float = 0.0
    """When the last update was made, or when training began after a pause."""
    is_pulled: bool = False
    """The aggregator has asked for an update ahead of the pace."""
    fills_link: bool = False
    """The next update does not wait for a version (``algorithm.fills_link``)."""
    step_seconds: float = SLICE_SECONDS
    """The time of one step in the trainer's last report; a guess before the first."""
    _store_delay: RetryDelay = field(default_factory=RetryDelay)
    _store_at: float = 0.0
    """When to try the disk again after it did not take an update."""
    _has_sent: bool = False
    """An update was made on the present model."""
    _refused_until: float = 0.0
    """Until then, another update on the present model would be refused too."""

    @property
    def blocked_until(self) -> float:
        """No update of any kind is made before this time."""
        return max(self._store_at, self._refused_until)

    def due_at(self, pace: Pace, unsent_steps: int) -> float:
        """Return when the next update of continuous training is due."""
        steps = pace.policy.pace_steps
        is_asked = self.is_pulled or (steps is not None and unsent_steps >= steps)
        return max(self.ready_at(pace), -inf if is_asked else self._paced_at(pace))

    def ready_at(self, pace: Pace) -> float:
        """Return when the earlier updates allow the next. A pace in steps may be far shorter than
        the period, so a node with such a pace only waits for the version with its last update.
        """
        share = 0.0 if pace.policy.pace_steps else self.recipe.sending.settle_periods
        return self.unmerged.ready_at(share * pace.period_seconds, waits=not self.fills_link)

    def _paced_at(self, pace: Pace) -> float:
        """Return when the policy's pace in seconds asks for the next update."""
        has_period = pace.policy.pace_seconds is not None
        return self.period_began_at + pace.period_seconds if has_period else inf

    def slice_steps(self, pace: Pace, num_values: int, now: float) -> int:
        """Return how many steps to order at once for a model of ``num_values``. The slice ends
        when the next update is due, so that nodes which are alike stay in step.
        """
        by_size = min(num_values / SLICE_VALUES_PER_SECOND, SLICE_SECONDS_MAX)
        seconds = max(SLICE_SECONDS, by_size)
        left = max(self.ready_at(pace), self._paced_at(pace)) - now
        if 0 < left < seconds:
            seconds = left + self.step_seconds / 2
        return max(1, round(self._steps_in(seconds)))

    def steps_until_ready(self, pace: Pace, now: float) -> float:
        """Return how many steps fit before the earlier updates allow the next; may be infinite."""
        return self._steps_in(max(0.0, self.ready_at(pace) - now))

    def _steps_in(self, seconds: float) -> float:
        return seconds / max(self.step_seconds, 1e-6)

    def carried_share(self, pace: Pace, unsent_steps: int) -> float:
        """Return what is kept of the progress made while the last update was on its way; a turn's
        worth of steps at least, which is too little to drift.
        """
        delay, turn_steps = self.unmerged.delay_seconds, self.recipe.schedule.turn_steps
        seconds = self.recipe.sending.carried_periods * pace.period_seconds
        if self.fills_link or delay <= seconds or unsent_steps <= turn_steps:
            return 1.0
        return max(seconds / delay, turn_steps / unsent_steps)

    def begin_period(self, now: float) -> None:
        """Start the wait for the next update, and forget a pull."""
        self.period_began_at, self.is_pulled = now, False

    def on_update(self, now: float) -> None:
        """Note that an update was made."""
        self.begin_period(now)
        self._has_sent = True

    def on_not_stored(self, now: float) -> None:
        """Block updates for a while, and for longer after each failure of the disk in a row."""
        self._store_at = now + self._store_delay.failed()

    def on_verdict(self, verdict: Verdict, policy: SyncPolicy, now: float) -> None:
        """Block updates after a rejection, until another model arrives."""
        self._store_delay.reset()
        if verdict.outcome is UpdateOutcome.REJECTED and self._has_sent:
            # Each refusal damps the work again, which a long download must not cause twice. But the
            # version that a stepwise node holds for may be waiting for this node's update.
            self._refused_until = now + (0.0 if policy.hold_after_update else HOLD_SECONDS)

    def on_rebase(self) -> None:
        """Lift a refusal's block, because the node has moved onto another model."""
        self._has_sent, self._refused_until = False, 0.0
