"""Where a trainer computes: on the processor, or on a graphics card if there is one.

A task need not know. Its batches are moved there, and when it measures, its model can be called
from the processor. The random generators are seeded and restored here too, because each device has
its own.
"""

from __future__ import annotations

import random
import sys
import threading
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy
from typing import Any

import numpy as np
import torch
from torch import nn

from hetertrain_core.base.errors import TrainError

AUTO = "auto"
NUMPY_SEEDS = 1 << 32
_CPU = torch.device("cpu"), "cpu"
_thread = threading.local()
"""Has ``stays_on_device``. Compiled code traces hooks, and could not read a ``ContextVar``."""


def find_device(name: str) -> str:
    """Return the device of this name; for ``auto``, the one that is there.

    Raises:
        TrainError: it cannot be used.
    """
    if name == AUTO:
        return "cuda" if torch.cuda.is_available() else "cpu"
    try:
        torch.empty(0, device=name)
    except (AssertionError, RuntimeError) as error:  # A torch without CUDA raises the first.
        text = str(error).partition("\n")[0]
        raise TrainError(f"device {name!r} cannot be used: {text}").data_free() from error
    return name


def device_of(model: nn.Module) -> torch.device:
    """Return where a model lies."""
    return next((tensor.device for tensor in model.parameters()), torch.device("cpu"))


def move(value: Any, device: torch.device | str) -> Any:
    """Return a batch with its tensors on a device; what holds them may be nested."""
    if device in _CPU:  # A copy to it that does not block may be read before it has arrived.
        return map_tensors(lambda each: each if each.is_cpu else each.to(device), value)
    return map_tensors(lambda each: each.to(device, non_blocking=True), value)


def map_tensors(
    change: Callable[[torch.Tensor], torch.Tensor],
    value: Any,
    other: Callable[[Any], Any] = lambda each: each,
) -> Any:
    """Return a batch in new containers, with ``change`` applied to each of its tensors, and
    ``other`` to each of its other values.
    """
    match value:
        case torch.Tensor():
            return change(value)
        case list():
            return [map_tensors(change, each, other) for each in value]
        case tuple():
            changed = [map_tensors(change, each, other) for each in value]
            return type(value)(*changed) if hasattr(value, "_fields") else tuple(changed)
        case dict() | UserDict():  # Hugging Face's batches and outputs are read by attribute, too.
            same = {} if type(value) is dict else copy(value)  # Compiled code cannot trace a copy.
            for key, each in value.items():
                same[key] = map_tensors(change, each, other)
            return same
        case Mapping():
            return {key: map_tensors(change, each, other) for key, each in value.items()}
        case _:
            return other(value)


@contextmanager
def called_from_processor(model: nn.Module) -> Iterator[None]:
    """Let code that knows no device call a model: inputs are moved to it, and outputs back."""
    device = device_of(model)

    def take(_model: nn.Module, inputs: Any, named: Any) -> Any:
        stays = getattr(_thread, "stays_on_device", False)
        return None if stays else (move(inputs, device), move(named, device))

    def give(_model: nn.Module, _inputs: Any, output: Any) -> Any:
        return None if getattr(_thread, "stays_on_device", False) else move(output, "cpu")

    with model.register_forward_pre_hook(take, with_kwargs=True), model.register_forward_hook(give):
        yield


@contextmanager
def called_on_device(model: nn.Module) -> Iterator[torch.device]:
    """Suspend ``called_from_processor`` for code that moves its batches to the yielded device."""
    before, _thread.stays_on_device = getattr(_thread, "stays_on_device", False), True
    try:
        yield device_of(model)
    finally:
        _thread.stays_on_device = before


def seed_rng(seed: int, *, seeds_devices: bool = True) -> None:
    """Seed the global generators of Python, NumPy and PyTorch.

    scikit-learn and pandas draw from NumPy's unless they are given a ``random_state``.
    """
    random.seed(seed)
    np.random.seed(seed % NUMPY_SEEDS)
    (torch.manual_seed if seeds_devices else torch.default_generator.manual_seed)(seed)


def rng_state() -> object:
    """Return a value that changes when one of the CPU's global generators is used."""
    state: Any = np.random.get_state()
    return random.getstate(), bytes(state[1]), state[2:], torch.get_rng_state().numpy().tobytes()


@contextmanager
def forked_rng(
    model: nn.Module | None, seed: int | None = None, *, restores_torch: bool = True
) -> Iterator[None]:
    """Restore the global generators of Python, NumPy and PyTorch after a block.

    PyTorch's are those of the CPU, of the ``model``'s devices, and of all GPUs once one is in use.
    With a ``seed``, the generators begin the block from that seed.
    """
    parameters = () if model is None else model.parameters()
    devices = {each.device for each in parameters if each.device.type != "cpu"}
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch leaves it untyped
        devices |= {torch.device("cuda", index) for index in range(torch.cuda.device_count())}
    with ExitStack() as forks:
        forks.callback(random.setstate, random.getstate())
        forks.callback(np.random.set_state, np.random.get_state())
        if restores_torch:
            forks.enter_context(torch.random.fork_rng(()))
            for device in devices:
                forks.enter_context(torch.random.fork_rng([device], device_type=device.type))
        if seed is not None:
            # A GPU that is not in use yet would keep the seed for later.
            seed_rng(seed, seeds_devices=bool(devices) or not restores_torch)
        yield


@contextmanager
def uncompiled() -> Iterator[None]:
    """Run compiled code as it is written, where PyTorch can (from 2.6 on) and may have any."""
    is_needed = "torch._dynamo" in sys.modules
    with torch.compiler.set_stance("force_eager") if is_needed else nullcontext():
        yield
