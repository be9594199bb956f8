"""Finds subtotals whose labels say nothing, as a month below its days or a pivot table's groups."""

import numpy as np
from numpy.typing import NDArray

_TOLERANCE = 1e-6
"""Single precision has six reliable digits."""
_BLOCK_ROWS = 1 << 14


def begins_with_sum(values: NDArray[np.float64]) -> bool:
    """Tell whether the first value is the sum of some that follow it."""
    return bool(
        values[0] and (np.abs(np.nancumsum(values[1:]) / values[0] - 1) <= _TOLERANCE).any()
    )


def groups_of(column: NDArray[np.float64]) -> list[int]:
    """Split a whole column into groups that each end in their sum, and return where they stop.

    The list is empty if that is impossible. NaN counts as 0.
    """
    if len(column) < 4 or not _may_end_in_sum(column):
        return []
    column = np.where(np.isnan(column), 0, column)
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
    last, total, above = column[-1], 0.0, column[-2::-1]
    for start in range(0, len(above), _BLOCK_ROWS) if abs(last) > 0 else ():
        sums = total + np.nancumsum(above[start : start + _BLOCK_ROWS])
        if np.abs(sums - last).min() <= 2 * _TOLERANCE * abs(last):
            return True
        total = sums[-1]
        # It cannot come back if all the negative values are too little for that.
        if not start and total + above[above < 0].sum() > 2 * abs(last):
            return False
    return False
