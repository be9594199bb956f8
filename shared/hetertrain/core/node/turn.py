"""The length of a node's turn, and the share of its progress that is sent.

A *short* turn has a few steps, and counts in full. A *long* turn is bounded by the node's data, and
only a share of it is sent (``algorithm.sent_share``). A node that brings earlier work, because its
last trip ended within a turn or its update came back, takes a short turn to deliver that.
"""

from __future__ import annotations

from dataclasses import dataclass

from hetertrain.core import algorithm
from hetertrain.core.node.unsent_work import UnsentWork
from hetertrain.core.recipe import Schedule


@dataclass(frozen=True, slots=True)
class Invited:
    """Train: one update of so many ``steps``, or without them at the policy's pace."""

    steps: int | None = None
    is_bounded: bool = False
    """Pause when much work waits for the link."""
    steps_max: int = 0
    """The turn may be long, with up to this many steps."""


@dataclass(slots=True)
class Turn:
    """A node's work since its last invitation."""

    work: UnsentWork
    rules: Schedule
    invited: Invited = Invited()
    steps: int = 0
    is_long: bool = False
    """All unsent progress is that of a long turn, and has not been scaled down yet."""

    def begin(self, invited: Invited) -> None:
        """Take an invitation. A long turn goes on, because each reconnection brings another."""
        self.invited = invited
        if not self.is_long:
            self.steps = 0

    def lengthen(self) -> None:
        """Make the turn long, if it is invited so and the node brings little earlier work."""
        short = self.invited.steps or 0
        self.is_long |= self.invited.steps_max > short >= self.work.steps - self.steps

    @property
    def is_extra(self) -> bool:
        """Whether the next steps are beyond those of a short turn."""
        return self.is_long and self.steps >= (self.invited.steps or 0)

    def steps_wanted(self, examples: int) -> int:
        """Return the length of the whole turn, for a node with this many examples."""
        short, most = self.invited.steps or 0, self.invited.steps_max
        return algorithm.long_turn_steps(examples, short, most * self.is_long, self.rules)

    def steps_left(self, examples: int) -> int:
        """Return the most steps for the next order, which ends where the extra steps begin."""
        goal = self.steps_wanted(examples) if self.is_extra else self.invited.steps or 0
        return goal - self.steps

    def is_over(self, examples: int) -> bool:
        """Tell whether the turn has had its steps, or its time."""
        wanted = self.steps_wanted(examples)
        return algorithm.is_turn_over(self.steps, self.work.seconds, wanted, self.rules)

    @property
    def share(self) -> float:
        """The share of the unsent progress that is to be sent."""
        return algorithm.sent_share(self.work.steps, self.rules) if self.is_long else 1.0
