"""Carries out a trainer's command: on a vehicle, in the simulator, in ``try`` and in the dry
run."""

import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

import numpy as np

from hetertrain_core.learning.layout import Vector
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.model import plain_integers
from hetertrain_vehicle.trainer.batch_norm.holding import holding
from hetertrain_vehicle.trainer.repeating import repeating
from hetertrain_vehicle.trainer.trainer import Trainer

LOOK_SECONDS = 0.02
"""Steps run this long between two looks for an interruption, each of which calls the kernel."""


def carry_out_command(
    trainer: Trainer,
    command: TrainCommand,
    vector: Vector,
    anchor: Vector | None = None,
    *,
    skips: bool,
    share_log: bool = False,
    is_interrupted: Callable[[], bool] = lambda: False,
) -> Trained:
    """Make the steps of one order, and return the report on them.

    Args:
        trainer: the node's trainer, which already has the order's parameters.
        command: the order.
        vector: shape ``(layout.size,)``. It holds the model to load if the order ``has_start``,
            and receives the trained model.
        anchor: the global model for FedProx's term, or None to leave that term as it is.
        skips: whether rare bad batches are skipped. Otherwise the first one raises its error.
        share_log: whether the cause of a skipped batch may quote data.
        is_interrupted: ends the order by returning true. It is called before the first step, and
            before each later one unless it has returned within the last ``LOOK_SECONDS``.

    Raises:
        TaskError, TrainError: the task cannot train. Its own exceptions pass through as well.
    """
    if command.has_start:
        trainer.load(vector, np.asarray(command.integers, np.int64))
    if command.is_fresh:
        trainer.reset_optimizer()
    if anchor is not None:
        trainer.pull_towards(anchor, command.proximal_mu)
    trainer.follow(command)
    started, cpu_started = time.monotonic(), time.process_time()
    loss, losses, norms = 0.0, list[float](), trainer.batch_norms
    plain = trainer.step_skipping if skips else trainer.step_strictly
    repeats = partial(repeating, trainer)
    held = holding(trainer.model, list(norms.modules.values()), plain, norms.rules)
    with held if norms.are_fixed else nullcontext(plain) as step:
        offset_step, look_at = partial(trainer.classes.observe, step, repeats), started
        while len(losses) < command.steps:
            if time.monotonic() >= look_at:
                if is_interrupted():
                    break
                look_at = time.monotonic() + LOOK_SECONDS
            losses.append(norms.observe(offset_step, repeats))
            loss += losses[-1]
    seconds, cpu_seconds = time.monotonic() - started, time.process_time() - cpu_started
    integers = trainer.write(vector)
    skipped, cause = trainer.pop_skipped(share_log=share_log)
    return Trained(
        steps=len(losses),
        skipped_batches=skipped,
        skip_cause=cause,
        seconds=seconds,
        loss=loss / len(losses) if losses else None,
        losses=tuple(losses) if command.reports_losses else (),
        integers=plain_integers(integers),
        covers=trainer.covers,
        moments=trainer.moment.pop_summary(),
        batch_norm=norms.report,
        classes=trainer.classes.report,
        offset_failure=trainer.classes.failure,
        cpu_seconds=cpu_seconds,
        rate_collapsed_after=trainer.rate_collapsed_after,
    )
