"""Records what a model is called with in a rehearsal, to verify its export on real inputs.

Only the task knows how a batch becomes the model's arguments, so they are taken at the model.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import nn
from torch.utils import _pytree

from hetertrain._export.verification import Call

CALLS_MAX, BYTES_MAX = 16, 1 << 28


class RealCalls:
    """Copies of the arguments of a model's first calls."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self._num_bytes = 0

    @contextmanager
    def recorded(self, model: nn.Module) -> Iterator[None]:
        """Record the calls of a model within the block."""
        if isinstance(model, torch.jit.ScriptModule):  # It takes no hooks.
            yield
            return
        with model.register_forward_pre_hook(self._record, with_kwargs=True):
            yield

    def _record(self, _model: nn.Module, positional: Any, named: Any) -> None:
        if len(self.calls) < CALLS_MAX and not torch.compiler.is_compiling():
            with suppress(RuntimeError, TypeError):
                self.calls.append(
                    _pytree.tree_map_only(torch.Tensor, self._copy, (positional, named))
                )

    def _copy(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Copy a tensor, since a model may write to its inputs; None if too much is kept."""
        if self._num_bytes + tensor.nbytes > BYTES_MAX:
            return None
        self._num_bytes += tensor.nbytes
        # NumPy refuses the tensors that are unusable after the call, such as those inside vmap.
        return torch.from_numpy(tensor.numpy(force=True).copy())
