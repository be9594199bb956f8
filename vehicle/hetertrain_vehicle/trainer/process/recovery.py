"""Decides how the next trainer starts after one has failed: on which device, and how soon.

No message tells reliably whether a failure is the GPU's, so the vehicle finds out by trying::

    GPU --fails early--> TRIAL --trains--> RETRY --fails early--> CPU
     ^                     |                 |                     |
     +------- fails -------+-- trains on ----+------- fails -------+

``TRIAL`` is one order on the CPU, and ``RETRY`` is on the GPU again. A task with a bug fails the
trial, and one that only lacked data passes the retry. Nothing is stored, so an agent that restarts
begins on the GPU, at full speed.
"""

from enum import Enum, auto

from hetertrain_core.base.retry import SETTLED_SECONDS, retry_seconds
from hetertrain_core.transport.pipes.pipe import TrainFailed

SETTLED_STEPS = 100
"""A trainer that fails before it has reported so many steps fails early."""
FULL_SECONDS_MIN, FULL_SECONDS_MAX = 600.0, 3600.0
"""The pauses after trainers that keep running out of memory, which the application needs too."""


class _Stage(Enum):
    GPU = auto()
    TRIAL = auto()
    RETRY = auto()
    CPU = auto()


class Recovery:
    """What one vehicle has learnt from its trainers' failures in one job."""

    def __init__(self, device: str) -> None:
        """``device`` is the owner's ``trainer_device``. Only ``auto`` ever changes."""
        self._wanted, self._stage = device, _Stage.GPU
        self._steps = self._num_full = 0
        self.checks_indices = False
        """Whether trainers check labels before the GPU gets them, because one has lost it."""

    @property
    def device(self) -> str:
        """The next trainer's device."""
        return "cpu" if self._stage in (_Stage.TRIAL, _Stage.CPU) else self._wanted

    @property
    def has_left_gpu(self) -> bool:
        """Whether the task has turned out to train only on the CPU."""
        return self._stage is _Stage.CPU

    def trained(self, steps: int) -> bool:
        """Count a report's steps, and return whether the trainer must make way for the next."""
        self._steps += steps
        is_trial_over = self._stage is _Stage.TRIAL and steps > 0
        if is_trial_over or self._steps >= SETTLED_STEPS:
            self._num_full = 0
        if is_trial_over:
            self._stage = _Stage.RETRY
        return is_trial_over

    def started(self) -> None:
        """Note that a new trainer starts."""
        self._steps = 0

    def released(self) -> None:
        """Note that an idle trainer ends without having failed."""
        if self._stage is _Stage.RETRY and self._steps:
            self._stage = _Stage.GPU

    def failed(self, failure: TrainFailed, worked_seconds: float) -> float:
        """Note a failure, and return the least pause before the next trainer.

        Args:
            failure: what the trainer has reported, or what is known of a crash.
            worked_seconds: how long ago the trainer was ready; 0 if it never was.
        """
        is_early = self._steps < SETTLED_STEPS
        if failure.has_lost_gpu and not self.checks_indices:
            self.checks_indices = True  # The cause is probably a label, and not the device.
            return 0.0
        is_early |= failure.has_lost_gpu and worked_seconds < SETTLED_SECONDS
        if is_early and failure.is_on_gpu and self._wanted == "auto":
            self._stage = _Stage.CPU if self._stage is _Stage.RETRY else _Stage.TRIAL
        else:
            self._stage = _Stage.GPU
        if not failure.is_out_of_memory:
            return 0.0
        self._num_full += 1
        if self._num_full == 1 or self.has_left_gpu:
            return 0.0
        return retry_seconds(self._num_full - 1, FULL_SECONDS_MIN, FULL_SECONDS_MAX)
