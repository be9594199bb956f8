"""Lets PyTorch's optimisers run without importing its compiler.

Their methods have decorators that matter only under ``torch.compile``, but that import
``torch._dynamo`` at their first call. That import takes about as long as PyTorch's own, at each
ignition. The decorators are private, so they are recognised by name: with a PyTorch that has
others, the optimisers stay unchanged and the trainer only starts more slowly.
"""

import sys
from collections.abc import Callable
from functools import wraps
from inspect import isfunction
from typing import Any

import torch
from torch.optim import Optimizer

_NOT_COMPILED = "_disable_dynamo.<locals>.inner"
_SETS_GRAD_MODE = "_use_grad_for_differentiable.<locals>._use_grad"


def defer_compiler() -> None:
    """Make the optimisers of this process skip those decorators until something imports the
    compiler. Call it before the first optimiser is built, and only in a process of our own.
    """
    for owner in vars(torch.optim).values():
        if isinstance(owner, type) and issubclass(owner, Optimizer):
            for name, method in list(vars(owner).items()):
                decorator = method.__code__.co_qualname if isfunction(method) else ""
                if decorator in (_NOT_COMPILED, _SETS_GRAD_MODE):
                    setattr(owner, name, _bypass(method, decorator == _SETS_GRAD_MODE))


def _bypass(decorated: Any, sets_grad_mode: bool) -> Callable[..., Any]:
    @wraps(decorated)
    def method(self: Optimizer, *arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling() or "torch._dynamo" in sys.modules:
            return decorated(self, *arguments, **options)
        has_grad = self.defaults["differentiable"] if sets_grad_mode else torch.is_grad_enabled()
        with torch.set_grad_enabled(has_grad):
            return decorated.__wrapped__(self, *arguments, **options)

    return method
