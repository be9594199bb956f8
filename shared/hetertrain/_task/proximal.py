"""FedProx's term ``μ/2 · ‖w - anchor‖²`` (Li et al. 2020, arXiv 1812.06127).

Its gradient is added when a torch optimiser steps. So it counts once, however a task's
``local_step`` computes, accumulates or scales its loss, and whichever optimiser that uses.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Self

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hetertrain._task.tensors import COMPILED
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import ParameterLayout, Role, Vector


class ProximalTerm:
    """Pulls a model's shared parameters towards the fleet's; personal ones are free."""

    def __init__(
        self, model: nn.Module, layout: ParameterLayout, mu: float, anchor: Vector
    ) -> None:
        """``anchor``: the global model, shape (layout.size,); on the processor it is not copied."""
        self._mu = mu
        self._anchors: dict[torch.Tensor, torch.Tensor] = {}
        self._depth = 0
        """How many ``step`` calls are under way: an optimiser may wrap another."""
        self._has_applied = False
        places = {place.name: place for place in layout.places if place.role is Role.PARAMETER}
        for name, parameter in model.named_parameters():
            if place := places.get(name.replace(COMPILED, "")):
                values = torch.from_numpy(anchor[place.start : place.start + place.size])
                self._anchors[parameter] = values.reshape(place.shape).to(parameter)

    @classmethod
    def towards(cls, anchors: Mapping[torch.Tensor, torch.Tensor], mu: float) -> Self:
        """Return the term for parameters that are given with their global values."""
        term = cls(nn.Module(), ParameterLayout.of({}, ()), mu, np.empty(0, np.float32))
        term._anchors.update(anchors)
        return term

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Add the term to each optimiser step within the block.

        Raises:
            TaskError: the block changed parameters without an optimiser.
        """
        before, self._depth = None if self._has_applied else self._checksum(), 0
        with (
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ):
            yield
        if not self._has_applied and self._checksum() != before:
            raise TaskError(
                "the job uses FedProx, but local_step changes parameters without a torch "
                "optimiser: call optimizer.step(), or choose another strategy"
            )

    def _checksum(self) -> list[float]:
        return [float(parameter.detach().abs().sum()) for parameter in self._anchors]

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        self._depth += 1
        if self._depth > 1:
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._add_gradient(optimizer)
            return None

        def with_term() -> Any:
            loss = closure()
            self._add_gradient(optimizer)
            squares = ((w.detach() - at).square().sum() for w, at in self._anchors.items())
            return None if loss is None else loss + self._mu / 2 * sum(squares)

        if len(args) > 1:
            return (args[0], with_term, *args[2:]), kwargs
        return args, kwargs | {"closure": with_term}

    def _after_step(self, *_arguments: object) -> None:
        self._depth -= 1

    def _add_gradient(self, optimizer: Optimizer) -> None:
        # Under a GradScaler, a fused optimiser gets gradients that are still scaled.
        scale = getattr(optimizer, "grad_scale", None)
        factor = self._mu if scale is None else self._mu * float(scale)
        for parameter in (each for group in optimizer.param_groups for each in group["params"]):
            if parameter not in self._anchors or not parameter.requires_grad:
                continue
            self._has_applied = True
            pull = (parameter.detach() - self._anchors[parameter]).mul_(factor)
            if (gradient := parameter.grad) is not None:
                gradient.add_(pull.sparse_mask(gradient.coalesce()) if gradient.is_sparse else pull)
            elif not isinstance(optimizer, torch.optim.SparseAdam):
                parameter.grad = pull
