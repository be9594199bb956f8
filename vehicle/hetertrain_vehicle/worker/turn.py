"""The length of a node's turn, and the share of its progress that is sent.

A *short* turn has a few steps, and counts in full. A *long* turn lasts until the node would
memorise its data, and only a share of it is sent (``algorithm.sent_share``). A node that brings
earlier work, because its last trip ended within a turn or its update came back, takes a short turn
to deliver that.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import Schedule
from hetertrain_core.protocol.messages import Trained
from hetertrain_vehicle.worker.unsent_work import UnsentWork


@dataclass(frozen=True, slots=True)
class Invited:
    """Train: one update of so many ``steps``, or without them at the policy's pace."""

    steps: int | None = None
    is_bounded: bool = False
    """Pause when much work waits for the link."""
    steps_max: int = 0
    """The turn may be long, with up to this many steps."""
    follows_loss: bool = False
    """As in ``Invitation``."""
    offsets_classes: bool = False
    """As in ``Invitation``."""


@dataclass(slots=True)
class Turn:
    """A node's work since its last invitation."""

    work: UnsentWork
    rules: Schedule
    invited: Invited = Invited()
    steps: int = 0
    cpu_seconds: float = 0.0
    cpu_seconds_left: float = inf
    """What the owner's daily budget still allows; the driver keeps it current."""
    is_long: bool = False
    """All unsent progress is that of a long turn, and has not been scaled down yet."""
    losses: list[float] = field(default_factory=list)
    """Those of its steps so far, if its length follows them."""
    _short_norm: float | None = None
    """The norm of that progress before the extra steps; None until they begin."""

    def begin(self, invited: Invited) -> None:
        """Take an invitation. A long turn goes on, because each reconnection brings another."""
        self.invited = invited
        if not self.is_long:
            self.steps, self.cpu_seconds, self.losses = 0, 0.0, []

    def add(self, report: Trained) -> None:
        """Count a slice of training."""
        self.steps += report.steps
        self.cpu_seconds += report.cpu_seconds
        if self.follows_loss and report.loss is not None:
            self.losses += report.losses or [report.loss] * report.steps

    def go_on(self, *, awaits_verdict: bool) -> None:
        """Prepare the next order. The turn becomes long if it is invited so, and the node has no
        earlier work, not even an update that may come back.
        """
        is_allowed = self.invited.steps_max > (self.invited.steps or 0)
        self.is_long |= is_allowed and not (self.work.has_earlier or awaits_verdict)
        if self.is_extra and self._short_norm is None:
            self._short_norm = self.work.local.progress_norm()

    def end_long(self) -> None:
        """Reduce the progress to the share that is sent. The trainer must be between two orders."""
        if (share := self.share()) < 1:
            self.work.local.scale_progress(share)
        self.is_long, self._short_norm, self.work.has_earlier = False, None, self.work.steps > 0

    @property
    def is_extra(self) -> bool:
        """Whether the next steps are beyond those of a short turn."""
        return self.is_long and self.steps >= (self.invited.steps or 0)

    @property
    def follows_loss(self) -> bool:
        """Whether the turn's loss decides on its length."""
        return self.is_long and self.invited.follows_loss

    def steps_wanted(self, examples: int) -> int:
        """Return the length of the turn as far as it is known, for a node with these examples."""
        short, most = self.invited.steps or 0, self.invited.steps_max * self.is_long
        return algorithm.long_turn_steps(examples, short, most, self.rules, self.losses)

    def steps_left(self, examples: int) -> int:
        """Return the most steps for the next order, which ends where the extra steps begin."""
        goal = self.steps_wanted(examples) if self.is_extra else self.invited.steps or 0
        return goal - self.steps

    def is_over(self, examples: int) -> bool:
        """Tell whether the turn has had its steps, or its time. A long one also ends at half of the
        owner's remaining CPU time, because an exhausted budget would hold its update for a day.
        """
        if self.is_extra and self.cpu_seconds >= self.cpu_seconds_left:
            return True
        wanted = self.steps_wanted(examples)
        return algorithm.is_turn_over(self.steps, self.work.seconds, wanted, self.rules)

    def share(self) -> float:
        """Return the share of the unsent progress that is to be sent. This reads the model."""
        if self._short_norm is None:
            return 1.0
        norm = self.work.local.progress_norm()
        return algorithm.sent_share(self.work.steps, norm, self._short_norm, self.rules)
