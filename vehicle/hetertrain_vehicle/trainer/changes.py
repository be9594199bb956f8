"""Finds out which tensors training changes, among those that no optimiser is expected to.

``requires_grad`` does not tell: an EMA teacher changes without it, and a layer may be unfrozen
later. Nor do PyTorch's version counters, which miss writes through ``.data``. So values are
compared by checksum, between orders and never between steps.
"""

from collections.abc import Collection, Iterable

import torch
from torch import nn

from hetertrain._task.tensors import is_plain, state_of

WORD_BYTES = 4
SMALL_VALUES = 1 << 14
"""A larger tensor that does not travel, as of a frozen backbone, is compared only each time the
steps have doubled. Its layer's bias shows a change sooner."""


class Changes:
    """Watches some tensors of one model."""

    def __init__(self, model: nn.Module, watched: Iterable[str], travelling: Collection[str]):
        """``travelling``: the tensors that a version replaces."""
        self.names: set[str] = set()
        """Those that training has changed; they are not compared any more."""
        self._model, self._travelling = model, travelling
        state = state_of(model)
        self._sums = {
            name: _checksum(state[name])
            for name in watched
            if name in state and is_plain(name, state[name])
        }
        self._steps = self._thorough_at = 0

    def poll(self, num_steps: int, *, is_thorough: bool = False) -> None:
        """Bring ``names`` up to date, after so many steps in all."""
        if not self._sums or (num_steps == self._steps and not is_thorough):
            return
        self._steps = num_steps
        if num_steps >= self._thorough_at:
            is_thorough, self._thorough_at = True, 2 * num_steps
        state = state_of(self._model)
        found = {
            name
            for name, before in self._sums.items()
            if is_thorough or name in self._travelling or state[name].numel() <= SMALL_VALUES
            if _checksum(state[name]) != before
        }
        self.add(found)

    def add(self, names: Iterable[str]) -> None:
        """Take tensors as changed."""
        for name in names:
            self.names.add(name)
            self._sums.pop(name, None)

    def on_loaded(self) -> None:
        """Compare with the version that has just replaced the travelling tensors."""
        if names := [name for name in self._sums if name in self._travelling]:
            state = state_of(self._model)
            self._sums |= {name: _checksum(state[name]) for name in names}


def _checksum(tensor: torch.Tensor) -> int:
    """Add up a tensor's bits, on its device and as fast as memory is read."""
    if type(tensor) is not torch.Tensor or tensor.is_meta or not tensor.numel():
        return 0  # A subclass that wraps others, as quantised weights do.
    flat = tensor.reshape(-1)
    if flat.stride(0) != 1 or flat.storage_offset() * flat.element_size() % WORD_BYTES:
        flat = flat.new_empty(flat.shape).copy_(flat)
    octets = flat.view(torch.uint8)
    end = len(octets) - len(octets) % WORD_BYTES
    total = int(octets[:end].view(torch.int32).sum(dtype=torch.int32)) if end else 0
    return hash((total, *octets[end:].tolist()))
