"""The main loop of the process that trains: carries out its agent's orders with a ``Trainer``.

It speaks over a pipe to its agent: a ``TrainCommand`` with a number of steps (and a vector to start
from), answered by a ``Trained`` with the local vector; an ``InterruptCommand`` ends the order
at the next step boundary. When the agent goes away, so does the trainer.
"""

import resource
import time
import traceback
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hetertrain._sandbox.sandbox import explain
from hetertrain._task import Node, Task, build_model, find_task, layout_of, make_task
from hetertrain._task.device import find_device
from hetertrain._task.failures import code_of, message_of, summarise
from hetertrain._task.redaction import is_out_of_memory, redacted_message
from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import ParameterLayout, Vector
from hetertrain_core.protocol.description import ModelDescription, differing
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.private import INTERRUPTED, PrivateCommand
from hetertrain_core.transport.pipes.pipe import (
    TRACEBACK_CHARACTERS_MAX,
    DataChanged,
    ModelBuilt,
    TrainerEnd,
    TrainFailed,
)
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.data.data_reading import count_skipped
from hetertrain_vehicle.trainer.data.data_watch import SCAN_SECONDS, DataWatch
from hetertrain_vehicle.trainer.private_step import TurnClock, private_delta
from hetertrain_vehicle.trainer.process.allocator import keep_freed_memory
from hetertrain_vehicle.trainer.process.cpu_limit import CpuLimit
from hetertrain_vehicle.trainer.process.gpu import BusyClock, Gpu
from hetertrain_vehicle.trainer.process.index_check import checked_indices
from hetertrain_vehicle.trainer.trainer import Trainer, start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState


def serve(
    connection: Connection,
    task_reference: str,
    node: Node,
    step_seconds_min: float = 0.0,
    cpu_share: float | None = None,
    threads: int = 1,
    folder: Path | None = None,
    is_pinned: bool = False,
    share_log: bool = False,
    memory_mib: int | None = None,
    checks_indices: bool = False,
) -> None:
    """Run a trainer for the agent at the other end of a pipe until it closes. ``folder`` keeps
    what outlives a restart. ``is_pinned``: first announce the model as it is built without data,
    which is all that the vehicle may show. ``share_log``: its reports may quote any exception.
    ``memory_mib`` bounds its memory on a GPU. ``checks_indices``: a bad label must not reach one.
    """
    torch.set_num_threads(threads)
    task_class: type[Task] | None = None
    is_loaded, gpu = False, Gpu("cpu")
    try:
        task_class = find_task(task_reference)  # Its import may configure CUDA.
        gpu = Gpu(node.device, memory_mib)
        gpu.start()
        built = _announce_model(connection, task_class, node) if is_pinned else None
        state = TrainerState(folder, has_threads=True)
        watch = DataWatch(node.data_directory, node.recordings)
        trainer = start_trainer(
            task_class, node, state, watch.stamp, step_seconds_min, job_layout=built
        )
        keep_freed_memory(sum(each.numel() for each in trainer.model.parameters()))
        pipe = TrainerEnd(connection, trainer.layout.size)
        pipe.ready(replace(trainer.ready(), stamp=watch.stamp, builds=True))
        is_loaded = True
        # Loading is over in a while, whatever it took, and is not rested for.
        busy = BusyClock(gpu) if gpu.is_used and cpu_share else None
        rests = _Rests(CpuLimit(cpu_share, time.monotonic(), _busy_seconds(busy)), pipe.poll, busy)
        saved_steps = 0
        try:
            while True:
                try:
                    command = pipe.receive() if rests.poll(SCAN_SECONDS) else None
                except EOFError, ConnectionResetError:
                    state.save_personal(trainer.personal, is_last=True)
                    return  # The agent has gone.
                if watch.has_changed():
                    began, trainer = time.monotonic(), trainer.with_new_data()
                    watch.reloaded(time.monotonic() - began)
                    pipe.tell(DataChanged(examples=trainer.examples, stamp=watch.stamp))
                if isinstance(command, TrainCommand):
                    gpu.bound_memory()
                    trainer = _prepared(trainer, command)
                    # In a private job, a restart would reveal that the data has a bad label.
                    is_checked = checks_indices or isinstance(command, PrivateCommand)
                    with checked_indices() if is_checked and gpu.is_used else nullcontext():
                        report = _carry_out(trainer, command, pipe, rests, share_log=share_log)
                    gpu.wait()  # An evaluation catches all errors, also one that has ended CUDA.
                    pipe.report(report)
                state.save_position(trainer.position, watch.stamp)
                state.save_progress(trainer.progress)
                if trainer.num_steps != saved_steps and state.save_personal(trainer.personal):
                    saved_steps = trainer.num_steps
        finally:
            # Also after a failure: the next start then passes over the batch that caused it.
            state.save_position(trainer.position, watch.stamp, is_last=True)
            if not gpu.is_lost:  # Else the task's state cannot be read, and the last save stays.
                state.save_progress(trainer.progress, is_last=True)
            state.close()
    except Exception as error:  # the user's code may raise anything; the agent reports it
        is_final = task_class is None and isinstance(error, TaskError)
        layout = None
        if task_class is not None and not (is_loaded or is_pinned):
            with suppress(Exception):  # The first failure is the one to report.
                layout = _layout_without_data(task_class, node)
        explanation, code = explain(error, node.data_directory), code_of(task_reference)
        text = explanation or message_of(error) or "no message"
        # A loss that is not finite passes through none of the task's lines.
        method = task_class.loss if task_class and text.endswith("check the data") else None
        message = summarise(error, code, method, text=text)
        redacted = summarise(error, code, method, text=redacted_message(error, explanation))
        failed = replace(
            _failure(error, message, redacted, layout),
            is_final=is_final,
            is_on_gpu=gpu.is_used,
            has_lost_gpu=is_loaded and gpu.is_lost,
        )
        with suppress(OSError):  # An agent that has gone logged the end of the pipe.
            connection.send_bytes(pack(failed))


@dataclass(frozen=True, slots=True)
class _Rests:
    """The waits of a trainer, which keep it to its share of the time."""

    limit: CpuLimit
    wait: Callable[[float], object]
    """Waits so many seconds at most, and returns whether the agent has said something."""
    busy: BusyClock | None
    """None: only CPU time counts."""

    def due_seconds(self) -> float:
        seconds = _busy_seconds(self.busy)
        return self.limit.rest_seconds(time.monotonic(), seconds)

    def poll(self, seconds: float) -> bool:
        if self.busy is None:
            return bool(self.wait(seconds))
        self.due_seconds()  # The work so far must be booked before time passes.
        has_news = bool(self.wait(seconds))
        self.busy.resume()
        return has_news

    def rest(self) -> bool:
        """Rest for the work so far, and return whether the order is interrupted."""
        return self.poll(self.due_seconds())


def _busy_seconds(busy: BusyClock | None) -> float:
    return time.process_time() if busy is None else busy.read()


def _layout_without_data(task_class: type[Task], node: Node) -> ParameterLayout:
    """Return a task's layout as the cloud builds it; raises whatever the task does."""
    find_device(node.device)
    task = make_task(task_class, {})
    return layout_of(task, build_model(task, None))


def _announce_model(connection: Connection, task_class: type[Task], node: Node) -> ParameterLayout:
    layout = _layout_without_data(task_class, node)
    connection.send_bytes(pack(ModelBuilt(layout=layout.digest, size=layout.size)))
    return layout


def _carry_out(
    trainer: Trainer,
    command: TrainCommand,
    pipe: TrainerEnd,
    rests: _Rests,
    *,
    share_log: bool,
) -> Trained:
    if isinstance(command, PrivateCommand):
        return train_privately(trainer, command, pipe.vector, rests.limit, pipe.poll, rests.busy)
    if command.builds:
        trainer.write_initial(pipe.vector)
        return Trained(steps=0, seconds=0.0)
    if command.measures:
        return trainer.evaluate(command, pipe.vector, share_log=share_log)
    return _train(trainer, command, pipe, rests, share_log=share_log)


def _prepared(trainer: Trainer, command: TrainCommand) -> Trainer:
    if command.description:
        job = ModelDescription.from_bytes(command.description)
        trainer.job_frozen, trainer.asks_agreement = job.frozen, job.asks_agreement
    if command.measures or command.builds or command.parameters == trainer.parameters:
        return trainer
    return trainer.with_parameters(command.parameters)


def _train(
    trainer: Trainer,
    command: TrainCommand,
    pipe: TrainerEnd,
    rests: _Rests,
    *,
    share_log: bool,
) -> Trained:
    report = carry_out_command(
        trainer,
        command,
        pipe.vector,
        pipe.anchor,
        skips=True,
        share_log=share_log,
        is_interrupted=rests.rest,
    )
    names = differing(trainer.frozen, trainer.job_frozen)
    return replace(report, examples=trainer.examples, differing=names, skipped_data=count_skipped())


def train_privately(
    trainer: Trainer,
    command: PrivateCommand,
    vector: Vector,
    cpu_limit: CpuLimit,
    poll: Callable[[float], object] = time.sleep,
    busy: BusyClock | None = None,
) -> Trained:
    """Replace the version in ``vector`` by its delta. Only the log hears of a failure. ``poll``
    waits so many seconds at most, and returns whether the turn is over. ``busy`` replaces the CPU
    time in ``cpu_limit``.

    Raises:
        Exception: a trainer on a GPU cannot make its first step. The agent then sends the zeros,
            and finds out whether the device is at fault.
    """
    stop, rests = TrainError(INTERRUPTED), _Rests(cpu_limit, poll, busy)

    def rest() -> None:
        if rests.rest():
            raise stop

    def has_time() -> bool:
        seconds = rests.due_seconds()
        return clock.stepped(time.monotonic(), seconds)

    trainer.follow(command)
    started, cpu_started = time.monotonic(), time.process_time()
    clock = TurnClock(started, command.due_at)
    vector[:], failure = private_delta(
        trainer,
        vector,
        np.asarray(command.integers, np.int64),
        steps=command.steps,
        learning_rate=command.learning_rate,
        step_bound=command.step_bound,
        before_step=rest,
        has_time=has_time,
        step=lambda: trainer.step_skipping(is_private=True),
    )
    seconds, cpu_seconds = time.monotonic() - started, time.process_time() - cpu_started
    if failure is stop:
        return Trained(steps=0, seconds=seconds, cpu_seconds=cpu_seconds, failure=INTERRUPTED)
    if failure is not None:
        # A ``TrainError`` depends on the data, and must not change the timing of later turns.
        if not (
            trainer.num_steps or trainer.node.device == "cpu" or isinstance(failure, TrainError)
        ):
            raise failure
        get_logger().error("train_failed", reason=repr(failure)[:500], sent="a report of zeros")
    elif clock.num_steps < command.steps:
        get_logger().info("turn_shortened", steps=clock.num_steps, of=command.steps)
    return Trained(steps=clock.num_steps, seconds=seconds, cpu_seconds=cpu_seconds)


def _failure(
    error: Exception, message: str, redacted: str, layout: ParameterLayout | None
) -> TrainFailed:
    code: Any = error.code if isinstance(error, TaskError | TrainError) else type(error).__name__
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
    trace = "".join(traceback.format_exception(error)).encode(errors="replace").decode()
    return TrainFailed(
        error=str(code)[:500],
        message=message,
        redacted=redacted,
        # The end names the line that failed.
        traceback=trace[-TRACEBACK_CHARACTERS_MAX:],
        peak_mib=peak,
        layout="" if layout is None else layout.digest,
        size=0 if layout is None else layout.size,
        is_out_of_memory=is_out_of_memory(error),
    )
