"""Finds subtotals whose labels say nothing, as a month below its days or a pivot table's groups."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

_TOLERANCE = 1e-6
"""Single precision has six reliable digits."""


def begins_with_sum(values: NDArray[np.float64]) -> bool:
    """Tell whether the first value is the sum of some that follow it."""
    return bool(values[0] and np.isclose(np.nancumsum(values[1:]), values[0], _TOLERANCE).any())


def groups_of(column: NDArray[np.float64]) -> list[int]:
    """Split a whole column into groups that each end in their sum, and return where they stop.

    The list is empty if that is impossible. NaN counts as 0.
    """
    is_gap = np.isnan(column)
    column = np.where(is_gap, 0, column) if is_gap.any() else column
    if len(column) < 4 or not _may_end_in_sum(column):
        return []
    # Without negative values, a total beyond the largest one meets no sum any more.
    total_max = column.max() * (1 + 2 * _TOLERANCE) if column.min() >= 0 else np.inf
    stops, start, total, values = [], 0, 0.0, column.data
    for row, value in enumerate(values):
        # In 5, 5 and 10, the second 5 is no subtotal.
        is_sum = value and abs(value - total) <= _TOLERANCE * abs(value)
        if is_sum and (row > start + 1 or row + 1 == len(values) or values[row + 1] != 2 * value):
            stops.append(start := row + 1)
            total = 0.0
        elif (total := total + value) > total_max:
            break
    return stops if start == len(values) and len(stops) > 1 else []


def _may_end_in_sum(column: NDArray[np.float64]) -> bool:
    """Rule out most columns without a loop. The margin allows for another order of adding."""
    errors = np.cumsum(column[-2::-1])
    errors -= column[-1]
    return bool(column[-1] and np.abs(errors, out=errors).min() <= 2 * _TOLERANCE * abs(column[-1]))
