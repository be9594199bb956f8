"""Lets Hugging Face's Accelerate behave as in a script, which has one loop and one optimiser.

An accelerator keeps each optimiser that it has prepared, and unscales the gradients once for each.
It ends an accumulation early at the end of an epoch, so the later ones can span two steps. It finds
that end in a global state, which all trainers of a simulation would share.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from torch import Tensor

from hetertrain_vehicle.trainer.bad_batches.libraries import Wrapped


class AccelerateState:
    """One trainer's part of Accelerate's state. It does nothing unless that library is in use."""

    def __init__(self) -> None:
        self.gradients: list[Tensor | None] = []
        """The parameters' gradients, if the latest step has ended within an accumulation."""
        self._prepared: list[tuple[Any, Any]] = []
        self._loaders: list[Any] = [None]

    @contextmanager
    def replacing_optimizers(self) -> Iterator[None]:
        """Let the optimisers that the block prepares replace those of the previous block."""
        if (kind := getattr(sys.modules.get("accelerate"), "Accelerator", None)) is None:
            yield
            return
        prepared, self.gradients = list[tuple[Any, Any]](), []

        def prepare(own: Any, accelerator: Any, *arguments: Any, **options: Any) -> Any:
            prepared.append((accelerator, optimizer := own(accelerator, *arguments, **options)))
            return optimizer

        with Wrapped(kind, "prepare_optimizer", prepare):
            yield
        if not prepared:  # The task keeps its first optimiser.
            return
        for accelerator, old in (each for each in self._prepared if each not in prepared):
            accelerator._optimizers[:] = [e for e in accelerator._optimizers if e is not old]
            accelerator._schedulers[:] = [
                e for e in accelerator._schedulers if old not in e.optimizers
            ]
        self._prepared = prepared

    def applied(
        self, optimizer: object, parameters: Sequence[Tensor]
    ) -> AbstractContextManager[None]:
        """Give one step this trainer's open loaders, and its unfinished accumulation."""
        kind = getattr(sys.modules.get("accelerate.state"), "GradientState", None)
        if kind is None or not kind._shared_state:
            return nullcontext()
        return self._lent(kind(), optimizer, parameters)

    @contextmanager
    def _lent(self, state: Any, optimizer: object, parameters: Sequence[Tensor]) -> Iterator[None]:
        others, state.dataloader_references = state.dataloader_references, self._loaders
        state.sync_gradients = not self.gradients
        for parameter, gradient in zip(parameters, self.gradients, strict=False):
            parameter.grad = None if gradient is None else gradient.clone()  # The step may fail.
        try:
            yield
            # An optimiser that was not prepared, such as a private job's, has applied them.
            is_open = not state.sync_gradients and hasattr(optimizer, "gradient_state")
            self.gradients = [each.grad for each in parameters] if is_open else []
        finally:
            self._loaders, state.dataloader_references = state.dataloader_references, others
