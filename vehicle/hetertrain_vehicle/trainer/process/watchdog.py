"""How long a vehicle waits for its trainer, and how long it pauses before it starts another.

::

    start_at --started--> loading --ready--> idle --ordered--> at work --answered--> idle
        ^                    |                                    |
        +------- failed -----+--- too late, or it ended by itself +

    idle or at work --released--> ending --ended--> start_at

A trainer that is paused takes no time: its deadline moves on when it is resumed. Time comes with
each call.
"""

import math

from hetertrain_core.base.retry import RetryDelay

USUAL_TIMES_MAX = 20.0
"""An order may take this many times as long as its steps usually do."""


class Watchdog:
    """The deadlines of one vehicle's trainers; the agent's thread owns it."""

    def __init__(self, order_seconds_min: float, load_seconds: float) -> None:
        """Any order may take ``order_seconds_min``, and loading a task ``load_seconds``.
        Infinite: there is no deadline.
        """
        self._order_seconds_min = order_seconds_min
        self._load_seconds = load_seconds
        self.start_at = 0.0
        """When the next trainer is due; infinite: there is one."""
        self.late_at = math.inf
        """When the present one has taken too long; infinite: nothing is asked of it, or it is
        paused."""
        self._left: float | None = None
        """What it has left while it is paused."""
        self.is_ready = False
        """Whether there is a trainer, and it has loaded."""
        self.is_ending = False
        """Whether the trainer was asked to end, and has not yet."""
        self._started_at = self._ready_at = 0.0
        self._delay = RetryDelay()
        self._step_seconds = 0.0

    def started(self, now: float) -> None:
        """A trainer loads its task."""
        self._started_at = now
        self.start_at, self.late_at = math.inf, now + self._load_seconds

    def ready(self, now: float) -> None:
        """It has loaded."""
        self.is_ready, self._ready_at, self.late_at = True, now, math.inf

    def ordered(self, steps: int, now: float) -> None:
        """It has an order."""
        usual = steps * self._step_seconds
        reload = 2 * (self._ready_at - self._started_at)  # Its data may have changed.
        self.late_at = now + max(self._order_seconds_min, USUAL_TIMES_MAX * usual, reload)

    def answered(self, steps: int, seconds: float) -> None:
        """It has carried out its order; it may have been paused after that."""
        self.late_at = self.late_at if self.is_ending else math.inf
        self._left = None if self._left is None else math.inf
        if steps:
            self._step_seconds = seconds / steps

    def paused(self, now: float) -> None:
        """It stands still."""
        if self._left is None:
            self._left, self.late_at = self.late_at - now, math.inf

    def resumed(self, now: float) -> None:
        """It goes on."""
        if self._left is not None:
            self.late_at, self._left = now + self._left, None

    def released(self, now: float) -> None:
        """It is to end its step, save its state and exit."""
        self.is_ready, self._left, self.is_ending = False, None, True
        self.ordered(1, now)

    def ended(self, now: float) -> None:
        """It has done so: the next may start at once."""
        self.start_at, self.late_at, self.is_ending = now, math.inf, False

    def worked_seconds(self, now: float) -> float:
        """Return how long ago the trainer was ready; 0 if it is not."""
        return now - self._ready_at if self.is_ready else 0.0

    def failed(self, now: float) -> None:
        """It is no more: the next comes after a second, then two, at most a minute."""
        self.start_at = now + self._delay.failed(self.worked_seconds(now))
        self.is_ready, self._left, self.late_at = False, None, math.inf
        self.is_ending = False

    def lateness(self) -> str:
        """Say what the trainer has not done in time: a class and a message."""
        if not (self.is_ready or self.is_ending):
            return (
                f"load_timeout: the task was not loaded within {self._load_seconds:g} s; where it "
                "needs longer, raise trainer_load_seconds"
            )
        usual = f"a step usually takes {self._step_seconds:.3g} s" if self._step_seconds else ""
        return f"step_timeout: no step ended in time; {usual or 'it was the first'}"
