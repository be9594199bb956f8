"""Keeps an export on the processor, wherever its task has put the model."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode


@contextmanager
def on_processor(model: nn.Module) -> Iterator[None]:
    """Move a model to the processor for a block, as if the machine had no other device.

    Code in the block that asks for one of the model's devices gets the processor too, since a
    ``forward`` may name its device.
    """
    held = [(m, n, t) for m in model.modules() for n, t in vars(m).items() if torch.is_tensor(t)]
    tensors = [*model.parameters(), *model.buffers(), *(each for *_, each in held)]
    if not (devices := [each.device for each in tensors if not (each.is_cpu or each.is_meta)]):
        yield
        return
    with ExitStack() as undo:
        undo.callback(model.to, next(iter(tensors)).device)
        model.cpu()
        for module, name, tensor in held:
            if vars(module)[name] is tensor:
                undo.callback(setattr, module, name, tensor)
                setattr(module, name, tensor.cpu())
        undo.enter_context(_WithoutDevices({each.type for each in devices}))
        yield


class _WithoutDevices(TorchFunctionMode):
    """Gives the processor to each call that names a device of some types."""

    def __init__(self, types: set[str]) -> None:
        super().__init__()
        self._types = types

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.cuda:
            return args[0]
        named = {n: self._own(v) if n == "device" else v for n, v in (kwargs or {}).items()}
        return func(*(map(self._own, args) if func is torch.Tensor.to else args), **named)

    def _own(self, value: object) -> object:
        is_device = isinstance(value, str | torch.device)
        return "cpu" if is_device and str(value).partition(":")[0] in self._types else value
