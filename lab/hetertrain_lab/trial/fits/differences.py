"""Tells whether two vehicles' fits would give the same value different meanings."""

import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

GAP_MIN, GAP_MAX, GAP_ERRORS = 0.25, 1.0, 8.0
"""Two scalers differ if their outputs are this many standard deviations apart. With few rows, the
gap must also exceed ``GAP_ERRORS`` standard errors, up to ``GAP_MAX``."""
GAP_OF_EXTREMES = 1.25
"""The gap for a scaler that rests on extremes, which vary much even between alike samples."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataFit:
    """What one call has learnt from a vehicle's data: classes, or a transformation of numbers."""

    rows: int
    names: Sequence[object] = ()
    """The names of the input's columns, if it has any."""
    classes: Sequence[Sequence[object]] = ()
    """The classes of each column, in the order of their codes."""
    transform: Callable[[Any], Any] | None = None
    sample: Any = None
    """Some of the rows that ``transform`` was fitted on."""
    uses_extremes: bool = False


@dataclass(frozen=True, slots=True)
class FitDifference:
    """One column in which two fits differ."""

    column: int | None
    """The column of the output, or None for all."""
    example: str
    size: float = float("inf")


def differences(first: DataFit, second: DataFit, vehicles: tuple[str, str]) -> list[FitDifference]:
    """Compare two fits, which ``vehicles`` have made at the same place of the task."""
    try:
        if first.transform is None or second.transform is None:
            return list(_of_classes(first, second, vehicles))
        with warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
            outputs = [_matrix(each(second.sample)) for each in (first.transform, second.transform)]
            return list(_of_numbers(first, second, outputs, vehicles))
    except Exception:  # A user's transformer may raise anything, or return no numbers.
        return []


def _of_classes(
    first: DataFit, second: DataFit, vehicles: tuple[str, str]
) -> Iterator[FitDifference]:
    for column, lists in enumerate(zip(first.classes, second.classes, strict=False)):
        # A vehicle that lacks only the last classes gives the others their usual codes.
        for code, (one, other) in enumerate(zip(*lists, strict=False)):
            if repr(one) != repr(other) and one != other:  # NaN is not equal to itself.
                name = _name_of(second, column, len(second.classes))
                text = f"is {one!r} on {vehicles[0]}, but {other!r} on {vehicles[1]}"
                yield FitDifference(None, f"class {code}{name and f' of {name}'} {text}")
                return


def _of_numbers(
    first: DataFit, second: DataFit, outputs: list[NDArray[np.float64]], vehicles: tuple[str, str]
) -> Iterator[FitDifference]:
    one, other = outputs
    if one.shape != other.shape:
        text = f"{one.shape[1]} columns on {vehicles[0]}, but {other.shape[1]} on {vehicles[1]}"
        yield FitDifference(None, f"it gives {text}")
        return
    gap_min = min(max(GAP_MIN, GAP_ERRORS / sqrt(min(first.rows, second.rows))), GAP_MAX)
    gap_min = GAP_OF_EXTREMES if second.uses_extremes else gap_min
    apart = np.abs(one - other)
    spread = np.maximum(np.nanstd(one, axis=0), np.nanstd(other, axis=0))
    gaps = np.sqrt(np.nanmean(apart**2, axis=0)) / np.where(spread > 1e-9, spread, 1.0)
    for column in map(int, np.flatnonzero(gaps > gap_min)):
        row = int(np.nanargmin(np.abs(apart[:, column] - np.nanmedian(apart[:, column]))))
        if not apart[row, column]:
            row = int(np.nanargmax(apart[:, column]))
        given, name = _input_of(second, row, column, one.shape[1]), "the same row"
        if given is not None:
            name = f"{given:.4g} in {_name_of(second, column, one.shape[1]) or 'its input'}"
        first_text, second_text = (
            f"{each[row, column]:.3g} on {vehicle}"
            for each, vehicle in zip(outputs, vehicles, strict=True)
        )
        yield FitDifference(column, f"{name} becomes {first_text}, but {second_text}", gaps[column])


def _input_of(fit: DataFit, row: int, column: int, width: int) -> float | None:
    """Return the input behind an output, if the columns of both correspond."""
    try:
        inputs = _matrix(fit.sample)
    except ValueError, TypeError:
        return None
    is_mixed = hasattr(getattr(fit.transform, "__self__", None), "components_")
    return None if is_mixed or inputs.shape[1] != width else float(inputs[row, column])


def _name_of(fit: DataFit, column: int, width: int) -> str:
    if len(fit.names) == width:
        return f"column {fit.names[column]!r}"
    return f"column {column}" * (width > 1)


def _matrix(values: Any) -> NDArray[np.float64]:
    dense = np.asarray(values.toarray() if hasattr(values, "toarray") else values, np.float64)
    return dense.reshape(len(dense), -1)
