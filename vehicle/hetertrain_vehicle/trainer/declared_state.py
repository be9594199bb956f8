"""The state that a task declares with ``state_dict`` and ``load_state_dict``.

A snapshot is MessagePack, so that it is immutable and can be stored without pickle. State that
cannot be saved or loaded ends no training: it is logged, and the dry run warns of it.
"""

import io
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any

import msgpack
import numpy as np
import safetensors.torch
import torch
from torch import Tensor, nn

from hetertrain._task import Task
from hetertrain._task.attributes import leaves_of
from hetertrain._task.device import device_of
from hetertrain._task.failures import cause_of
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.logging import get_logger

BYTES_MAX = 256 << 20
_FACTORIES: tuple[Any, ...] = (int, float, list, dict, set)
_DECODERS: dict[str, Callable[[Any], Any]] = {
    "tuple": tuple,
    "set": set,
    "int": int,
    "Counter": Counter,
    "OrderedDict": OrderedDict,
    "defaultdict": lambda plain: defaultdict(_FACTORIES[plain[0]], plain[1]),
    "deque": lambda plain: deque(*plain),
    "array": lambda plain: np.load(io.BytesIO(plain), allow_pickle=False),
}


class DeclaredState:
    """Takes and loads snapshots of one task object's declared state."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        """Take the initial snapshot. The task must have built its model, optimiser and batches."""
        self._task, self._model = task, model
        self.names: list[str] = []
        """The keys of the latest snapshot."""
        self.problem = ""
        """Why a snapshot could not be taken or loaded, or empty if all could."""
        self._is_used = type(task).state_dict is not Task.state_dict
        self._initial = self.save()
        # A copy of the weights shows only when it is loaded, which is still harmless now.
        writes = [each._version for each in model.parameters()]
        self.load(b"")
        if writes != [each._version for each in model.parameters()]:
            self._note("load_state_dict", TaskError("it overwrites the fleet's weights"))
        self._is_used &= not self.problem

    def save(self) -> bytes:
        """Return a snapshot, which is empty if the task declares nothing or its state is unfit."""
        if not self._is_used:
            return b""
        try:
            state = self._task.state_dict()
            self._check(state)
            snapshot = _pack(dict(state))
        except Exception as error:  # the user's code may raise anything
            self._note("state_dict", error)
            return b""
        self.names = list(map(str, state))
        return snapshot

    def load(self, snapshot: bytes) -> None:
        """Load a snapshot. If it is empty or the task rejects it, load the initial state."""
        if not self._is_used:
            return
        for each in filter(None, (snapshot, self._initial)):
            try:
                self._task.load_state_dict(_unpack(each, device_of(self._model)))
            except Exception as error:  # the user's code may raise anything
                self._note("load_state_dict", error)
            else:
                return

    def _check(self, state: object) -> None:
        if not isinstance(state, Mapping):
            raise TaskError(f"it returned {type(state).__name__}, not a dict")
        weights = {each.data_ptr() for each in self._model.parameters() if each.numel()}
        num_bytes = 0
        for name, value in state.items():
            tensors = [each for each in leaves_of(value) if isinstance(each, Tensor)]
            is_optimizer = isinstance(value, Mapping) and "param_groups" in value
            if is_optimizer or any(each.data_ptr() in weights for each in tensors):
                raise TaskError(
                    f"{name!r} belongs to the model or an optimiser, and loading it would undo "
                    "the fleet's versions and parameters. Leave it out"
                )
            if (num_bytes := num_bytes + sum(each.nbytes for each in tensors)) > BYTES_MAX:
                raise TaskError(f"with {name!r}, its tensors exceed {BYTES_MAX >> 20} MiB")

    def _note(self, method: str, error: Exception) -> None:
        if not self.problem:
            self.problem = f"{method} failed: {cause_of(error)}"
            get_logger().error("declared_state_unusable", reason=self.problem)


def _pack(value: object) -> bytes:
    return bytes(msgpack.packb(value, default=_extension, strict_types=True))


def _extension(value: Any) -> Any:
    """Encode a value for which MessagePack has no type."""
    kind, plain = type(value).__name__, value
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Tensor):
        kind = "tensor" if value.device.type == "cpu" else "device tensor"
        plain = safetensors.torch.save({"": value.detach().cpu().contiguous()})
    elif isinstance(value, np.ndarray):
        np.save(file := io.BytesIO(), value, allow_pickle=False)
        kind, plain = "array", file.getvalue()
    elif type(value) in (tuple, set, deque):
        plain = [list(value), value.maxlen] if isinstance(value, deque) else list(value)
    elif type(value) in (Counter, OrderedDict):
        plain = dict(value)
    elif type(value) is defaultdict and value.default_factory in _FACTORIES:
        plain = [_FACTORIES.index(value.default_factory), dict(value)]
    elif type(value) is int:  # The state of NumPy's generators has 128 bits.
        plain = str(value)
    else:
        raise TaskError(
            f"a {kind} cannot be stored. Use tensors, arrays, numbers, strings and built-in "
            "containers, such as the result of that object's own state_dict()"
        )
    return msgpack.ExtType(0, _pack([kind, plain]))


def _unpack(content: bytes, device: torch.device) -> Any:
    def decode(_code: int, inner: bytes) -> Any:
        kind, plain = _unpack(inner, device)
        if kind in _DECODERS:
            return _DECODERS[kind](plain)
        return safetensors.torch.load(plain)[""].to("cpu" if kind == "tensor" else device)

    return msgpack.unpackb(content, ext_hook=decode, strict_map_key=False)
