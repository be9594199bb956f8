"""Finds subtotals whose labels say nothing, as a month below its days or a pivot table's groups."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

_TOLERANCE = 1e-6
"""Single precision has six reliable digits."""


def begins_with_sum(values: NDArray[np.float64]) -> bool:
    """Tell whether the first value is the sum of some that follow it."""
    return bool(values[0] and np.isclose(np.nancumsum(values[1:]), values[0], _TOLERANCE).any())


def groups_of(values: list[float]) -> list[range]:
    """Split a whole column into groups that each end in their sum, or return none."""
    groups, start, total = [], 0, 0.0
    for row, value in enumerate(values):
        # In 5, 5 and 10, the second 5 is no subtotal.
        is_sum = value and abs(value - total) <= _TOLERANCE * abs(value)
        if is_sum and (row > start + 1 or values[row + 1 : row + 2] != [2 * value]):
            groups.append(range(start, row + 1))
            start, total = row + 1, 0.0
        else:
            total += value
    return groups if start == len(values) and len(groups) > 1 else []
