"""Raises all singular values of a matrix to its largest, with the same bits on every machine.

A floating-point matrix product depends on the order in which the BLAS adds, which varies with the
processor and the number of threads. Here each operand is rounded to a grid so coarse that all
products and sums are exact in float64, so the order does not matter.

The method is the Newton-Schulz iteration, as in Muon (Jordan et al. 2024), on the small Gram matrix
and with the scaling of Chen and Chow (2014).
"""

from contextlib import AbstractContextManager
from functools import cache
from math import frexp, ldexp, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

ROWS_MAX, COLUMNS_MAX = 1 << 6, 1 << 13
WIDE_BITS, SQUARE_BITS = 20, 23
"""The precision of a matrix and of its square factors. Two of these, and the bits that count the
terms of a sum, fit into the 53 bits of a float64."""
FLOOR = 0.03
"""Singular values below about this share of the largest are raised only in proportion."""
POWER_ITERATIONS = 6
CONVERGED = 0.99

Matrix = NDArray[np.float64]


class Spectrum:
    """A matrix, and what its Gram matrix says of its singular values."""

    def __init__(self, matrix: NDArray[np.float32]) -> None:
        """``matrix`` is finite, not all zeros, and at most ``ROWS_MAX`` by ``COLUMNS_MAX``."""
        assert matrix.shape[0] <= ROWS_MAX, "sums over the rows are exact"
        assert matrix.shape[1] <= COLUMNS_MAX, "sums over the columns are exact"
        self._matrix = _rounded(matrix.astype(np.float64, order="C"), WIDE_BITS)
        gram = self._matrix @ self._matrix.T
        self._gram = _rounded(gram / _norm(gram))
        vector = self._gram[self._gram.diagonal().argmax()]
        for _ in range(POWER_ITERATIONS):
            vector = self._gram @ _rounded(vector / _norm(vector))
        self._largest = _norm(vector)
        self.stable_rank = float(self._gram.trace()) / self._largest
        """The sum of the squared singular values, over the largest of them."""

    def orthogonalised(self) -> NDArray[np.float32]:
        """Return the matrix with the same singular vectors, and all singular values at the largest.

        The error is about 1 %, but see ``FLOOR``.
        """
        identity = np.eye(len(self._gram))
        # The ridge also keeps rounding from making an eigenvalue negative.
        gram, total = _rounded(self._gram + FLOOR * FLOOR * identity), identity
        least = FLOOR
        while least < CONVERGED:
            scale = sqrt(3 / (1 + least + least * least))
            linear, cubic = 1.5 * scale, 0.5 * scale * scale * scale
            factor = _rounded(linear * identity - cubic * gram)
            total = _rounded(factor @ total)
            gram = _rounded(_rounded(factor @ gram) @ factor.T)
            least *= linear - cubic * least * least
        return np.asarray(_rounded(sqrt(self._largest) * total) @ self._matrix, np.float32)


def one_thread() -> AbstractContextManager[object]:
    """Return a context in which the BLAS uses one thread. With products as small as these, further
    threads mostly spin, and take several times the CPU time.
    """
    context: AbstractContextManager[object] = _blas().limit(limits=1)
    return context


@cache
def _blas() -> Any:
    from threadpoolctl import ThreadpoolController  # Vehicles and gateways never need it.

    return ThreadpoolController().select(user_api="blas")


def _rounded(values: Matrix, bits: int = SQUARE_BITS) -> Matrix:
    """Round in place to multiples of one power of two, of which no value has over ``2**bits``."""
    _, exponent = frexp(max(values.max(), -values.min()))
    # The last bit of a sum with this number is worth that power of two.
    shift = ldexp(1.5, exponent - bits + 52)
    values += shift
    values -= shift
    return values


def _norm(values: Matrix) -> float:
    """Return the Euclidean norm. Unlike the BLAS, numpy adds so few terms in a fixed order."""
    return sqrt(np.square(values).sum())
