"""Exact (ε, δ) of Gaussian mechanisms, by Gaussian differential privacy (arXiv 1905.02383).

A Gaussian mechanism has μ = sensitivity / standard deviation, and under composition μ² adds up,
also if each mechanism is chosen from earlier results (arXiv 2210.17520). Then

    δ(ε) = Φ(μ/2 - ε/μ) - exp(ε) Φ(-μ/2 - ε/μ).

No amplification by sampling is claimed: the cloud chooses the samples.
"""

import math
from collections.abc import Callable, Iterable
from functools import lru_cache

DELTA = 1e-6
DELTA_MIN, DELTA_MAX = 1e-15, 1e-3
_TAIL = 40.0
"""Standard deviations beyond which a normal tail is below the smallest float."""
_CACHED = 256
"""Results of bisections: a vehicle asks for the same few whenever it reads its budget."""


@lru_cache(maxsize=_CACHED)
def epsilon_of(mu: float, delta: float) -> float:
    """Return the least ε at ``delta``, rounded up. Without noise, μ and ε are infinite.

    Raises:
        ValueError: ``mu`` is negative or NaN, or ``delta`` is not between 0 and 1.
    """
    if not (mu >= 0 and 0 < delta < 1):
        raise ValueError(f"μ must be 0 or more and δ between 0 and 1, not {mu} and {delta}")
    if math.isinf(mu):
        return math.inf
    if mu == 0 or _delta(-mu / 2, mu) <= delta:
        return 0.0
    _, excess = _bisect(lambda each: _delta(each, mu) <= delta, max(-mu / 2, -_TAIL), _TAIL)
    return mu * (excess + mu / 2)


@lru_cache(maxsize=_CACHED)
def mu_of(epsilon: float, delta: float) -> float:
    """Return the greatest μ that is within (``epsilon``, ``delta``), rounded down.

    Raises:
        ValueError: ``epsilon`` is not positive and finite, or ``delta`` is not between 0 and 1.
    """
    if not (0 < epsilon < math.inf and 0 < delta < 1):
        raise ValueError(f"ε must be positive and δ between 0 and 1, not {epsilon} and {delta}")
    high = math.sqrt(2) * math.sqrt(epsilon) + 2 * _TAIL
    return _bisect(lambda mu: _delta(epsilon / mu - mu / 2, mu) > delta, 0.0, high)[0]


def compose(mus: Iterable[float]) -> float:
    """Return μ of several mechanisms on the same data."""
    return math.hypot(*mus)


def plain_epsilon(epsilon: float) -> float | str:
    """Return ε for JSON, which has no infinity: ``"inf"`` stands for it."""
    return epsilon if math.isfinite(epsilon) else "inf"


def _delta(excess: float, mu: float) -> float:
    """Return δ at ε = μ (excess + μ/2). Mills' ratio absorbs exp(ε), which would overflow."""
    return _tail(excess) - _density(excess) * _mills_ratio(excess + mu)


def _tail(x: float) -> float:
    return math.erfc(x / math.sqrt(2)) / 2


def _density(x: float) -> float:
    return math.exp(-x * x / 2) / math.sqrt(2 * math.pi)


def _mills_ratio(x: float) -> float:
    if x < 20:
        return _tail(x) / _density(x)
    fraction = x
    for depth in range(12, 0, -1):  # Laplace's continued fraction
        fraction = x + depth / fraction
    return 1 / fraction


def _bisect(holds: Callable[[float], bool], low: float, high: float) -> tuple[float, float]:
    """Return the two sides of the point from which ``holds`` is true."""
    for _ in range(100):
        middle = (low + high) / 2
        low, high = (low, middle) if holds(middle) else (middle, high)
    return low, high
