"""Looks after a vehicle's trainers, one after the other: starts them, gives them the driver's
orders, takes what they report, replaces one that fails or hangs, and ends one that is idle.
"""

import math
import re
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from typing import Protocol

from hetertrain._task.redaction import WITHHELD
from hetertrain_core.base.errors import FrameError, TrainError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.codec.payload import Memory
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.private import PrivateCommand
from hetertrain_core.transport.pipes.pipe import (
    AgentEnd,
    DataChanged,
    FromTrainer,
    ModelBuilt,
    TrainerReady,
    TrainFailed,
)
from hetertrain_vehicle.driver.interface import Driver
from hetertrain_vehicle.trainer.process.recovery import Recovery
from hetertrain_vehicle.trainer.process.trainer_process import GivenTrainer, TrainerProcess
from hetertrain_vehicle.trainer.process.watchdog import Watchdog
from hetertrain_vehicle.worker.trainer_slot import Activity

TELL_SECONDS = 10.0
"""How long an agent whose task does not exist waits for its link, to say so before it ends."""
IDLE_SECONDS = 120.0
"""A trainer outlasts a shorter pause of its job, with its optimiser's state."""


class TrainerSource(Protocol):
    """Starts trainers, one at a time."""

    @property
    def patience_seconds(self) -> float:
        """How long any order may take before the trainer is given up; infinite: for ever."""

    @property
    def load_seconds(self) -> float:
        """How long it may take to load its task."""

    def count_cpu_seconds(self) -> float:
        """Return the processor time of all so far; 0: only they know."""

    def start(self) -> Connection:
        """Start one, in place of the one before; return our end of its pipe."""

    def ending(self) -> str:
        """Say how the one ended that closed its pipe."""

    def pause(self) -> None:
        """Stop it at once, in the middle of a step, where that is possible."""

    def resume(self) -> None:
        """Let it go on from there."""

    def kill(self) -> None:
        """End one that does not answer."""

    def stop(self) -> None:
        """End the trainer."""


@dataclass(frozen=True, slots=True)
class Said:
    """What the trainer said that was started as number ``life``."""

    life: int
    what: FromTrainer | None
    """None: the pipe closed."""


class TrainerSupervisor:
    """The agent's thread owns it; to the driver it is the trainer."""

    driver: Driver
    """Whose trainer it is; set before anything is called."""

    def __init__(
        self,
        trainers: TrainerSource,
        put: Callable[[Said], None],
        log: Logger,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``put`` has what trainers say brought to ``take``. ``clock`` is the agent's."""
        self._clock = clock
        self._trainers = trainers
        self._put = put
        self._log = log
        self._watchdog = Watchdog(trainers.patience_seconds, trainers.load_seconds)
        self._own = own = trainers if isinstance(trainers, TrainerProcess) else None
        self._recovery = own.recovery if own else Recovery("cpu")
        self._memory_mib = own.memory_mib if own else None
        self._too_large: str | None = None
        """The job's parameters, while no trainer starts because memory keeps running out."""
        self._pipe: AgentEnd | None = None
        self._life = 0
        self._is_loaded = False
        """Whether a trainer was ready once."""
        self._is_known = False
        """Whether one has found the task: from then on a failure never ends the agent."""
        self._ends_by = math.inf
        """By when to end because there is no such task."""
        self._failure = ""
        """The last exception. It is always redacted, because a refusal outlasts the job."""
        self._seconds_reported = 0.0
        self._idle_seconds = math.inf if isinstance(trainers, GivenTrainer) else IDLE_SECONDS
        self._release_at = math.inf
        self.lacks_data = False
        """Whether a trainer that has failed to load would fail again, so that none is started."""
        self._paused_at: float | None = None
        self._paused_seconds = 0.0
        """How long the trainer's process has stood still during its present order."""

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        start_at = math.inf if self._waits else self._watchdog.start_at
        return min(start_at, self._watchdog.late_at)

    @property
    def cpu_seconds(self) -> float:
        """Processor time of all trainers, loading and what then failed included, where they are our
        own processes; of one that somebody else started, what it reports.
        """
        return max(self._seconds_reported, self._trainers.count_cpu_seconds())

    def is_due(self, now: float) -> bool:
        """Tell whether ``tick`` would start a trainer."""
        return now >= self._watchdog.start_at and not self._waits

    @property
    def _waits(self) -> bool:
        return self.driver.rests or (self.lacks_data and self._is_known and not self._is_loaded)

    def tick(self, now: float) -> None:
        """Start a trainer that is due; give up one that is late, and end one that is idle.

        Raises:
            TrainError: there is no such task, or the only trainer has failed.
        """
        if self._too_large not in (None, self.driver.parameters):  # A smaller batch may fit.
            # Only the next tick starts it, because the agent first verifies the code.
            self._too_large, self._watchdog.start_at = None, now
        elif self.is_due(now):
            self._start(now)
        elif now >= self._watchdog.late_at:
            self._trainers.kill()
            self._on_silence(self._watchdog.lateness(), now)
        self._release_if_idle(now)
        is_told = self._ends_by < math.inf and self.driver.uplink.is_connected
        if is_told or now >= self._ends_by:
            raise TrainError(f"there is no such task: {self._failure}")

    def _release_if_idle(self, now: float) -> None:
        """Free an idle trainer's memory. It saves its personal tensors when its pipe ends."""
        is_idle = self.driver.is_idle
        self._release_at = min(self._release_at, now + self._idle_seconds) if is_idle else math.inf
        if now >= self._release_at and self._release(now):
            self._recovery.released()

    def _release(self, now: float) -> bool:
        if is_ending := self.ask_to_end():
            self._watchdog.released(now)
            self.driver.trainer_released()
        return is_ending

    def take(self, said: Said, now: float) -> None:
        """Take what a trainer says; where it fails, another one starts after a while."""
        if said.life != self._life or self._pipe is None:
            return
        match said.what:
            case Trained() as report:
                report = self._without_pauses(report)
                self._watchdog.answered(report.steps, report.seconds)
                self._seconds_reported += report.cpu_seconds
                if self._recovery.trained(report.steps):
                    self._log.info("cpu_trial_passed", next="the GPU is tried again")
                    self._release(now)
                self.driver.trained(report, now)
            case ModelBuilt(layout=layout, size=size):
                self._is_known = True
                self.driver.learn_layout(layout, size)
            case TrainerReady() as ready:
                self._pipe.accept(ready)
                self._on_ready(ready, now)
            case DataChanged(examples=examples, stamp=stamp):
                self.driver.data_changed(examples, stamp, now)
            case TrainFailed() as failed:
                self._on_failure(failed, now)
            case None if self._watchdog.is_ending and self.driver.slot.activity is Activity.IDLE:
                self.close()
                self._pipe = None
                self._trainers.stop()
                self._watchdog.ended(now)
                self._log.info("trainer_ended", reason="it is idle")
            case None:
                self._on_silence(self._trainers.ending(), now)

    def _without_pauses(self, report: Trained) -> Trained:
        """Take the pauses out of a report's time, because the trainer's clock runs on in them.

        A pause that is longer than that time came after the trainer had read its clock.
        """
        seconds = report.seconds - self._paused_seconds
        return replace(report, seconds=seconds) if seconds > 0 else report

    def _on_failure(self, failed: TrainFailed, now: float) -> None:
        if failed.traceback:
            self._log.error("task_raised", exception=failed.traceback)
        if failed.layout:
            self.driver.learn_layout(failed.layout, failed.size)
        pause = self._recovery.failed(failed, self._watchdog.worked_seconds(now))
        self._failure = self._explained(failed, failed.redacted or WITHHELD)
        self._lose(self._failure, now, unredacted=self._explained(failed, failed.message))
        if pause:
            self._log.warning("trainer_postponed", seconds=pause, reason="out of memory")
            self._too_large, self._watchdog.start_at = self.driver.parameters, now + pause
        if failed.is_final and not self._is_known:
            self._watchdog.start_at, self._ends_by = math.inf, now + TELL_SECONDS

    def _explained(self, failed: TrainFailed, message: str) -> str:
        text = _reason(failed, message)
        if failed.is_out_of_memory:
            limit = f"; trainer_memory_mib is {self._memory_mib}" if self._memory_mib else ""
            text = Coded.of(Code.OUT_OF_MEMORY, text + limit)
        return text

    def _on_silence(self, reason: str, now: float) -> None:
        if self._own is not None:
            self._recovery.failed(self._own.silent_failure(), self._watchdog.worked_seconds(now))
        self._lose(reason, now)

    def _on_ready(self, ready: TrainerReady, now: float) -> None:
        if not self._is_loaded:
            self._is_loaded = self._is_known = True
            self.driver.introduce(ready)
            self._log.info("task_loaded", examples=ready.examples)
        if ready.examples:
            self.driver.data_changed(ready.examples, ready.stamp, now)
        self._watchdog.ready(now)
        self.driver.trainer_replaced(now)

    def retire(self, reason: str, now: float) -> None:
        """Kill the trainer, and start no other. One that has not built its model yet is spared: the
        cause is an earlier one's, and the heartbeat would show it.
        """
        if not self._is_known:
            return
        self._trainers.kill()
        self._lose(reason, now)
        self._too_large, self._watchdog.start_at = None, math.inf

    def ask_to_end(self) -> bool:
        """Have the trainer end; tell whether it still reports its last steps."""
        if self._pipe is None or not self._watchdog.is_ready:
            return False
        self._pipe.end()
        self._go_on()
        return True

    def take_last(self, said: Said, now: float) -> bool:
        """Take what a trainer that was asked to end reports; tell whether there may be more."""
        if said.life == self._life and not isinstance(said.what, Trained | DataChanged):
            return False
        self.take(said, now)
        return True

    def close(self) -> None:
        """Close the pipe, on which the trainer ends by itself."""
        if self._pipe is not None:
            self._pipe.close()

    def stop(self) -> None:
        """End the trainer, whatever it does."""
        self._trainers.stop()

    def command(self, command: TrainCommand, vector: Memory) -> None:
        """Begin to train ``vector``; never blocks."""
        assert self._pipe is not None, "the driver waits for a trainer"
        # A private order may use its whole turn, however many slow steps that holds.
        due_at = command.due_at if isinstance(command, PrivateCommand) else None
        self._watchdog.ordered(command.steps, max(self._clock(), due_at or 0.0))
        self._paused_seconds = 0.0
        self._paused_at = None if self._paused_at is None else self._clock()
        self._pipe.command(command, vector)

    def interrupt(self) -> None:
        """Stop at the next step boundary."""
        if self._pipe is not None and not self._watchdog.is_ending:
            self._pipe.interrupt()

    def rest(self) -> None:
        """Pause the trainer; one that still loads goes on with that, and waits then."""
        self.interrupt()
        if self._watchdog.is_ready:
            self._trainers.pause()
            self._watchdog.paused(self._clock())
            if self._paused_at is None and not isinstance(self._trainers, GivenTrainer):
                self._paused_at = self._clock()

    def resume(self) -> None:
        """Let the trainer go on; what it has done it reports then."""
        self._watchdog.resumed(self._clock())
        self._go_on()

    def _go_on(self) -> None:
        if self._paused_at is not None:
            self._paused_seconds += self._clock() - self._paused_at
            self._paused_at = None
        self._trainers.resume()

    def _start(self, now: float) -> None:
        self._life, self._paused_at = self._life + 1, None
        self._too_large = None
        self._recovery.started()
        self._pipe = AgentEnd(self._trainers.start())
        self._watchdog.started(now)
        arguments = (self._pipe, self._life)
        threading.Thread(
            target=self._read, args=arguments, name="trainer-pipe", daemon=True
        ).start()

    def _lose(self, reason: str, now: float, *, unredacted: str = "") -> None:
        self._life += 1  # What the old one may still say is no longer of interest.
        self.close()
        self._watchdog.failed(now)
        if self._recovery.has_left_gpu:
            self._log.warning("gpu_unused", reason=unredacted or reason)
            reason, unredacted = (
                Coded.of(Code.GPU_UNUSED, f"it trains on the CPU, because the GPU fails: {each}")
                for each in (reason, unredacted or reason)
            )
        self.driver.trainer_failed(reason, now, unredacted=unredacted)

    def _read(self, pipe: AgentEnd, life: int) -> None:
        """Hand on what a trainer says, in a thread of its own."""
        try:
            while True:
                self._put(Said(life, pipe.receive()))
        except FrameError as error:
            self._put(Said(life, TrainFailed(error=error.code, message=str(error)[:500])))
        # A TypeError is what a pipe raises that our own end closes while we read.
        except (OSError, EOFError, TypeError) as error:
            self._log.debug("trainer_pipe_ended", error=str(error))
            self._put(Said(life, None))


def _reason(failed: TrainFailed, message: str) -> str:
    # PyTorch's oneDNN kernels say no more than this when they cannot allocate.
    vague = "could not create a primitive"
    text = re.sub(rf"^{vague}(?=$| \()", f"{vague}, probably for lack of memory", message)
    return f"{failed.error}: {text} (peak {failed.peak_mib} MiB)"
