"""Lets code run on a GPU although it has left some of its tensors on the CPU.

Such code works on a laptop, and PyTorch refuses it beside a GPU. So it first runs as it is written.
Only after such a refusal does it run under ``Moving``, which repeats each refused operation with
its tensors on one device. Code that PyTorch accepts is thus never changed or slowed down.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import clear_frames
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from hetertrain._task.device import device_of, uncompiled
from hetertrain._task.failures import causes
from hetertrain._task.redaction import machine_fault

_CPU = torch.device("cpu")
_NAMES_DEVICE = re.compile(r"device(?!=')|(?<!device=')cuda|cpu", re.IGNORECASE)
"""It passes over the ``device='cuda:0'`` of a tensor that a message prints."""
_WRITES = re.compile(r"[a-z]\w*[^_]_|__i(?!nt_|ter|nvert|ndex)[a-z]+__|__setitem__")
"""The names of the functions that write to their first argument."""


def is_mixing(error: BaseException, device: torch.device) -> bool:
    """Tell whether an error of code whose model is on ``device`` may come from a tensor elsewhere.

    PyTorch has no class for these errors, and words them in many ways, but each names a device.
    """
    if device.type == "cpu" and not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return False
    refusals = (e for e in causes(error) if isinstance(e, RuntimeError | TypeError | ValueError))
    return any(_NAMES_DEVICE.search(str(each)) for each in refusals) and not machine_fault(error)


class FaithfulMode(TorchFunctionMode):
    """A mode under which ``l1_loss`` keeps its weights, which PyTorch does not pass to a mode."""

    def __enter__(self) -> Self:
        functional = vars(torch.nn.functional)
        self._own = own = functional["handle_torch_function"]

        def with_weights(function: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
            if function is functional["l1_loss"]:
                kwargs.setdefault("weight", tensors[2])
            return own(function, tensors, *args, **kwargs)

        functional["handle_torch_function"] = with_weights
        super().__enter__()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return self

    def __exit__(self, *error: object) -> None:
        vars(torch.nn.functional)["handle_torch_function"] = self._own
        super().__exit__(*error)  # type: ignore[no-untyped-call]  # torch leaves it untyped


class Moving(FaithfulMode):
    """Repeats an operation that PyTorch refuses because of where its tensors are."""

    def __init__(self, device: torch.device) -> None:
        """``device`` is the model's, on which operations run unless they have to run elsewhere."""
        self._device = device
        self.has_moved = False
        """Whether any operation has been repeated."""

    def __torch_function__(
        self, function: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            return function(*args, **kwargs)
        except Exception as error:
            if function is not Tensor.backward and is_mixing(error, self._device):
                self.has_moved = True
                for call in self._placements(function, args, kwargs):
                    with _unless_mixing(self._device):
                        return function(*call[0], **call[1])
            raise

    def _placements(self, function: Any, args: Any, kwargs: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the arguments with their tensors on other devices, the fastest choice first."""
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]

        def placed(choose: Callable[[Tensor], torch.device]) -> Any:
            return tree_map_only(Tensor, lambda each: each.to(choose(each)), (args, kwargs))

        written = kwargs.get("out")
        if written is None and args and writes_in_place(function):
            written = args[0]
        if written is not None:  # A copy of that tensor would take the result with it.
            device = tree_leaves(written)[0].device
            yield placed(lambda _: device)
            return
        if any(each.device != self._device for each in tensors):
            yield placed(lambda _: self._device)
        if len(tensors) > 1:  # The lengths of packed sequences must be on the CPU.
            yield placed(lambda each: self._device if each.is_floating_point() else _CPU)
        # NumPy, a generator of the CPU and some kernels work only there.
        args, kwargs = placed(lambda _: _CPU)
        yield args, kwargs | ({"device": _CPU} if "device" in kwargs else {})


def writes_in_place(function: object) -> bool:
    """Tell by its name whether a function of PyTorch writes to its first argument."""
    return bool(_WRITES.fullmatch(getattr(function, "__name__", "").removeprefix("_foreach_")))


def run_beside[T](
    model: nn.Module,
    action: Callable[[], T],
    *,
    moves: bool,
    rewind: Callable[[], None] = lambda: None,
) -> tuple[T, BaseException | None]:
    """Call an action that computes with a model, and once more if it mixes devices.

    Args:
        model: decides on which device refused operations are repeated.
        action: may be called twice.
        moves: whether the action is known to mix devices, which spares the first attempt.
        rewind: is called before a second attempt.

    Returns:
        The action's result, and the refusal if this call has shown that it mixes devices.
    """
    refusal = None
    if not moves:
        try:
            return action(), None
        except Exception as error:
            if not is_mixing(error, device_of(model)):
                raise
            clear_frames(error.__traceback__)  # They hold the first attempt's activations.
            refusal = error
        rewind()
    # Compiled code would not reach the mode.
    with uncompiled(), Moving(device_of(model)) as mode:
        return action(), refusal if mode.has_moved else None


@contextmanager
def _unless_mixing(device: torch.device) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.__suppress_context__ = True  # Else the first refusal would count as its cause.
        if not is_mixing(error, device):
            raise
