"""Noise that is correlated over batches: buffered linear Toeplitz, BLT (arXiv 2408.08868).

Later batches cancel part of the earlier noise, so that less of it accumulates in the model. C is
the lower triangular Toeplitz matrix with c[0] = 1 and c[t] = Σ weight · decay^(t-1). The noise n
solves C n = z for independent z, so the release is equivalent to C x + z.

A discrete Gaussian hides only integer shifts. So z is not filtered and then rounded; instead, the
integer noise that was really added is fed back:

    n[t] = z[t] - round(Σ c[t-s] n[s] over s < t).

Given all earlier answers, batch t is then a discrete Gaussian mechanism. One vehicle shifts it by
an integer vector within ``ROUNDING_LEVELS`` of (C x)[t] in each value. This holds however the cloud
adapts to earlier answers.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, product
from typing import Annotated, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, model_validator

from hetertrain_core.privacy.records import Record

BATCHES_MAX = 2048
BUFFERS_MAX = 4
ROUNDING_LEVELS = 2
"""One for rounding to integers, with and without the vehicle; one for the error of float64 over
``BATCHES_MAX`` batches of noise below 2^30."""
_SEARCH_ROUNDS_MAX = 200

Share = Annotated[float, Field(ge=0, le=1)]
Buffers = Sequence[tuple[float, float]]


class Correlation(Record):
    """The parameters of a BLT."""

    gap: Annotated[int, Field(ge=1, le=BATCHES_MAX)]
    """The numbers of two batches with the same vehicle differ by at least this."""
    buffers: Annotated[tuple[tuple[Share, Share], ...], Field(min_length=1, max_length=BUFFERS_MAX)]
    """Decay and weight of each."""

    @model_validator(mode="after")
    def _check_monotone(self) -> Self:
        if math.fsum(weight for _, weight in self.buffers) > 1:
            raise ValueError("the weights must add up to 1 at most")
        return self

    def sensitivity(self, reports: int, batches: int) -> float:
        """Return the greatest norm of C x for ``reports`` vectors of norm 1, in O(``batches``)."""
        return _sensitivity(self.buffers, self.gap, reports, batches)

    def gain(self, batches: int) -> float:
        """Return the greatest standard deviation of one batch's noise, for z of deviation 1."""
        return math.hypot(*_inverse(self.buffers, batches))

    def gain_of_sum(self, factors: Sequence[float]) -> float:
        """Return the standard deviation of the batches' weighted noise, for z of deviation 1."""
        return math.hypot(*_filter(self.buffers, reversed(factors), is_inverse=True))

    def step(
        self, state: NDArray[np.float64], fresh: NDArray[np.int64]
    ) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Return a batch's noise and the next state, from independent noise of shape ``(size,)``.

        ``state`` has shape ``(buffers, size)`` and begins as zeros. It is as secret as the noise.
        """
        decays, weights = np.array(self.buffers).T[:, :, None]
        noise = fresh - np.rint((weights * state).sum(axis=0)).astype(np.int64)
        return noise, decays * state + noise


@lru_cache(maxsize=16)
def fit_correlation(reports: int, batches: int, gap: int) -> Correlation:
    """Return two buffers with a low mean squared error of the running sums, by pattern search.

    The search affects only utility: the guarantee is computed from its result.
    """

    def error(point: Sequence[float]) -> float:
        buffers = _buffers_at(point)
        variances = accumulate(each * each for each in accumulate(_inverse(buffers, batches)))
        return sum(variances) * _sensitivity(buffers, gap, reports, batches) ** 2

    point, step = [2.0, 0.0, 0.0, -1.0], 1.0
    least = error(point)
    for _ in range(_SEARCH_ROUNDS_MAX):
        before = least
        for axis, sign in product(range(len(point)), (1, -1)):
            moved = [*point[:axis], point[axis] + sign * step, *point[axis + 1 :]]
            if (found := error(moved)) < least * (1 - 1e-6):
                point, least = moved, found
        if least == before and (step := step / 2) < 0.02:
            break
    return Correlation(gap=gap, buffers=_buffers_at(point))


def _buffers_at(point: Iterable[float]) -> tuple[tuple[float, float], ...]:
    slow, fast, total, share = (1 / (1 + math.exp(-each)) for each in point)
    pairs = ((slow, total * share), (fast, total * (1 - share)))
    # Whole multiples of 2^-20 are the same on every machine, and add up exactly.
    return tuple((int(d * 2**20) / 2**20, int(w * 2**20) / 2**20) for d, w in pairs)


def _sensitivity(buffers: Buffers, gap: int, reports: int, batches: int) -> float:
    """The coefficients are non-negative and do not increase, so the worst case is equal vectors in
    the earliest batches that the gap allows (Theorem 2 of arXiv 2405.13763).
    """
    worst = (float(t % gap == 0 and t < reports * gap) for t in range(batches))
    return math.hypot(*_filter(buffers, worst, is_inverse=False))


def _inverse(buffers: Buffers, batches: int) -> Iterator[float]:
    """Yield the first column of the inverse of C."""
    return _filter(buffers, (float(t == 0) for t in range(batches)), is_inverse=True)


def _filter(buffers: Buffers, values: Iterable[float], *, is_inverse: bool) -> Iterator[float]:
    """Multiply a sequence by C, or by its inverse."""
    state = [0.0] * len(buffers)
    for value in values:
        past = sum(state)
        result = value - past if is_inverse else value + past
        fed = result if is_inverse else value
        state = [d * each + w * fed for (d, w), each in zip(buffers, state, strict=True)]
        yield result
