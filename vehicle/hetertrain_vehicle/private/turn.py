"""The trainer's side of a private job's turns. It has the delta when a turn ends, and shows
nothing else: with a fixed time, neither whether there is a trainer nor how far that has come.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import numpy as np

from hetertrain_core.base.logging import Logger
from hetertrain_core.codec.payload import Memory, array
from hetertrain_core.learning.layout import Vector
from hetertrain_core.protocol.model import plain_integers
from hetertrain_core.protocol.private import TURN_SECONDS_MAX, PrivateCommand, turn_seconds
from hetertrain_vehicle.driver.interface import TrainerPort
from hetertrain_vehicle.private.reporter import Train
from hetertrain_vehicle.worker.trainer_slot import Activity, TrainerPresence, TrainerSlot

MASKING_SECONDS, MASKING_SHARE = 1.0, 0.25
"""The end of a fixed turn is for masking and charging: the time to clip depends on the values."""


@dataclass(slots=True)
class _Turn:
    order: Train
    began_at: float
    due_at: float
    """When its delta is taken as it is."""
    sends_at: float
    is_ordered: bool = False
    delta: Vector | None = None


class PrivateTurns:
    """One turn at a time. A turn outlasts its trainer, and a trainer may outlast its turn."""

    def __init__(
        self,
        trainer: TrainerPort,
        new_memory: Callable[[int], Memory],
        log: Logger,
        *,
        is_fixed: bool,
    ) -> None:
        """``is_fixed``: a turn takes the time that its job states; else as long as its trainer."""
        self._trainer, self._new_memory, self._log = trainer, new_memory, log
        self.is_fixed = is_fixed
        self.seconds = 0.0
        """Of all turns that have ended or were cancelled."""
        self._turn: _Turn | None = None
        self._memory: Memory = array(0)
        self.slot = TrainerSlot(TrainerPresence.LOADING)
        self._cannot_train = False

    @property
    def may_begin(self) -> bool:
        """Whether a turn need not wait for a trainer."""
        return self.is_fixed or self._cannot_train or self.slot.is_free

    @property
    def due_at(self) -> float:
        """When ``end`` has a delta, whatever the trainer does."""
        return inf if self._turn is None else self._turn.due_at

    def begin(self, order: Train, now: float) -> None:
        """Begin a turn; the trainer gets its order as soon as it is free."""
        seconds = turn_seconds(order.model.config.policy.budget_seconds, order.steps)
        due_at = now + seconds - min(MASKING_SECONDS, MASKING_SHARE * seconds)
        times = (due_at, now + seconds) if self.is_fixed else (inf, now)
        self._turn = _Turn(order, now, *times)
        self._order()

    def end(self, now: float) -> tuple[Vector, float] | None:
        """Return the delta, of shape ``(size,)``, and when its report may leave; None: not yet.

        A trainer that has failed or is late yields zeros: the cloud could choose weights that fail
        on a certain record, and watch who stays silent.
        """
        turn = self._turn
        if turn is None:
            return None
        is_done = turn.delta is not None or self._cannot_train
        if not (now >= turn.due_at if self.is_fixed else is_done):
            return None
        if not is_done:
            advice = "it has not loaded its data and ended a step within the job's pace_seconds"
            self._log.error("trainer_late", reason=advice, sent="a report of zeros")
        self.cancel(now)
        zeros = np.zeros(turn.order.model.checkpoint.vector.size, np.float32)
        return zeros if turn.delta is None else turn.delta, turn.sends_at

    def cancel(self, now: float) -> None:
        """Drop the turn, if there is one."""
        turn, self._turn = self._turn, None
        if turn is not None:
            self.seconds += now - turn.began_at
            if turn.is_ordered and self.slot.activity is Activity.TRAINING:
                self._trainer.interrupt()

    def trainer_ready(self) -> None:
        """There is a trainer of the job's model."""
        self.slot.on_ready()
        self._cannot_train = False
        self._order()

    def trainer_failed(self, *, is_transient: bool = False) -> None:
        """There is none. After one that never loaded, and unless that ``is_transient``, turns do
        not wait for the next.
        """
        self._cannot_train = not (self.slot.presence is TrainerPresence.READY or is_transient)
        self.slot.on_failure()
        if self._turn is not None and self._turn.is_ordered and self._turn.delta is None:
            self._turn.delta = np.zeros(self._memory.size, np.float32)

    def trainer_released(self) -> None:
        """There is none, since none was needed."""
        self.slot.presence = TrainerPresence.LOADING

    def trained(self, *, is_interrupted: bool) -> None:
        """The trainer is free again; its delta may be that of an earlier turn."""
        self.slot.finish()
        if self._turn is not None and self._turn.is_ordered and not is_interrupted:
            self._turn.delta = np.array(self._memory[:])
        self._order()

    def _order(self) -> None:
        turn = self._turn
        if turn is None or turn.is_ordered or not self.slot.is_free:
            return
        model, call = turn.order.model, turn.order.call
        if self._memory.size != model.checkpoint.vector.size:
            self._memory = self._new_memory(model.checkpoint.vector.size)
        self._memory[:] = model.checkpoint.vector
        turn.is_ordered = True
        self.slot.begin(Activity.TRAINING)
        command = PrivateCommand(
            steps=turn.order.steps,
            step_bound=turn.order.step_bound,
            due_at=min(turn.due_at, turn.began_at + TURN_SECONDS_MAX),
            learning_rate=call.learning_rate,
            is_fresh=True,
            parameters=model.config.policy.parameters,
            integers=plain_integers(model.checkpoint.integers),
            has_start=True,
            version=model.checkpoint.version,
            run_id=model.config.run_id,
        )
        self._trainer.command(command, self._memory)
