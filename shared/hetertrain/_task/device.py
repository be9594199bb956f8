"""Where a trainer computes: on the processor, or on a graphics card if there is one.

A task need not know. Its batches are moved there, and when it evaluates, its model can be called
with tensors of either device. The random generators are seeded and restored here too, because each
device has its own.
"""

import random
import sys
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy
from typing import Any

import numpy as np
import torch
from torch import nn

from hetertrain._task.readings import upload
from hetertrain_core.base.errors import TrainError

AUTO = "auto"
NUMPY_SEEDS = 1 << 32
_CPU = torch.device("cpu"), "cpu"


def find_device(name: str) -> str:
    """Return the device of this name; for ``auto``, the GPU's type, or else ``cpu``.

    Apple's GPUs lack 64-bit floats, so ``auto`` does not choose them.

    Raises:
        TrainError: it cannot be used.
    """
    if name == AUTO:
        found = torch.accelerator.current_accelerator(check_available=True)
        return "cpu" if found is None or found.type == "mps" else found.type
    try:
        torch.empty(0, device=name)
    except (AssertionError, RuntimeError) as error:  # A torch without CUDA raises the first.
        text = str(error).partition("\n")[0]
        raise TrainError(f"device {name!r} cannot be used: {text}").data_free() from error
    return name


def device_of(model: nn.Module) -> torch.device:
    """Return where a model lies."""
    return next((tensor.device for tensor in model.parameters()), torch.device("cpu"))


def place_model(model: nn.Module, device: str) -> None:
    """Move a model to a device, unless its task has already put it on a GPU."""
    if device_of(model).type == "cpu":
        model.to(device)


def move(value: Any, device: torch.device | str) -> Any:
    """Return a batch with its tensors on a device; what holds them may be nested."""
    if device in _CPU:  # A copy to it that does not block may be read before it has arrived.
        return map_tensors(lambda each: each if each.is_cpu else each.to(device), value)
    return map_tensors(lambda each: upload(each, device), value)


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


def tensors_of(batch: object) -> Iterator[torch.Tensor]:
    """Yield the tensors of a batch, in which they may be nested."""
    if isinstance(batch, torch.Tensor):
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from tensors_of(part)


@contextmanager
def called_from_processor(model: nn.Module) -> Iterator[None]:
    """Let code that knows no device call a model on a GPU.

    If all tensors of a call are on the CPU, they are moved to the model, and its outputs back. A
    caller that has put any of them on the GPU knows the device, and its call stays as it is.
    """
    device, is_from_cpu = device_of(model), list[bool]()
    if device.type == "cpu" or isinstance(model, torch.jit.ScriptModule):  # That takes no hooks.
        yield
        return

    def take(_model: nn.Module, inputs: Any, named: Any) -> Any:
        is_from_cpu.append(all(each.is_cpu for each in tensors_of((inputs, named))))
        if not is_from_cpu[-1]:
            return None
        return map_tensors(lambda each: each.to(device), (inputs, named))

    def give(_model: nn.Module, _inputs: Any, output: Any) -> Any:
        return move(output, "cpu") if is_from_cpu.pop() else None

    with model.register_forward_pre_hook(take, with_kwargs=True), model.register_forward_hook(give):
        yield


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
