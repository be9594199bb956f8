"""Finds out which rows a trainer trains on, and which it holds out.

Only the task knows how its data becomes examples, so a row is recognised by the values that reach
the model. Training and evaluation may call different parts of the model. Rows are therefore noted
at each module on the way to the first layer, and compared at the outermost one that both call.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import product
from time import monotonic
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils import _pytree

from hetertrain._task import evaluate
from hetertrain._task.device import device_of, move
from hetertrain_vehicle.trainer.trainer import Trainer

ROWS_MAX, CALLS_MAX = 100_000, 4096
"""Later rows are not noted."""
HASHED_VALUES, KEPT_VALUES = 1024, 8
"""So many values of a row make its digest, and so many are kept to undo a scaler."""
PASS_SECONDS_MAX = 3.0
"""The training data is read no further after this time."""
MOVED_MIN, MOVED_SHARE_MIN = 3, 0.05
"""Fewer rows may be copies of each other."""
KEPT_SHARE_MAX = 0.6
"""A split that keeps more of its held-out rows is not taken to be random."""
EXTREMES, PROBES, TOLERANCE = 12, 64, 1e-5
"""A scaler is sought among so many values at each end, and tested on so many, within this share of
a column's range."""
_FACTORS = np.random.default_rng(0).integers(1 << 63, size=HASHED_VALUES, dtype=np.uint64) * 2 + 1

_Values = NDArray[np.float32]


class _Enough(BaseException):
    """Ends a call of the task, which may catch each ``Exception``."""


class ModelRows:
    """The rows that a model is called with, by the name of the module that gets them."""

    def __init__(self, *, needs_gradients: bool = False) -> None:
        """``needs_gradients`` leaves out a validation that runs within a training step."""
        self._needs_gradients = needs_gradients
        self.digests = defaultdict[str, list[int]](list)
        self.values = defaultdict[str, list[_Values]](list)

    def __len__(self) -> int:
        return max(map(len, self.digests.values()), default=0)

    @contextmanager
    def recorded(self, model: nn.Module, is_enough: Callable[[], bool] = bool) -> Iterator[None]:
        """Note the rows of a block. It ends before the model's first layer if ``is_enough``."""
        if any(_is_compiled(each) for each in model.modules()):
            yield
            return
        names = {id(module): name for name, module in model.named_modules()}
        way, first_layer = set[str](), list[str]()

        def note(module: nn.Module, inputs: Any) -> None:
            if (name := names.get(id(module))) is None or torch.compiler.is_compiling():
                return
            if self._needs_gradients and not torch.is_grad_enabled():
                return
            if not first_layer:
                way.add(name)
                first_layer.extend([name] * (next(module.children(), None) is None))
            if name in way:
                self._add(name, inputs)
            if name in first_layer and is_enough():
                raise _Enough

        # A hook on the model itself would be copied with it, and disable PyTorch's fast paths.
        with suppress(_Enough), register_module_forward_pre_hook(note):
            yield

    def _add(self, name: str, inputs: Any) -> None:
        if len(self.digests.get(name, ())) >= ROWS_MAX:
            return
        if len(self.values.get(name, ())) >= CALLS_MAX:
            return
        with suppress(Exception):  # NumPy cannot have each tensor, such as a sparse one.
            tensors = [each for each in _pytree.tree_leaves(inputs) if torch.is_tensor(each)]
            rows = next((each for each in tensors if each.ndim > 1), tensors[0]).detach()
            values = _thinned(rows.reshape(len(rows), -1), HASHED_VALUES).float().numpy(force=True)
            self.digests[name] += _digests(values)
            self.values[name].append(_thinned(values, KEPT_VALUES).copy())


def common_module(*recordings: ModelRows) -> str | None:
    """Name the outermost module that has rows in all recordings, or return None."""
    return next((n for n in recordings[0].digests if all(n in r.digests for r in recordings)), None)


def are_same(first: ModelRows, second: ModelRows) -> bool:
    """Tell whether two recordings have the same rows in any order, or cannot be compared."""
    name = common_module(first, second)
    return name is None or set(first.digests[name]) == set(second.digests[name])


@dataclass(frozen=True, slots=True)
class Split:
    """The rows of one trainer."""

    training: ModelRows
    held_out: ModelRows
    examples: int
    """The number of training examples, as the task counts them."""
    is_repeatable: bool
    """Whether a second evaluation has had the same rows."""


def read_split(trainer: Trainer) -> Split:
    """Read the data of a trainer that is needed for nothing else. The task may raise anything."""
    examples = trainer.examples or trainer.ready().examples
    task, model, source, training = trainer.task, trainer.model.eval(), trainer.source, ModelRows()
    give_up_at, device = monotonic() + PASS_SECONDS_MAX, device_of(model)
    rows_max = ROWS_MAX if isinstance(source, Sized) else min(examples, ROWS_MAX)
    for batch in source:
        with training.recorded(model, lambda: True):
            task.loss(model, move(batch, device))
        if not 0 < len(training) < rows_max or monotonic() > give_up_at:
            break
    held_out = read_held_out(trainer)
    return Split(training, held_out, examples, are_same(held_out, read_held_out(trainer)))


def read_held_out(
    trainer: Trainer, is_enough: Callable[[ModelRows], bool] = lambda _: False
) -> ModelRows:
    """Return the rows that the task evaluates, up to the batch after which they are enough."""
    rows, model = ModelRows(), trainer.model
    with rows.recorded(model, lambda: is_enough(rows)):
        evaluate(trainer.task, model, trainer.node)
    return rows


def count_moved(earlier: Split, later: Split) -> tuple[int, bool]:
    """Count the later split's held-out rows that the earlier one has trained on.

    The count is 0 if copies of rows can explain them. The second value is False if it is only an
    estimate, because the training rows are randomly augmented.
    """
    parts = earlier.training, earlier.held_out, later.training, later.held_out
    if (name := common_module(*parts)) is None:
        return 0, True
    digests = [part.digests[name] for part in parts]
    moved = _moved(digests, earlier.examples)
    if moved is None and (unscaled := _unscaled([part.values[name] for part in parts])):
        moved = _moved(unscaled, earlier.examples)
    if moved is None and later.is_repeatable:
        return _estimated(digests[1], digests[3], earlier.examples, later.examples), False
    return moved or 0, True


def _moved(parts: list[list[int]], examples: int) -> int | None:
    """Return None if the earlier training rows cannot be found again."""
    trained, was_held_out, training, held_out = map(set, parts)
    moved = len((held_out & trained) - training - was_held_out)
    share_read = min(1.0, len(parts[0]) / examples)
    # Rows on both sides of one split show how often the data repeats itself.
    copies = len(held_out & training)
    if moved >= max(MOVED_MIN, MOVED_SHARE_MIN * share_read * len(held_out), copies):
        return moved
    return 0 if 2 * len(trained & (training | held_out)) > share_read * len(trained) else None


def _estimated(before: list[int], after: list[int], examples_before: int, examples: int) -> int:
    """Judge by the held-out rows alone.

    A new random split holds out a row again with the chance that it holds out any. A split by key
    keeps all rows, a split by time none, and a sample of such a split far more than by chance.
    """
    if len(set(before)) < len(before) or len(set(after)) < len(after):  # Random windows repeat.
        return 0
    kept, share = len({*before} & {*after}), len(after) / (len(after) + examples)
    is_by_chance = share / 2 <= kept / len(before) <= min(2 * share, KEPT_SHARE_MAX)
    return round(share * examples_before) if is_by_chance and kept >= MOVED_MIN else 0


def _unscaled(parts: list[list[_Values]]) -> list[list[int]]:
    """Return digests that ignore a scaler that each split has refitted, or [] without one."""
    if len({each.shape[1] for part in parts for each in part}) > 1:
        return []
    tables = [np.concatenate(part) for part in parts]
    earlier, later = np.concatenate(tables[:2]), np.concatenate(tables[2:])
    columns = [
        np.concatenate([found, after])
        for before, after in zip(earlier.T, later.T, strict=True)
        if (found := _rescaled(before, after)) is not None
    ]
    if not columns:
        return []
    ends = np.cumsum([len(table) for table in tables])[:-1]
    return [_digests(part) for part in np.split(np.stack(columns, 1), ends)]


def _rescaled(before: _Values, after: _Values) -> _Values | None:
    """Map a column to the equal values of a later one by scale and shift, or return None.

    The later column has at least the same rows, so the earlier extremes lie near its ends.
    """
    own, known = (np.unique(each[np.isfinite(each)]).astype(float) for each in (before, after))
    if not min(len(own), len(known)) > 2 * EXTREMES:  # So few values would fit by chance.
        return None
    shares, tolerance = (before - own[0]) / np.ptp(own), TOLERANCE * np.ptp(known)
    probes = (own[:: max(1, len(own) // PROBES)] - own[0]) / np.ptp(own)

    def error(ends: tuple[float, float]) -> float:
        mapped = ends[0] + probes * (ends[1] - ends[0])
        return float(np.median(np.abs(_nearest(known, mapped) - mapped)))

    low, high = ends = min(product(known[:EXTREMES], known[-EXTREMES:]), key=error)
    if error(ends) > min(tolerance, float(np.median(np.diff(known))) / 10):
        return None
    mapped = low + shares * (high - low)
    nearest = _nearest(known, mapped)
    return np.where(np.abs(nearest - mapped) < tolerance, nearest, mapped).astype(np.float32)


def _nearest(known: NDArray[np.float64], values: NDArray[np.float64]) -> NDArray[np.float64]:
    above = np.searchsorted(known, values).clip(1, len(known) - 1)
    lower, upper = known[above - 1], known[above]
    return np.asarray(np.where(values - lower < upper - values, lower, upper), np.float64)


def _thinned(rows: Any, most: int) -> Any:
    return rows[:, :: -(-rows.shape[1] // most)]


def _digests(values: _Values) -> list[int]:
    """Hash each row. Zeros add nothing, so that the padding of a batch does not matter."""
    bits = np.ascontiguousarray(values).view(np.uint32).astype(np.uint64)
    return list((bits @ _FACTORS[: bits.shape[1]]).tolist())


def _is_compiled(module: nn.Module) -> bool:
    keys = ("_orig_mod", "_compiled_call_impl")
    return any(getattr(module, key, None) is not None for key in keys)
