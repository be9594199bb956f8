"""What the rehearsal's inspection says about a task, without the rehearsal's process."""

from copy import copy

from hetertrain._task import Node, build_model, evaluate
from hetertrain_vehicle.dry_run import inspection
from hetertrain_vehicle.trainer.trainer import Trainer


def warnings_of(task, node=None, **options):
    return list(map(str, findings_of(task, node, **options)))


def findings_of(task, node=None, *, is_private=False):
    frozen = inspection.inspect_frozen(task, build_model(task, None), type(task))
    trainer = Trainer(task, node or Node(id="car"))
    for _ in range(2):
        trainer.step()
    metrics, examples = evaluate(task, trainer.model, trainer.node)
    values = inspection.TaskValues(task)
    found = [
        *frozen,
        *inspection.inspect_evaluation(trainer, {} if examples == 0 else metrics),
        *inspection.inspect_steps(trainer, is_private=is_private),
    ]
    if found:  # A faulty task may not get any further.
        return found
    assert inspection.finish_epoch(trainer, 0.1) is None
    rebuilt = inspection.Rebuilt(trainer, copy(task), (), evaluates=examples != 0)
    return [finding for finding, _ in rebuilt.inspect(values.learnt(task))] + rebuilt.notes
