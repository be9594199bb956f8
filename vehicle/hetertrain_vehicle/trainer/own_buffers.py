"""Shared buffers that a node builds from its data or the job's parameters, and never trains.

A version has the values that the job began with. A loss's weights do not affect what the model
computes, so the node keeps its own, and sends the version's back unchanged. Any other such buffer
is refused: a release would not have the node's value, and the version's is not what the task meant.
"""

import re
from collections.abc import Callable, Collection, Mapping

import numpy as np
from torch import nn
from torch.nn.modules.loss import _Loss

from hetertrain._task import COMPILED, read_tensors, write_tensors
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import Array, ParameterLayout, Role
from hetertrain_core.protocol.description import are_alike, fingerprint

_LOSS_CLASS = re.compile(r"(Loss|Criterion)$")
_LOSS_BUFFER = re.compile(r"(class|pos|loss)_weights?$")
_STATISTICS = ("running_mean", "running_var")


class OwnBuffers:
    """Of one model, from when its task has built it."""

    def __init__(self, model: nn.Module, layout: ParameterLayout) -> None:
        self._model = model
        self.names = [
            place.name
            for place in layout.places
            if place.role is Role.BUFFER and not place.name.endswith(_STATISTICS)
        ]
        """The buffers in question, as long as training leaves them alone."""
        self.kept = loss_weights(model).intersection(self.names)
        """No version replaces these."""
        self.withheld: dict[str, Array] = {}
        """The last version's values of those that are kept."""
        tensors = read_tensors(model)
        self._built = {name: fingerprint(tensors[name]) for name in self.names}
        self._replaced: list[str] | None = None
        """Where the first version had other values; None: there was none yet."""

    def withhold(self, version: Mapping[str, Array]) -> dict[str, Array]:
        """Return a version's tensors without those that the node keeps."""
        if self._replaced is None:
            others = (name for name in self.names if name not in self.kept)
            self._replaced = [name for name in others if self._differs(name, version)]
        self.withheld = {name: np.array(version[name]) for name in self.kept}
        return {name: array for name, array in version.items() if name not in self.kept}

    def release(self, changed: Collection[str]) -> None:
        """Let buffers be merged that training has changed, such as a loss's running centre."""
        for name in self.kept.intersection(changed):
            self.kept.remove(name)
            if name in self.withheld and self._differs(name, self.withheld):
                # What was learnt from another beginning does not add to the version's value.
                write_tensors(self._model, {name: self.withheld[name]})
            self.withheld.pop(name, None)

    def check(self, changed: Collection[str], build: Callable[[], nn.Module]) -> None:
        """Insist, after some steps, that no version has replaced what the task meant to differ.

        Args:
            changed: what training has changed.
            build: returns the model without a node and with default parameters. Where that has the
                node's values, the version's are from trained weights that the job began with.

        Raises:
            TaskError: one has.
        """
        if suspects := [name for name in self._replaced or () if name not in changed]:
            usual = read_tensors(build())
            if name := next((name for name in suspects if self._differs(name, usual)), None):
                raise TaskError(
                    f"buffer {name!r} is built from this node's data or the job's parameters, but "
                    "each version replaces it with the value that the job began with. If only the "
                    "loss uses it, name it in the task's 'local'. If the model's output depends on "
                    "it, build it alike everywhere, and create a new job to change it"
                ).data_free()
            self._replaced = []

    def _differs(self, name: str, tensors: Mapping[str, Array]) -> bool:
        return not are_alike(self._built[name], fingerprint(tensors[name]))


def loss_weights(model: nn.Module) -> set[str]:
    """Name the buffers that, by their module's class or their own name, only a loss uses."""
    return {
        name.replace(COMPILED, "")
        for prefix, module in model.named_modules(remove_duplicate=False)
        for name, _ in module.named_buffers(prefix, recurse=False, remove_duplicate=False)
        if _LOSS_BUFFER.search(name) or (prefix and _is_loss(module))
    }


def _is_loss(module: nn.Module) -> bool:
    # A wrapper such as ModelWithLoss has parameters, and its buffers may be the model's.
    is_named = _LOSS_CLASS.search(type(module).__name__) and not list(module.parameters())
    return isinstance(module, _Loss) or bool(is_named)
