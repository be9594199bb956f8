"""What the rehearsal's inspection says about a task, without the rehearsal's process."""

from hetertrain.task import Node, build_model, evaluate
from hetertrain_vehicle.training import inspection
from hetertrain_vehicle.training.trainer import Trainer


def warnings_of(task, node=None, *, is_private=False):
    frozen = inspection.inspect_frozen(task, build_model(task, None), type(task))
    trainer = Trainer(task, node or Node(id="car"))
    for _ in range(2):
        trainer.step()
    metrics, examples = evaluate(task, trainer.model, trainer.node)
    return [
        *frozen,
        *inspection.inspect_evaluation(trainer, {} if examples == 0 else metrics),
        *inspection.inspect_steps(trainer, is_private=is_private),
    ]
