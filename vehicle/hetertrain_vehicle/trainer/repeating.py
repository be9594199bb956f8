"""Repeats a step's forward pass without compilation, for an observer of what compiled code hides.

The step itself has run as it always does. The repeat gets copies of its batches, ends before the
first backward pass, and is undone. Nothing that it computes is trained on.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import cycle

import torch

from hetertrain._task import Batch
from hetertrain._task.attributes import give_copies
from hetertrain._task.buffer_copy import BufferCopy
from hetertrain._task.device import uncompiled
from hetertrain_vehicle.trainer.bad_batches.guard import StepGuard
from hetertrain_vehicle.trainer.bad_batches.libraries import Wrapped
from hetertrain_vehicle.trainer.bad_batches.replay import copy_if_possible
from hetertrain_vehicle.trainer.observing import Observed, Observers, Repeat
from hetertrain_vehicle.trainer.trainer import Trainer


class _Ended(BaseException):
    """Ends a repeat. It is no ``Exception``, so that the task's own handlers let it through."""


@contextmanager
def repeating(trainer: Trainer) -> Iterator[Repeat]:
    """Keep the batches of the block's step, and yield the function that repeats it."""
    with trainer.skipping.copying() as batches:
        yield partial(_repeat, trainer, batches)


def _repeat(trainer: Trainer, batches: list[Batch], observers: Observers) -> bool:
    task, model = trainer.task, trainer.model
    with suppress(Exception), ExitStack() as stack:  # The user's code may raise anything.
        for parameter in model.parameters():
            stack.callback(setattr, parameter, "grad", parameter.grad)
        stack.callback(trainer.checkpoint())
        stack.callback(BufferCopy(model, sys.maxsize).restore)
        stack.callback((guard := StepGuard(task, model)).attributes.restore)
        stack.enter_context(guard.probing(len(batches)))
        for owner in (task, *model.modules()):
            give_copies(owner)
        with (
            suppress(_Ended),
            Wrapped(torch.autograd, "backward", _end),
            trainer.skipping.given(map(copy_if_possible, cycle(batches))),
            uncompiled(),
            Observed(observers, is_alone=True),
        ):
            trainer.step()
        return True
    return False


def _end(*_arguments: object, **_options: object) -> None:
    raise _Ended
