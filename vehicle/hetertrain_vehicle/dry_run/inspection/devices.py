"""Finds the tensors that a task's step would leave on the CPU beside a GPU, and needs no GPU.

A step runs while each tensor's origin is followed. The model and the batches are on the vehicle's
device, and so is whatever is computed from them. A tensor that the task gives a device may be
anywhere. Any other tensor is on the CPU.

A trainer that was built before has tensors of unknown origin, so its step can only raise a
suspicion. The task is then imported and started once more, and followed from the beginning.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from enum import IntEnum
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from hetertrain._task import Batch, Node, Task, make_task
from hetertrain._task.device import device_of, map_tensors, tensors_of, uncompiled
from hetertrain._task.failures import code_of, place_in
from hetertrain._task.mixed_devices import FaithfulMode, is_mixing, writes_in_place
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.text import first_of
from hetertrain_vehicle.trainer.trainer import Trainer

BATCHES_MAX, PLACES_SHOWN = 8, 5
_ORIGIN = "_hetertrain_origin"
_INDEXING = {"__getitem__", "__setitem__", "index_put", "index_put_"}
_FOLLOW_FIRST = {"copy_", "view_as", "expand_as", "reshape_as", "new_tensor", "__set__", "backward"}
_FOLLOW_FIRST |= {"ctc_loss", "_pack_padded_sequence", "_pad_packed_sequence", "tensor_split"}
_FOLLOW_FIRST |= {"lstm", "gru", "rnn_tanh", "rnn_relu"}
"""These take further tensors on the CPU, such as lengths."""


class _Origin(IntEnum):
    """Where a tensor would be in a vehicle with a GPU. A result has its inputs' highest origin."""

    CPU = 0
    CHOSEN = 1
    """The task has named a device, which here is the CPU whatever it would be there."""
    DEVICE = 2


def may_mix_devices(trainer: Trainer) -> bool:
    """Make one step with a trainer, and tell whether ``inspect_devices`` could find anything."""
    tracking = _Tracking()
    try:
        with uncompiled(), tracking:
            trainer.reset_optimizer()  # Its new state then has a known origin.
            _follow_step(trainer, tracking)
    except Exception, SystemExit:  # The other inspections may have broken the model.
        return True
    return bool(tracking.places)


def inspect_devices(
    imported: AbstractContextManager[type[Task]], parameters: Mapping[str, Any], node: Node
) -> list[Finding]:
    """Train a new task object for one step, and name the lines that would mix devices.

    Args:
        imported: imports the task's modules again, because they may create tensors too.
        parameters: the job's parameters.
        node: the vehicle, with its data.
    """
    tracking = _Tracking()
    with suppress(Exception, SystemExit), uncompiled(), tracking, imported as kind:
        _follow_step(Trainer(make_task(kind, parameters), node), tracking)
    if not tracking.places:
        return []
    text = (
        f"a step uses a tensor on the CPU together with the model or the batch "
        f"({first_of(list(tracking.places), PLACES_SHOWN)}). A vehicle with a GPU then copies it "
        "in each step, and compiles nothing"
    )
    remedy = (
        "Create it with device=x.device, where x is a tensor of the batch, or register it as a "
        "buffer of the model. Call .cpu() before .numpy()"
    )
    return [suspicion("tensor_on_cpu", text, remedy)]


def _follow_step(trainer: Trainer, tracking: _Tracking) -> None:
    model = trainer.model
    if any(isinstance(each, torch.jit.ScriptModule) for each in model.modules()):
        return  # Its operations cannot be followed.
    _mark([*model.parameters(), *model.buffers()], _Origin.DEVICE)
    batches = map(_on_device, cycle(islice(trainer.source, BATCHES_MAX)))
    tracking.code, tracking.device = code_of(type(trainer.task).__module__), device_of(model)
    tracking.is_reporting = True
    with trainer.skipping.given(batches):
        trainer.step()


class _Tracking(FaithfulMode):
    """Marks each result with its origin, and notes the task's lines that would mix devices."""

    def __init__(self) -> None:
        self.code: Path | None = None
        self.device = torch.device("cpu")
        self.is_reporting = False
        self.places: dict[str, None] = {}

    def __torch_function__(
        self, function: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs, name = kwargs or {}, getattr(function, "__name__", "")
        try:
            result = function(*args, **kwargs)
        except Exception as error:  # This machine may have a GPU, and then refuses by itself.
            self._report_if(is_mixing(error, self.device))
            raise
        given = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if name == "cpu" or _names_device(name, args, kwargs):
            if given and result is given[0] and _origin_of(result) is _Origin.DEVICE:
                result = result.clone()  # A real move would return a copy.
            _mark(result, _Origin.CPU if name == "cpu" else _Origin.CHOSEN)
        elif name in ("numpy", "__array__"):
            self._report_if(_origin_of(given[0]) is _Origin.DEVICE and not kwargs.get("force"))
        elif given and (name == "__setitem__" or next(tensors_of(result), None) is not None):
            self._follow(function, given, result)
        return result

    def _follow(self, function: Callable[..., Any], given: list[Tensor], result: Any) -> None:
        origins, name = list(map(_origin_of, given)), getattr(function, "__name__", "")
        if name in _FOLLOW_FIRST or (name in _INDEXING and origins[0] is not _Origin.CPU):
            _mark(result, origins[0])
            return
        # A single number on the CPU goes with any device, unless it is written to.
        is_written = writes_in_place(function) and origins[0] is _Origin.CPU
        pairs = zip(given, origins, strict=True)
        is_stray = is_written or any(t.ndim and origin is _Origin.CPU for t, origin in pairs)
        self._report_if(is_stray and _Origin.DEVICE in origins)
        _mark(result, max(origins))

    def _report_if(self, is_mixed: bool) -> None:
        if is_mixed and self.is_reporting and (place := place_in(sys._getframe(), self.code)):
            self.places[place] = None


def _names_device(name: str, args: Any, kwargs: Any) -> bool:
    """Tell whether a call says on which device its result is to be."""
    targets = args[1:] if name == "to" else ()
    is_move = any(isinstance(each, str | int | torch.device | Tensor) for each in targets[:1])
    return is_move or name in ("cuda", "type_as") or kwargs.get("device") is not None


def _origin_of(tensor: Tensor) -> _Origin:
    # An extension's result has no mark, but has been computed from something that is trained.
    unmarked = _Origin.CPU if tensor.grad_fn is None else _Origin.CHOSEN
    return getattr(_memory_of(tensor), _ORIGIN, unmarked)


def _mark(value: object, origin: _Origin) -> None:
    for tensor in tensors_of(value):
        setattr(_memory_of(tensor), _ORIGIN, origin)


def _memory_of(tensor: Tensor) -> object:
    """Return what bears a tensor's mark. A parameter shares it with the tensor that it wraps."""
    try:
        return tensor.untyped_storage()
    except NotImplementedError:  # Sparse tensors, and those within ``vmap``, have no storage.
        return tensor


def _on_device(batch: Batch) -> Batch:
    _mark(batch := map_tensors(Tensor.clone, batch), _Origin.DEVICE)
    return batch
