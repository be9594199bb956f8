"""Moves an optimiser's own copies of the weights along when a version replaces the model's.

Mixed-precision optimisers keep master weights, and Lookahead (Zhang et al. 2019) slow ones. They
write them back to the model, which would undo each version. PyTorch has no interface to such
copies, so they are found by value: tensors that an optimiser keeps under one name are copies if,
taken together, they are much nearer to the weights than to zero. Moments are not.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from torch.optim import Optimizer

SAMPLE_VALUES = 64
DISTANCE_MAX = 0.5
"""Of copies from their weights, as a share of the weights' norm."""
DEPTH_MAX = 8

Pair = tuple[torch.Tensor, torch.Tensor]
"""A copy, and the model's parameter."""
_Found = tuple[tuple[str, ...], torch.Tensor | None, torch.Tensor]
"""Under which names a tensor is kept, by which parameter if any, and the tensor."""


class MasterWeights:
    """The copies that some optimisers hold at present."""

    def __init__(self, optimizers: Iterable[object], parameters: Sequence[torch.Tensor]) -> None:
        own = {id(each) for each in parameters}
        unusual = [each for each in optimizers if not _is_plain(each, own)]
        slots: defaultdict[tuple[str, ...], list[_Found]] = defaultdict(list)
        for found in _tensors(dict(enumerate(unusual)), (), None, own, set(own)):
            slots[found[0]].append(found)
        memory = {_memory(each) for each in parameters} if slots else set()
        self._pairs: list[Pair] = []
        for slot in slots.values():
            pairs = _paired(
                [found for found in slot if _memory(found[2]) not in memory], parameters
            )
            self._pairs += pairs if _are_near(pairs) else []
        held = {id(each) for optimizer in unusual for each in _held(optimizer)}
        self.are_hidden = bool(held) and held.isdisjoint(own) and not self._pairs
        """They train other tensors than the model's, which match none, as flattened ones do."""

    def __len__(self) -> int:
        return len(self._pairs)

    @torch.no_grad()
    def shift(self, sign: int) -> None:
        """Add the weights to their copies, with a ``sign`` of -1 before a load and 1 after it."""
        for copy, parameter in self._pairs:
            copy.add_(parameter.to(copy).reshape(copy.shape), alpha=sign)


def _held(optimizer: object) -> list[torch.Tensor]:
    return [each for group in getattr(optimizer, "param_groups", ()) for each in group["params"]]


def _is_plain(optimizer: object, own: set[int]) -> bool:
    is_stock = type(optimizer).__module__.startswith("torch.optim.")
    return is_stock and all(id(each) in own for each in _held(optimizer))


def _memory(tensor: torch.Tensor) -> int:
    is_wrapper = type(tensor) not in (torch.Tensor, torch.nn.Parameter)
    return 0 if is_wrapper or tensor.is_sparse else tensor.untyped_storage().data_ptr()


def _tensors(
    value: object, path: tuple[str, ...], key: torch.Tensor | None, own: set[int], seen: set[int]
) -> Iterator[_Found]:
    """Yield the float tensors in ``value``, each once. ``own``: the parameters' ids."""
    if id(value) in seen or len(path) > DEPTH_MAX:
        return
    seen.add(id(value))
    if isinstance(value, torch.Tensor):
        if value.is_floating_point() and _memory(value):
            yield path, key, value
    elif isinstance(value, Mapping):
        # A table of weights by name is one slot; a parameter's state has one for each name.
        is_table = key is None and path[-1:] != ("state",)
        is_table &= all(isinstance(each, torch.Tensor) for each in value.values())
        for name, each in value.items():
            is_named = not is_table and not isinstance(name, torch.Tensor)
            by = name if id(name) in own else key
            yield from _tensors(each, (*path, str(name)) if is_named else path, by, own, seen)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _tensors(each, path, key, own, seen)
    elif hasattr(value, "param_groups") and hasattr(value, "__dict__"):
        for name, each in vars(value).items():
            yield from _tensors(each, (*path, name), None, own, seen)


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().reshape(-1)[:SAMPLE_VALUES].float().cpu()


def _paired(slot: Sequence[_Found], parameters: Sequence[torch.Tensor]) -> list[Pair]:
    """Give each tensor the parameter that it is kept by, or else the nearest one of its size."""
    pairs = [
        (each, key) for _, key, each in slot if key is not None and key.numel() == each.numel()
    ]
    loose: defaultdict[int, list[torch.Tensor]] = defaultdict(list)
    for _, key, each in slot:
        if key is None:
            loose[each.numel()].append(each)
    for size, tensors in loose.items():
        # Frozen ones come last: of equally near ones, an EMA teacher's is not the optimiser's.
        alike = sorted(
            (p for p in parameters if p.numel() == size), key=lambda p: not p.requires_grad
        )
        if alike:
            samples = torch.stack([_sample(each) for each in alike])
            for tensor in tensors[: len(alike)]:
                nearest = int((samples - _sample(tensor)).square().sum(1).argmin())
                samples[nearest] = torch.inf
                pairs.append((tensor, alike[nearest]))
    return pairs


def _are_near(pairs: Sequence[Pair]) -> bool:
    if not pairs:
        return False
    copies, weights = (torch.cat([_sample(pair[side]) for pair in pairs]) for side in (0, 1))
    return bool((copies - weights).norm() <= DISTANCE_MAX * weights.norm()) and bool(weights.any())


def optimizers_of(task: object, optimizer: Optimizer) -> list[object]:
    """Return a task's optimiser, and those that it keeps as attributes."""
    return [optimizer, *(each for each in vars(task).values() if isinstance(each, Optimizer))]
