"""Shows an observer a step's calls of a few of PyTorch's functions, and changes none of them.

Only these functions are replaced, and only during the step, by wrappers that return the original's
result. A ``TorchFunctionMode`` would not do, because PyTorch behaves differently under any mode: it
leaves its fast paths, and ``l1_loss`` loses its weights. Hooks on modules also end the fast paths.

Compiled code does not call these functions, and stays compiled. An observer learns from
``CompiledCode`` that it has missed something, and may then ask for a ``Repeat``.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch._subclasses.functional_tensor import FunctionalTensor
from torch.jit._builtins import _find_builtin, _register_builtin
from torch.utils._python_dispatch import _disable_current_modes

from hetertrain._task.readings import is_capturing

Function = tuple[Any, str]
"""The module of a function, and its name."""
BATCH_NORM: Function = torch, "batch_norm"
CROSS_ENTROPY: Function = torch._C._nn, "cross_entropy_loss"
NLL_LOSS: Function = torch._C._nn, "nll_loss_nd"
"""``torch.nn.functional`` looks these three up in each call, and passes all arguments by position.
They are therefore reached however a task has imported the function or the module."""
BACKWARD: Function = torch.autograd, "backward"

Observers = Mapping[Function, Callable[..., None]]
"""Each gets a call's result, and then its positional arguments."""
Repeat = Callable[[Observers], bool]
"""Shows the observers the latest step's forward pass, uncompiled, and says whether that worked."""
Repeating = Callable[[], AbstractContextManager[Repeat]]
"""Returns a context in which a step can be repeated after it has succeeded."""

_TRACED = FakeTensor, FunctionalTensor
_active: ContextVar[tuple[Observers, ...]] = ContextVar("observers", default=())
"""Other threads have their own value, and so go unobserved."""


class Observed:
    """A block whose calls the ``observers`` see; if ``is_alone``, those of outer blocks do not."""

    def __init__(self, observers: Observers, *, is_alone: bool = False) -> None:
        self._observers, self._is_alone = observers, is_alone

    def __enter__(self) -> None:
        outer = () if self._is_alone else _active.get()
        self._token, self._replaced = _active.set((*outer, self._observers)), []
        for function in self._observers:
            if not hasattr(own := getattr(*function), "is_observed"):
                self._replaced.append((*function, own))
                setattr(*function, _wrapper(function, own))

    def __exit__(self, *_error: object) -> None:
        for replaced in self._replaced:
            setattr(*replaced)
        _active.reset(self._token)


class CompiledCode:
    """Observes ``BACKWARD`` to find out whether a step trains through compiled code."""

    has_run = False

    def __call__(self, _result: None, losses: Any = (), *_others: object) -> None:
        """Search the graph of a backward pass."""
        roots = losses if isinstance(losses, list | tuple) else [losses]
        nodes: list[Any] = [getattr(each, "grad_fn", None) for each in roots]
        seen = {None}
        while nodes and not self.has_run:
            if (node := nodes.pop()) not in seen:
                seen.add(node)
                self.has_run = is_compiled(node)
                nodes += [each for each, _ in node.next_functions]


def is_compiled(node: Any) -> bool:
    """Tell whether an operation in autograd's graph stands for a whole piece of compiled code."""
    return type(node).__name__ == "CompiledFunctionBackward"


@cache
def _wrapper(function: Function, own: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        result = own(*arguments, **options)
        if not torch.compiler.is_compiling() and _is_real(result):
            if torch._C._len_torch_dispatch_stack():  # Selective checkpointing counts operations.
                with _disable_current_modes():
                    _show(function, result, arguments)
            else:
                _show(function, result, arguments)
        return result

    # A compiler that first runs during a step must take the wrapper for the original.
    vars(call).update(is_observed=True, _torchdynamo_inline=own)
    if (operator := _find_builtin(own)) is not None:  # type: ignore[no-untyped-call]  # torch leaves it untyped
        _register_builtin(call, operator)
    # Between the pieces of a compiled function, Dynamo would compile the wrapper as another piece.
    frames: Any = torch._C._dynamo.eval_frame
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(call.__code__, frames._FrameExecStrategy(skip, skip))
    return call


def _is_real(result: Tensor | None) -> bool:
    """Tell a step's own call from one that is traced, captured, transformed or in ``backward``."""
    return not (
        isinstance(result, _TRACED)
        or torch._C._current_graph_task_id() != -1
        or torch._C._are_functorch_transforms_active()
        or torch._C._is_tracing()
        or is_capturing()
    )


def _show(function: Function, result: Tensor | None, arguments: tuple[Any, ...]) -> None:
    for observers in _active.get():
        if (observer := observers.get(function)) is not None:
            observer(result, *arguments)
