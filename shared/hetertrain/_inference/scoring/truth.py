"""Inspects a truth, which may be anything that the application's ``metrics`` function takes."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

DEPTH_MAX = 8


def is_missing(truth: Any) -> bool:
    """Tell whether a truth has values, and all are NaN or infinite. An empty list is a truth."""
    parts = [each for each in _arrays(truth) if each.size]
    return bool(parts) and all(a.dtype.kind == "f" and not np.isfinite(a).any() for a in parts)


def has_gaps(truth: Any) -> bool:
    """Tell whether any value of a truth is NaN or infinite."""
    return any(a.dtype.kind == "f" and not np.isfinite(a).all() for a in _arrays(truth))


def without_gaps(truth: Any) -> Any:
    """Return a truth with 1, which is both a class and a divisor, in place of missing values."""
    if not has_gaps(truth):
        return truth
    if isinstance(truth, Mapping):
        return {name: without_gaps(each) for name, each in truth.items()}
    if isinstance(truth, list | tuple):
        return [without_gaps(each) for each in truth]
    return np.nan_to_num(truth, nan=1, posinf=1, neginf=1)


def size_bytes(truth: Any) -> int:
    """Estimate the memory that a copy of a truth takes."""
    return sum(sys.getsizeof(a.item()) if a.size == 1 else a.nbytes for a in _arrays(truth))


def as_array(truth: Any) -> Any:
    """Convert like ``np.asarray``, but with NaN for masked values, and without pandas' objects."""
    if hasattr(truth, "filled") and np.ma.is_masked(truth):
        return truth.astype(np.float64).filled(np.nan)
    array = np.asarray(truth)
    return np.asarray(array.tolist()) if array.dtype.hasobject else array


def _arrays(truth: Any, depth: int = 0) -> Iterator[Any]:
    with suppress(TypeError, ValueError, RuntimeError):  # It is ragged, or torch refuses.
        if not (isinstance(truth, Mapping) or (array := as_array(truth)).dtype.hasobject):
            yield array
            return
    parts = truth if isinstance(truth, Mapping | list | tuple) else getattr(truth, "__dict__", None)
    if parts is None or depth == DEPTH_MAX:
        yield np.fromiter([truth], object)
        return
    for each in parts.values() if isinstance(parts, Mapping) else parts:
        yield from _arrays(each, depth + 1)
