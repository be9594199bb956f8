"""Finds training steps that go nowhere.

Steps are made until nothing looks wrong, so that a warm-up, a new adapter or a rarely used branch
can clear itself. What still looks wrong at the limit of steps or time is reported.
"""

import re
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from math import prod
from time import monotonic

import numpy as np
import torch
from torch import nn

from hetertrain._task import Task, freeze
from hetertrain._task.lightning.task import LightningTask
from hetertrain._task.tensors import check_optimizer
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import Integers, Vector
from hetertrain_vehicle.dry_run.inspection.watch import StepWatch, Watched
from hetertrain_vehicle.trainer.trainer import Trainer

STEPS_MIN, STEPS_MAX, SECONDS_MAX = 2, 128, 30.0
"""No further step begins after this time."""
EVIDENCE_STEPS = 3
"""Fewer steps give no warning."""
LOST_SHARE = 1 / 3
"""Of the steps. A task may skip a few on purpose, as after a spike of the loss."""
STUCK_SHARE = 1 / 4
"""Of the 16-bit values. Gains and biases alone stay below it, and cost little accuracy."""
NAMES_SHOWN = 4
BROADCAST = r"Using a target size \((.*?)\) that is different to the input size \((.*?)\)\."
"""How PyTorch's losses warn of unequal shapes."""
OWN_SCALE = (torch.optim.RMSprop, torch.optim.Adagrad, torch.optim.Adadelta, torch.optim.Adamax)
"""These divide gradients by their own size, and share no second moment."""
UNUSED, STALLED = "gradients_unused", "training_stalled"
_OPEN = None
"""A suspicion that only further steps can decide, and that is never reported."""


def inspect_steps(trainer: Trainer, *, is_private: bool = False) -> list[Finding]:
    """Return the findings about what further steps do; the model gets its values back."""

    def step(watch: StepWatch) -> float:
        trainer.version += watch.has_updated  # A warm-up or a rotation may count versions.
        return trainer.step()

    with restored(trainer), warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", BROADCAST)
        found = _inspect(trainer.model, step, STEPS_MAX, is_private=is_private)
    for match in filter(None, (re.match(BROADCAST, str(each.message)) for each in caught)):
        target, output = (list(map(int, re.findall(r"\d+", each))) for each in match.groups())
        # One target for all outputs, or a batch of one, is broadcast without harm.
        if prod(np.broadcast_shapes(target, output)) > max(prod(target), prod(output)):
            text = (
                f"the loss compares outputs of shape {output} with targets of shape {target}, and "
                "so each output with every target"
            )
            # A matrix of pairwise costs is built on purpose, with an axis of 1 on each side.
            is_slip = len(target) != len(output) and prod(target) == prod(output)
            broadcast = Finding("loss_broadcast", text, "Give both the same shape")
            return [broadcast.proven_if(is_slip), *found]
    return found


def inspect_optimizer(task: Task, model: nn.Module) -> list[Finding]:
    """Return the findings that need no data, from steps with a gradient of 1. These change the
    model. A ``local_step`` of the task's own may update it in any way, and is not judged.
    """
    try:
        freeze(task, model)
        optimizer = task.optimizer(model)
    except (Exception, SystemExit) as error:  # It may need a vehicle's data.
        is_refusal = isinstance(task, LightningTask) and type(error) is TaskError
        return [Finding("optimizer_invalid", str(error))] if is_refusal else []
    try:
        check_optimizer(task, optimizer)
    except TaskError as error:  # It may return None only because it has no data.
        return [Finding("optimizer_invalid", str(error)).proven_if(optimizer is not None)]
    if type(task).local_step is not Task.local_step:
        return _own_scales([type(optimizer)])

    def step(_: StepWatch) -> float:
        model.zero_grad()
        torch.autograd.backward([each.sum() for each in model.parameters() if each.requires_grad])
        optimizer.step()
        return 1.0

    return _inspect(model, step, EVIDENCE_STEPS, is_private=False)


@contextmanager
def restored(trainer: Trainer) -> Iterator[tuple[Vector, Integers]]:
    """Yield the trainer's version, and give its model the same values again after the block."""
    version, personal = trainer.vector(), deepcopy(trainer.personal())
    try:
        yield version
    finally:
        trainer.load(*version)
        trainer.restore(personal)


def _inspect(
    model: nn.Module, step: Callable[[StepWatch], float], steps_max: int, *, is_private: bool
) -> list[Finding]:
    found, give_up_at = list[Finding](), monotonic() + SECONDS_MAX
    # A failure in these further steps must not refuse a task; the steps before it still count.
    with suppress(Exception, SystemExit), ExitStack() as hooks:
        watch = StepWatch(model, hooks)
        for number in range(1, steps_max + 1):
            watch.end_step(step(watch))
            suspicions = list(_judge(watch, is_private=is_private))
            found = list(filter(None, suspicions)) if number >= EVIDENCE_STEPS else []
            found += () if is_private else _own_scales(watch.optimizers)
            if (number >= STEPS_MIN and not suspicions) or monotonic() > give_up_at:
                break
    return found


def _own_scales(kinds: Collection[type]) -> list[Finding]:
    """Warn of each kind of optimiser with which a fleet learns its median vehicle."""
    return [
        suspicion(
            "optimizer_unsuited",
            f"{known.__name__} scales steps by each vehicle's own gradients, so the fleet loses "
            "much accuracy if vehicles' data differ",
            "Use Adam or AdamW, whose scale the fleet shares, or SGD",
        )
        for known in OWN_SCALE
        if any(issubclass(kind, known) for kind in kinds)
    ]


def _judge(watch: StepWatch, *, is_private: bool) -> Iterator[Finding | None]:
    """Yield what looks wrong so far, but not its consequences.

    A task may hold a part of its model still on purpose, or begin with a rate of 0. So an error
    needs gradients that are lost again and again, or an optimiser that steps and trains nothing.
    """
    tensors = [each for each in watch.tensors.values() if each.parameter.requires_grad]
    graded, steps = [each for each in tensors if each.has_gradient], watch.steps
    starved = [e for e in graded if e.rates and not e.is_fed and (e.is_zeroed or not e.is_changed)]
    # A bias may rightly have no gradient: before BatchNorm, or in a difference of two outputs.
    dead = [e for e in tensors if e.is_reached and not e.has_gradient and e.parameter.ndim > 1]
    yield from _unreached(watch, tensors)
    if (lost := watch.lost_steps + watch.idle_steps) >= LOST_SHARE * steps:
        yield Finding(
            UNUSED,
            f"{lost} of {steps} steps computed gradients for {_listed(graded)} and never applied "
            "them: the trainer clears all gradients before each local_step",
            "Call optimizer.step() in every local_step, and accumulate over several batches inside "
            "one call",
        ).proven_if(watch.losses > 1 or lost == STEPS_MAX)
    elif watch.has_overflowed or watch.idle_steps:
        yield _OPEN
    elif starved and (starved == graded or any(each.parameter.ndim > 1 for each in starved)):
        yield Finding(
            UNUSED,
            f"optimizer.step() found no gradient for {_listed(starved)}, although backward() "
            "computes one",
            "Call backward() first and optimizer.step() next, without zero_grad() between them",
        ).proven_if(starved == graded)
    elif stalls := list(_stalls(watch, graded)):
        yield from () if is_private else stalls  # Such a job replaces the task's optimiser.
    elif dead and watch.has_loss:  # A perfect model has no gradient.
        found = suspicion(
            STALLED,
            f"the gradient of {_listed(dead)} was zero in {steps} steps",
            "Look for two factors that both begin at zero, for rounding or a threshold in forward, "
            "and for dead activations",
        )
        yield _OPEN if any(each.is_warming for each in tensors) else found


def _unreached(watch: StepWatch, tensors: list[Watched]) -> Iterator[Finding]:
    unreached = [e for e in tensors if not (e.is_reached or e.is_fed or e.is_changed)]
    text = f"{_listed(unreached)} got no gradient in {watch.steps} steps"
    if unreached and any(each.is_reached for each in tensors):
        yield suspicion(
            STALLED,
            f"{text}: the loss does not use them, or detach(), no_grad() or reentrant "
            "checkpointing cuts them off",
            "Connect them (use_reentrant=False), or freeze them with requires_grad_(False)",
        )
    elif unreached and unreached == tensors:  # Else the task trains without a backward pass.
        remedy = "Compute the loss with the argument 'model', not with a copy, and call backward()"
        # Without an optimiser, it may learn only buffers. Without a loss, it may lack labels.
        yield Finding(UNUSED, text, remedy).proven_if(watch.optimizers and watch.has_loss)


def _stalls(watch: StepWatch, graded: list[Watched]) -> Iterator[Finding | None]:
    """Yield why tensors with a gradient do not change."""
    steps, unheld = watch.steps, [each for each in graded if not each.rates]
    rounded = [each for each in graded if each.is_rounded]
    stuck = [each for each in rounded if each.stuck_share > 1 / 2]
    is_warming = any(each.is_warming for each in graded)
    # Updates by hand, or through master weights, may take long to show in some tensors.
    if _size(unheld) > watch.foreign_values and not any(each.is_written for each in unheld):
        yield Finding(
            UNUSED,
            f"no optimiser updated {_listed(unheld)} in {steps} steps, although they get gradients",
            "Build the optimiser from all parameters of the argument 'model', or freeze these with "
            "requires_grad_(False)",
        ).proven_if(not (watch.foreign_values or any(e.rates for e in watch.tensors.values())))
    elif resting := [e for e in graded if e.rates and not any(e.rates) and not e.is_changed]:
        yield suspicion(
            STALLED,
            f"the learning rate of {_listed(resting)} was 0 in {steps} steps",
            "Set a positive rate and step its scheduler, or freeze them with requires_grad_(False)",
        )
    elif stuck and _size(stuck) >= STUCK_SHARE * _size(rounded):
        dtype = str(stuck[0].parameter.dtype).removeprefix("torch.")
        found = suspicion(
            STALLED,
            f"most values of {_listed(stuck)} did not change in {steps} steps, because the steps "
            f"are lost in the rounding of {dtype}",
            "Keep trained weights in float32, with model.float(), and use torch.autocast for speed",
        )
        yield _OPEN if is_warming else found
    elif graded and watch.has_loss and not any(each.is_changed for each in graded):
        text = f"{_listed(graded)} did not change in {steps} steps"
        found = suspicion(STALLED, text, "Raise the learning rate")
        yield _OPEN if is_warming or watch.foreign_values else found


def _size(tensors: Iterable[Watched]) -> int:
    return sum(each.parameter.numel() for each in tensors)


def _listed(tensors: Iterable[Watched]) -> str:
    return first_of([each.name for each in tensors], NAMES_SHOWN)
