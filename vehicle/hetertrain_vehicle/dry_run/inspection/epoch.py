"""Trains on to the end of an epoch, where code often fits a threshold or another late value."""

import sys
from collections.abc import Sized
from contextlib import suppress
from math import ceil, inf
from time import process_time

from hetertrain._task.attributes import leaves_of
from hetertrain._task.lightning.task import LightningTask
from hetertrain_vehicle.trainer.trainer import Trainer

STEPS_MAX = 512


def finish_epoch(trainer: Trainer, seconds_max: float) -> Exception | None:
    """Make at least one step, and pass an epoch's end if that fits into some CPU seconds.

    A Lightning module's epoch is cut short, so it always ends. Any other task counts its epochs
    itself, and must make all of an epoch's steps. After a failure, the model has its values back.

    Returns:
        What a Lightning module has raised at the epoch's end, or None.
    """
    task, version = trainer.task, trainer.vector()
    try:
        if isinstance(task, LightningTask):
            state, every = task.state_dict(), task.trainer_options.get("check_val_every_n_epoch", 1)
            validated = ceil((state["current_epoch"] + 1) / every) * every - 1
            task.load_state_dict({**state, "current_epoch": validated, "batch_idx": sys.maxsize})
            trainer.step()
        else:
            _step_through(trainer, seconds_max)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        trainer.load(*version)
        if isinstance(task, LightningTask) and isinstance(error, Exception):
            return error
    return None


def _step_through(trainer: Trainer, seconds_max: float) -> None:
    began, steps = process_time(), _epoch_steps(trainer) + 1  # The end may show at the next step.
    for done in range(1, STEPS_MAX + 1):
        trainer.step()
        if (
            done >= steps
            or steps > STEPS_MAX
            or steps * (process_time() - began) > done * seconds_max
        ):
            return


def _epoch_steps(trainer: Trainer) -> float:
    """Count the batches of an epoch, which are at least as many as its steps."""
    with suppress(Exception):  # A loader of a stream has a ``__len__`` that raises.
        if isinstance(source := trainer._data.source, Sized):
            return len(source)
    with suppress(Exception):  # A batch may be anything.
        rows = next(len(each) for each in leaves_of(next(trainer._batches)))
        return ceil(int(trainer.task.examples(trainer.node)) / rows)
    return inf
