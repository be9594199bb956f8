"""Watches and changes the calls of PyTorch's functions while a model is probed."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree

Axis = tuple[str, int]
"""A tensor's name, and one of its dimensions."""
Ids = Mapping[str | int, Tensor]
"""The ids that replace those of a lookup, by its table's name or by a one-hot code's length."""
GATES = frozenset({"relu", "relu6", "hardtanh", "hardswish", "hardsigmoid", "clamp", "threshold"})
"""Functions that stop even a gradient of NaN where they are flat."""
LOOKUPS = frozenset({"embedding", "embedding_bag", "__getitem__", "index_select", "gather"})
DRAWS = dict.fromkeys(("rand", "randn", "normal", "uniform", "exponential"), 0.55) | {
    "bernoulli": 1.0
}
"""The values of random draws. A seed would give a tensor of another shape other values."""
_BY_COLUMNS = ("linear", "conv", "lstm", "gru", "rnn")
"""These functions read their input with their weights' second axis."""


class Watch(TorchFunctionMode):
    """Records which tensors are used, and leaves out the functions that would spoil a probe."""

    def __init__(
        self, names: Mapping[int, str], logits: Collection[int], ids: Ids, *, is_open: bool
    ) -> None:
        """``names`` has the model's tensors by ``id``. The rest is as in ``ModelProbe.run``."""
        super().__init__()
        self._names, self._logits, self._ids, self._is_open = names, logits, ids, is_open
        self.used: dict[str, None] = {}
        """The names of the tensors that were used, in the order of their first use."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call a function of PyTorch."""
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        if name == "__get__":
            return func(*args, **kwargs)
        given = map(id, _pytree.tree_leaves((args, kwargs)))
        used = [self._names[each] for each in given if each in self._names]
        self.used |= dict.fromkeys(used)
        is_write = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        if is_write and args and id(args[0]) in self._names and args[0].requires_grad:
            return args[0]  # A buffer that is probed for its gradient cannot be written to.
        if name in ("softmax", "log_softmax") and args:
            dim = args[1] if len(args) > 1 else kwargs.get("dim")
            if args[0].shape[-1 if dim is None else dim] in self._logits:
                return args[0]
        keys = [_num_classes(args, kwargs)] if name == "one_hot" else used * (name in LOOKUPS)
        if (ids := next((self._ids[key] for key in keys if key in self._ids), None)) is not None:
            return func(*_with_ids(args, ids), **kwargs).detach()
        if not (self._is_open and args) or name == "_set_grad_enabled":
            return _without_chance(name, func, args, kwargs)
        # A teacher runs without gradients. Only its updates in place must go on doing so.
        with torch.set_grad_enabled(torch.is_grad_enabled() or not is_write):
            return _without_chance(name, partial(_opened, name, func), args, kwargs)


class Lookups(TorchFunctionMode):
    """Finds the tensors whose entries are chosen by ids in a model's inputs.

    Such an id may be that of a class or a signal. No comparison shows that, because both models
    would be given the same id.
    """

    def __init__(self, names: Mapping[int, str], inputs: Sequence[Tensor]) -> None:
        """``names`` has the model's tensors by their ``id``."""
        super().__init__()
        self.found: dict[Axis, set[int]] = {}
        """For each axis that ids choose from, the numbers of ids that it may be meant for."""
        self._sources: dict[int, frozenset[str] | int | Literal["input", "both"]] = {
            key: frozenset([name]) for key, name in names.items()
        }
        """What each value was computed from: the model's tensors alone, ids (with the length of
        their one-hot code, or 0), other inputs, or both the tensors and the inputs."""
        self._sources |= {id(each): 0 if _has_ids(each) else "input" for each in inputs}
        self._kept: list[Tensor] = []  # An ``id`` is unique only while its object lives.

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call a function of PyTorch."""
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        result = func(*args, **kwargs)
        given = [e for e in _pytree.tree_leaves((args, kwargs)) if id(e) in self._sources]
        sources = [self._sources[id(each)] for each in given]
        codes = [each for each in sources if isinstance(each, int)]
        tables = {e: s for e, s in zip(given, sources, strict=True) if isinstance(s, frozenset)}
        for table, names in tables.items() if codes else ():
            self._note(name, table, names, max(codes))
        for each in filter(torch.is_tensor, _pytree.tree_leaves(result)) if given else ():
            self._kept.append(each)
            if len(tables) == len(set(given)):
                self._sources[id(each)] = frozenset[str]().union(*tables.values())
            elif tables or ("both" in sources and not (codes and name in ("cat", "concat"))):
                self._sources[id(each)] = "both"
            elif name == "one_hot":
                self._sources[id(each)] = each.shape[-1]
            else:
                self._sources[id(each)] = max(codes, default=0 if _has_ids(each) else "input")
        return result

    def _note(self, function: str, table: Tensor, names: Collection[str], code: int) -> None:
        axes: Sequence[int] = range(table.dim())
        if function.startswith(("embedding", *_BY_COLUMNS)):
            axes = axes[1:2] if function.startswith(_BY_COLUMNS) else axes[:1]
        for axis in axes:
            length = table.shape[axis]
            # A table may have a further row for padding.
            counts = {code or length, length - (function in LOOKUPS)}
            for name in names:
                self.found.setdefault((name, axis), set()).update(counts)


def _with_ids(args: Sequence[Any], ids: Tensor) -> Sequence[Any]:
    """Fill the first tensor of ids among a call's arguments with repetitions of other ids."""
    leaves, structure = _pytree.tree_flatten(args)
    for place, old in [(i, each) for i, each in enumerate(leaves) if _has_ids(each)][:1]:
        leaves[place] = ids[torch.arange(old.numel()) % len(ids)].reshape(old.shape).to(old.dtype)
    replaced: Sequence[Any] = structure.unflatten(leaves)
    return replaced


def _without_chance(name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call a function without its dropout, and with a constant for its random values."""
    if "dropout" in name and args:
        return args[0]
    result = func(*args, **{**kwargs, **({"dropout_p": 0.0} if "dropout_p" in kwargs else {})})
    draw = DRAWS.get(name.removesuffix("_like").rstrip("_"))
    if draw is None or (name == "normal" and any(map(torch.is_tensor, args))):
        return result
    return result.detach().fill_(draw)


def _opened(name: str, func: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function so that NaN passes through it, in both directions."""
    first = args[0]
    if name.rstrip("_") in GATES and first.is_floating_point():
        return func(first.detach().clone(), *args[1:], **kwargs) + (first - first.detach())
    if name == "nan_to_num":
        return torch.where(first.isnan(), first, func(*args, **kwargs))
    if name == "_weight_norm":  # The norm would spread NaN along each row.
        return first * args[1]
    result = func(*args, **kwargs)
    if name in ("long", "int", "to") and _has_ids(result) and first.is_floating_point():
        return result.masked_fill(first.isnan(), 0)  # No table has a row for NaN.
    return result


def _has_ids(value: object) -> bool:
    return isinstance(value, Tensor) and value.dtype in (torch.int32, torch.int64)


def _num_classes(args: Sequence[Any], kwargs: Mapping[str, Any]) -> int:
    return int(args[1] if len(args) > 1 else kwargs.get("num_classes", -1))
