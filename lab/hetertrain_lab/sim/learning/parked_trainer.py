"""What a simulated vehicle's trainer leaves to its next one, without model, optimiser and data."""

from typing import cast

from hetertrain_core.learning.layout import Array
from hetertrain_vehicle.trainer.trainer import Trainer


class ParkedTrainer:
    """Has all that ``Trainer.continue_from`` reads of an earlier trainer."""

    def __init__(self, trainer: Trainer) -> None:
        self.node, self.examples = trainer.node, trainer.examples
        self.has_trained = trainer.num_steps > 0 or trainer.node.start > 0
        """In this life, or perhaps in an earlier one."""
        self._personal = {name: each.copy() for name, each in trainer.personal().items()}
        self._names = trainer._changed()
        self.position, self.progress = trainer.position, trainer.progress

    def personal(self) -> dict[str, Array]:
        """Return the ``local`` tensors that are trained."""
        return self._personal

    def _changed(self) -> set[str]:
        return self._names

    def hand_to(self, trainer: Trainer) -> None:
        """Have a new trainer go on where this one stopped."""
        trainer.continue_from(cast("Trainer", self))
