"""Lists the training state that lasts beside the model, and finds the state that does not."""

from collections.abc import Iterator, Sequence

from hetertrain._task import Task
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.text import many
from hetertrain_vehicle.trainer.trainer import Trainer


def list_state(trainer: Trainer) -> list[str]:
    """Describe each part of the state that the task has declared, or the trainer has found."""
    declared, schedulers = trainer.declared, trainer.schedules.found
    listed = [] if declared.problem else [f"{name} (declared)" for name in declared.names]
    listed += [f"{name} ({type(each).__name__}, found)" for name, each in schedulers.items()]
    listed += [f"{name} (loss weights, found)" for name in sorted(trainer.kept)]
    if count := len(trainer.master_weights()):
        listed.append(f"the optimiser's copies of {many(count, 'tensor')} (found)")
    return listed


def inspect_state(
    trainer: Trainer, rates: Sequence[Sequence[list[float]]]
) -> Iterator[tuple[Finding, object]]:
    """Yield each finding about state that is lost, with the task's method that it concerns.

    A schedule may restart on purpose, or be stepped only at an epoch's end, so those are warnings.

    Args:
        trainer: the trainer, after some steps.
        rates: the learning rates of the first steps, of those after a synchronisation, and if there
            was one, of those after a restart.
    """
    kind, (first, *later) = type(trainer.task), rates
    if problem := trainer.declared.problem:
        text = f"the task's declared state does not last, because {problem}"
        remedy = "Let state_dict return tensors and plain values that load_state_dict accepts"
        yield Finding("state_lost", text, remedy), kind.state_dict
    if trainer.has_hidden_scheduler:
        text = (
            "the optimiser's scheduler restarts at each synchronisation: build it in optimizer, "
            "and keep it as an attribute of the task"
        )
        yield suspicion("schedule_restarts", text), kind.optimizer
    elif first[0] != first[-1] and first in later:
        event = "synchronisation" if first == later[0] else "ignition"
        text = (
            f"the learning rate's schedule restarts at each {event}: compute the rate from "
            "step.total, or declare its counter in the task's state_dict and load_state_dict"
        )
        yield suspicion("schedule_restarts", text), kind.local_step
    states = trainer.progress.schedulers.values()
    if kind.local_step is Task.local_step and any(s.is_replayable and not s.steps for s in states):
        text = (
            "nothing steps the scheduler, so the learning rate stays at its first value: call its "
            "step() in local_step"
        )
        yield suspicion("schedule_idle", text), kind.optimizer
