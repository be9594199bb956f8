"""What a vehicle's trainer is doing. The worker, the driver and the supervisor share one slot.

A trainer has one order at a time, and answers each with one report. Its presence and its activity
are separate, because an idle vehicle's trainer may still report while it is being ended.

The worker's order to train is open from ``open_command`` until ``close_command``. It may be
``waiting`` for part of that time: while the vehicle rests, or the trainer is absent or busy with
other work.
"""

from dataclasses import dataclass
from enum import Enum, auto

from hetertrain_core.protocol.messages import TrainCommand


class TrainerPresence(Enum):
    """Whether there is a trainer that takes orders."""

    LOADING = auto()
    """The next trainer has not loaded its task yet, or has not been started."""
    READY = auto()
    FAILED = auto()


class Activity(Enum):
    """The order that the trainer is carrying out."""

    IDLE = auto()
    TRAINING = auto()
    EVALUATING = auto()
    BUILDING = auto()
    """It writes the task's initial weights, which a download uses as its base."""


@dataclass(slots=True)
class TrainerSlot:
    """The place of one vehicle's trainers, which follow each other."""

    presence: TrainerPresence = TrainerPresence.READY
    activity: Activity = Activity.IDLE
    has_open_order: bool = False
    """While this is set, the local vector belongs to the trainer, and the worker only waits."""
    is_interrupted: bool = False
    """The open order was asked to end at the next step boundary."""
    waiting: TrainCommand | None = None
    """The open order, until the trainer is given it."""
    holds_other_model: bool = False
    """The last order replaced the trainer's weights with a candidate or the initial ones."""

    @property
    def is_free(self) -> bool:
        """Whether the trainer can take an order now."""
        return self.presence is TrainerPresence.READY and self.activity is Activity.IDLE

    def open_command(self) -> None:
        """Note that the worker has ordered training."""
        assert not self.has_open_order, "the worker has one order at a time"
        self.has_open_order = True

    def close_command(self) -> None:
        """Note that the worker's order was answered, or was lost with its trainer."""
        self.has_open_order = self.is_interrupted = False

    def begin(self, activity: Activity) -> None:
        """Note that the trainer is given an order."""
        assert self.is_free, f"a trainer that is {self.presence}, {self.activity} takes no order"
        self.activity, self.holds_other_model = activity, activity is not Activity.TRAINING

    def finish(self) -> Activity:
        """Note that the trainer has reported, and return what the report answers."""
        activity, self.activity = self.activity, Activity.IDLE
        return activity

    def on_ready(self) -> None:
        """Note that a new trainer has loaded. It knows nothing of earlier orders."""
        self.presence, self.activity, self.waiting = TrainerPresence.READY, Activity.IDLE, None
        self.close_command()

    def on_failure(self) -> None:
        """Note that the trainer is gone, and will not report."""
        self.presence, self.activity = TrainerPresence.FAILED, Activity.IDLE
