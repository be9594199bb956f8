"""Trains a vehicle's task for a few steps on its real data, for ``doctor`` and ``inspect``.

This is also the program that ``hetertrain_vehicle.commands.task_check`` starts.
"""

import os
import resource
import signal
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch

from hetertrain._data.logs import cache_files
from hetertrain._data.skipped import Skipped, findings, listening
from hetertrain._sandbox.dry_run import DryRunStage
from hetertrain._sandbox.stages import Stages, serve
from hetertrain._task import Node, find_task, job_layout_of, make_task
from hetertrain._task.evaluating import not_finite
from hetertrain._task.failures import code_of
from hetertrain_core.base.errors import NoDataError, TaskError
from hetertrain_core.protocol.frames import Message, pack
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.model import plain_integers
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler
from hetertrain_vehicle.trainer.process.gpu import Gpu
from hetertrain_vehicle.trainer.process.trainer_process import node_from, take_limits
from hetertrain_vehicle.trainer.trainer import Trainer

EVALUATION_SECONDS = 30.0
"""The doctor waits no longer for an evaluation, which a vehicle does not need in order to train."""


def load(reference: str, node: Node) -> Trainer:
    """Build a trainer that keeps nothing on the disk."""
    task_class = find_task(reference)
    return Trainer(make_task(task_class, {}), node, job_layout=job_layout_of(task_class))


def train(trainer: Trainer, steps: int, *, share_log: bool = False) -> Trained:
    """Make steps as a vehicle does; the report's payload is the model after them."""
    vector, integers = trainer.vector()
    command = TrainCommand(
        steps=steps,
        is_fresh=False,
        has_start=True,
        integers=plain_integers(integers),
        moment_gain=1.0,
        reports_batch_norm=True,
        offsets_classes=True,
    )
    report = carry_out_command(trainer, command, vector, skips=True, share_log=share_log)
    return replace(report, payload=vector.data.cast("B"))


def evaluate(trainer: Trainer, *, share_log: bool = False) -> Trained:
    """Evaluate the trainer's own model as it would a version."""
    vector, integers = trainer.vector()
    trainer.asks_agreement = True
    command = TrainCommand(
        steps=0, is_fresh=False, measures=True, integers=plain_integers(integers)
    )
    return trainer.evaluate(command, vector, share_log=share_log)


def _limit(nice: int, memory_mib: int | None, threads: int, device: str) -> None:
    """Take a trainer's limits. If memory runs out, the kernel ends this process first."""
    take_limits(nice, memory_mib, device)
    torch.set_num_threads(threads)
    with suppress(OSError):
        Path(f"/proc/self/task/{os.getpid()}/oom_score_adj").write_text("1000", encoding="ascii")


def _serve(stages: Stages) -> None:
    asked, scratch = stages.asked, Path(stages.asked["scratch"])
    stages.begin(DryRunStage.TRAIN)
    node, (nice, memory_mib, threads) = node_from(asked["node"]), asked["limits"]
    _limit(nice, memory_mib, threads, node.device)
    sys.path += [each for each in asked["path"] if each not in sys.path]
    stages.data_directory, stages.code = node.data_directory, stages.code or code_of(asked["task"])

    def keep(name: str, said: Message) -> None:
        if isinstance(said, Trained) and asked["is_brief"]:
            said = replace(said, payload=b"")
        (scratch / name).write_bytes(pack(said))

    read: dict[str, Skipped] = {}
    with (
        cache_files.using(scratch / cache_files.FOLDER, asked["cache_bytes"]),
        listening(lambda report: read.update({report.path: report})),
    ):
        try:
            find_task(asked["task"])  # Its import may configure CUDA.
            (gpu := Gpu(node.device, memory_mib)).start()
            trainer = load(asked["task"], node)
            gpu.bound_memory()
            stages.method = type(trainer.task).loss
            keep("ready", trainer.ready())
            keep("initial", train(trainer, 0))
            keep("trained", train(trainer, asked["steps"], share_log=asked["share_log"]))
        except NoDataError as error:
            stages.answer(error.code)
            raise
        if asked["is_brief"] and (errors := [e for e in findings([*read.values()]) if e.is_error]):
            raise TaskError(str(errors[0]))
        _answer_peak(stages)
        stages.begin(DryRunStage.EVALUATE)
        if asked["is_brief"]:
            signal.setitimer(signal.ITIMER_REAL, EVALUATION_SECONDS)
            stages.asked = {**asked, "seconds": EVALUATION_SECONDS}
        report = evaluate(trainer, share_log=asked["share_log"])
        if asked["is_brief"] and not report.failure:
            cause = not_finite(trainer.task, report.metrics)
            is_empty = report.evaluated_examples == 0
            report = replace(report, failure="no examples are held out yet" if is_empty else cause)
        keep("evaluation", report)
        _answer_peak(stages)


def _answer_peak(stages: Stages) -> None:
    """Report the most memory that this process has had, in MiB."""
    stages.answer(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10)


if __name__ == "__main__":
    defer_compiler()
    serve(_serve)
