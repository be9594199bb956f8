"""Which modules of a model train in training mode.

A backbone from ``from_pretrained`` arrives in eval mode, and PyTorch's loops call ``model.train()``
before they begin. That would also undo what a task has done on purpose, so eval mode stays for a
module with nothing to train, and for a single layer, such as a BatchNorm with fixed statistics.
"""

from collections.abc import Collection, Iterator

from torch import nn

from hetertrain._task import COMPILED


class Modes:
    """Of one model, from when its task has built it."""

    def __init__(self, model: nn.Module, fixed: list[nn.Module], frozen: Collection[str]) -> None:
        """``fixed``: modules whose statistics must not change; ``frozen``: untrained tensors."""
        self._model, self._fixed = model, fixed
        self._in_eval = list(_blocks_in_eval(model)) if model.training else []
        self._train_blocks({id(each) for name, each in self._named() if name not in frozen})

    def apply(self) -> None:
        """Set the modes for a step."""
        if not self._model.training:
            self._model.train()
        for module in self._fixed:
            module.training = False

    def unfreeze(self, changed: Collection[str]) -> None:
        """Put the modules into training mode whose parameters the task has begun to train."""
        if not self._fixed and not self._in_eval:
            return
        trained = {
            id(each) for name, each in self._named() if name in changed and each.requires_grad
        }
        self._train_blocks(trained)
        for module in [each for each in self._fixed if _has_any(each, trained)]:
            self._fixed.remove(module)
            module.training = True

    def _train_blocks(self, trained: set[int]) -> None:
        for block in [each for each in self._in_eval if _has_any(each, trained)]:
            self._in_eval.remove(block)
            block.train()

    def _named(self) -> Iterator[tuple[str, nn.Parameter]]:
        return ((name.replace(COMPILED, ""), each) for name, each in self._model.named_parameters())


def _has_any(module: nn.Module, parameters: set[int]) -> bool:
    return any(id(each) in parameters for each in module.parameters())


def _blocks_in_eval(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost modules that are in eval mode and consist of others."""
    for child in module.children():
        if child.training:
            yield from _blocks_in_eval(child)
        elif next(child.children(), None) is not None:
            yield child
