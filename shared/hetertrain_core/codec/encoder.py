"""From a delta and a byte budget to a payload that fits.

All values are divided by one *step* and rounded to levels; what is under 0.6 of a step becomes
zero, and costs next to nothing. So the step alone decides size and error. How many bytes a step
leads to is estimated from a sample of the delta, by the entropy of the levels; where the estimate
was wrong, it is corrected by what came out. A *tolerance* sets a lower bound on the step, so that
a budget is filled only if the delta needs it. Tensors of different scales are balanced first.
"""

from collections.abc import Sequence
from math import ceil

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.balance import Balanced, Tensor, balance
from hetertrain_core.codec.indices import SIZE_MAX
from hetertrain_core.codec.levels import LEVEL_MAX, LevelBlock, kind_for, write_block
from hetertrain_core.codec.payload import (
    FLOAT_BYTES,
    LARGEST,
    LEAST,
    MAGNITUDE_BITS,
    MINIMUM_BUDGET_BYTES,
    NOT_FINITE,
    RUN_VALUES,
    Decoded,
    Encoded,
    Floats,
    head,
    peak_of,
    runs,
    whole,
)
from hetertrain_core.codec.scales import Scales

ROUNDING = np.float32(0.4)
"""Added before a magnitude is cut down to a level; less than a half, since zeros are cheap."""
VARIANCE_MAX = 0.26
"""Rounding errors lie within one step, so their variance is at most a quarter, with a margin for
float32. Often that bound alone shows that a step is within a tolerance."""
SPARSE_SHARE = 0.25
"""A block of which fewer values are kept is written by their places."""
SAMPLE_RUNS, SAMPLE_RUN_VALUES = 1024, 256
AIM, ENOUGH = 0.975, 0.93
"""Shares of the budget: what a first try aims at, and what is not tried again."""
STEP_MIN = 0.02
"""Of the values' root mean square: a smaller step would tell a last half per cent."""
OUTLIER_MIN, OUTLIER_FACTOR, BULK_SHARE = 32.0, 8.0, 0.99
"""A few large values that dominate that mean, as variances of unscaled inputs do, are left out."""
HISTOGRAM_LEVELS = 64
BORDERS = np.arange(1, HISTOGRAM_LEVELS + 1) - float(ROUNDING)
"""Where the levels of a histogram begin, in steps."""
STEPS_AT_ONCE = 16
TRIES_MAX = 4
"""To come nearer to the budget; to come below it there are as many as it takes."""
FLOOR_BITS, FLOOR_BYTES = 0.3, 4096
"""No tolerance makes a payload shorter than about so many bits a value, and so many bytes. A few
large values can hold most of a tensor's norm, and would starve the rest."""
BALANCED_BYTES_MIN = 256
"""A smaller budget has no room for scales."""


def encode(
    delta: Floats,
    budget_bytes: int | None,
    tolerance: float = 0.0,
    *,
    tensors: Sequence[Tensor] | None = (),
    with_grids: bool = False,
) -> Encoded:
    """Code ``delta``, shape ``(size,)``, in at most ``budget_bytes``; None means exactly.

    ``tolerance``, in [0, 1), is the share of the squared norm that may be left out to save bytes.
    A budget too small for any value gives a payload that decodes to zeros.

    ``tensors`` divide the vector, and each may get a step of its own. Unless their sizes add up to
    the vector's, it counts as one tensor. None writes version 1, which every node can read.
    ``with_grids`` makes ``Decoded.applied_to`` round the model, as ``planes`` needs it.

    Raises:
        ValueError: ``delta`` is not a float32 vector, the budget is under
            ``MINIMUM_BUDGET_BYTES``, or the tolerance is out of range.
        PayloadError: ``delta`` is not finite.
    """
    part = delta[:0]
    if part.dtype != np.float32 or part.ndim != 1 or delta.size > SIZE_MAX:
        raise ValueError(
            f"expected a float32 vector of at most {SIZE_MAX}, got {delta.size} values, "
            f"{part.dtype}, in {part.ndim} dimensions"
        )
    if budget_bytes is not None and budget_bytes < MINIMUM_BUDGET_BYTES:
        raise ValueError(f"a budget is at least {MINIMUM_BUDGET_BYTES} bytes, got {budget_bytes}")
    if not 0 <= tolerance < 1:
        raise ValueError(f"a tolerance is a share in [0, 1), got {tolerance}")
    exact_bytes = FLOAT_BYTES * delta.size
    may_save = tolerance > 0 and exact_bytes > FLOOR_BYTES
    if budget_bytes is None or (
        budget_bytes >= MINIMUM_BUDGET_BYTES + exact_bytes and not may_save
    ):
        start, values = whole(delta[:])
        payload = b"".join((start, values))
        floats = np.frombuffer(payload, "<f4", offset=len(start)).astype(np.float32, copy=False)
        return Encoded(payload, Decoded(delta.size, floats))
    if tensors is not None and budget_bytes >= BALANCED_BYTES_MIN:
        tensors = tensors if sum(each.size for each in tensors) == delta.size else ()
        if balanced := balance(delta, tensors, budget_bytes, is_forced=with_grids):
            literals = _without_levels(delta.size, balanced.scales)
            if len(literals.payload) < budget_bytes:
                return _fit(balanced, literals, budget_bytes, tolerance, with_grids=with_grids)
    return _fit(delta, _without_levels(delta.size, None), budget_bytes, tolerance)


def _without_levels(size: int, scales: Scales | None) -> Encoded:
    none = np.empty(0, np.int32), np.empty(0, np.int8)
    blocks = tuple(LevelBlock(run.stop - run.start, *none) for run in runs(size)) if scales else ()
    return _written(Decoded(size, None, blocks, scales=scales))


def _written(decoded: Decoded) -> Encoded:
    return Encoded(b"".join((head(decoded), *map(write_block, decoded.blocks))), decoded)


def _fit(
    delta: Floats, empty: Encoded, budget_bytes: int, tolerance: float, *, with_grids: bool = False
) -> Encoded:
    """Find the step whose payload fits, and is not much shorter than it may or need be."""
    peak = float(delta.peaks.max()) if isinstance(delta, Balanced) else peak_of(delta)
    if not peak < float(LARGEST):
        raise PayloadError(NOT_FINITE)
    if peak < LEAST:
        return empty
    head_bytes = len(head(empty.decoded))
    body_bytes, sizes = budget_bytes - head_bytes, _SizeEstimate(delta, peak)
    floor_bytes = max(FLOOR_BYTES, FLOOR_BITS * delta.size / 8)
    if tolerance and body_bytes > floor_bytes:
        sizes.least = sizes.step_within(tolerance, sizes.step_for(floor_bytes))
    best, tries = empty, 0
    too_small, fits = 0.0, 2 * peak  # With a step so large, nothing is left.
    step = sizes.step_for(AIM * body_bytes)
    while too_small < step < fits:
        encoded = _encode_with(delta, np.float32(step), sizes.shift(step), with_grids=with_grids)
        num_bytes, tries = len(encoded.payload) - head_bytes, tries + 1
        if num_bytes > body_bytes:
            too_small = step
        else:
            best, fits = encoded, step
        is_enough = num_bytes >= ENOUGH * body_bytes or step <= 1.01 * sizes.least
        if best is not empty and (tries >= TRIES_MAX or (best is encoded and is_enough)):
            break
        expected = float(sizes.bytes_for(np.array([step]))[0])
        step = sizes.step_for(expected * AIM * body_bytes / num_bytes)
        if not 1.001 * too_small < step < 0.999 * fits:
            step = ((too_small or sizes.least) * fits) ** 0.5
            if fits < 1.002 * too_small:
                break
    return best


def _root_mean_square(values: NDArray[np.float64]) -> float:
    return float(np.square(values).mean() ** 0.5) if values.size else 0.0


def _sample(delta: Floats) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the indices and the values of evenly spaced runs."""
    if delta.size <= SAMPLE_RUNS * SAMPLE_RUN_VALUES:
        return np.arange(delta.size), delta[:]
    starts = np.arange(SAMPLE_RUNS) * ((delta.size - SAMPLE_RUN_VALUES) // (SAMPLE_RUNS - 1))
    values = [delta[start : start + SAMPLE_RUN_VALUES] for start in starts.tolist()]
    return np.add.outer(starts, np.arange(SAMPLE_RUN_VALUES)).ravel(), np.concatenate(values)


class _SizeEstimate:
    """How many bytes a step leads to, by the entropy of a sample's levels."""

    def __init__(self, delta: Floats, peak: float) -> None:
        if isinstance(delta, Balanced):
            # The extra precision of small tensors must not use up the tolerance of large ones.
            samples = delta.sample(*_sample(delta.delta))
            self._ascending, self._judged = (np.sort(np.abs(each)) for each in samples)
        else:
            self._ascending = self._judged = np.sort(np.abs(_sample(delta)[1]))
        self._size, self._peak = delta.size, peak
        # Numpy would convert all of the sample for each search of a float64.
        self._wide = self._ascending.astype(np.float64)
        kept = self._wide[self._wide.searchsorted(LEAST) :]
        usual = _root_mean_square(kept)
        if peak > OUTLIER_MIN:
            bulk = _root_mean_square(kept[: ceil(BULK_SHARE * kept.size)])
            usual = bulk if OUTLIER_FACTOR * bulk < usual else usual
        self.least = max(peak / (LEVEL_MAX - 1), STEP_MIN * usual)
        """No step is smaller: its largest level has no number, or nobody needs it."""

    def bytes_for(self, steps: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return about how long the body is with each of the steps.

        A histogram of a few levels tells the entropy. Where most values are beyond them, a step
        that is twice as large has the same shape, and a bit less for each value that is kept.
        """
        size = self._ascending.size
        usual = self._ascending[int(0.99 * (size - 1))]
        doublings = np.ceil(np.log2(np.maximum(usual / (HISTOGRAM_LEVELS * steps), 1)))
        borders = BORDERS * (steps * 2**doublings)[:, np.newaxis]
        at_least = np.zeros((steps.size, HISTOGRAM_LEVELS + 2))
        at_least[:, 0] = 1
        at_least[:, 1:-1] = 1 - self._wide.searchsorted(borders) / size
        shares = at_least[:, :-1] - at_least[:, 1:]
        entropies = -(shares * np.log2(np.where(shares > 0, shares, 1))).sum(axis=1)
        bits: NDArray[np.float64] = entropies + at_least[:, 1] * (1 + doublings)
        return 1 + bits * self._size / 8

    def shift(self, step: float) -> float:
        """Return how much larger the values of a level are than so many steps, on average."""
        first = self._wide.searchsorted((1 - float(ROUNDING)) * step)
        kept = self._ascending[first:]
        if not kept.size:
            return 0.0
        steps = kept / np.float32(step)
        over = float((steps - np.floor(steps + ROUNDING)).mean(dtype=np.float64))
        return float(np.float32(over * step))

    def step_within(self, tolerance: float, largest: float) -> float:
        """Return the largest step, up to ``largest``, whose error is within the tolerance."""
        squares = np.square(self._judged, dtype=np.float64)
        allowed = tolerance * float(squares.sum())
        low, high, step = self.least, largest, largest
        while high > 1.01 * low:
            first = self._judged.searchsorted(np.float32((1 - ROUNDING) * step))
            error, kept = float(squares[:first].sum()), self._judged[first:]
            if error <= allowed < error + VARIANCE_MAX * kept.size * step**2:
                steps = kept / np.float32(step)
                steps -= np.floor(steps + ROUNDING)
                # The shift takes away the mean of the rounding errors, and leaves their variance.
                error += float(steps.var()) * kept.size * step**2
            low, high = (step, high) if error <= allowed else (low, step)
            step = (low * high) ** 0.5
        return low

    def step_for(self, num_bytes: float) -> float:
        """Return the least step that leads to no more than so many bytes."""
        low, high = self.least, 2 * self._peak
        while high > 1.002 * low:
            steps = low * (high / low) ** (np.arange(STEPS_AT_ONCE + 1) / STEPS_AT_ONCE)
            num_larger = int((self.bytes_for(steps[1:-1]) > num_bytes).sum())
            low, high = float(steps[num_larger]), float(steps[num_larger + 1])
        return high


def _encode_with(delta: Floats, step: np.float32, shift: float, *, with_grids: bool) -> Encoded:
    blocks, scales = tuple(_quantise(delta[run], step) for run in runs(delta.size)), None
    if isinstance(delta, Balanced):
        scales = delta.with_grids(float(step)) if with_grids else delta.scales
    return _written(Decoded(delta.size, None, blocks, float(step), shift, scales=scales))


def _quantise(values: NDArray[np.float32], step: np.float32) -> LevelBlock:
    """Return the levels of a block."""
    least = np.float32((1 - ROUNDING) * step).view(np.uint32)
    is_kept, most = np.empty(values.size, np.bool_), np.uint32(0)
    for run in runs(values.size, RUN_VALUES):
        bits = values[run].view(np.uint32) & MAGNITUDE_BITS
        np.greater_equal(bits, least, out=is_kept[run])
        most = max(most, bits.max())
    largest = float(most.view(np.float32)) / float(step) + float(ROUNDING)
    kind = kind_for(ceil(largest))
    if np.count_nonzero(is_kept) < SPARSE_SHARE * values.size:
        places = np.flatnonzero(is_kept)
        levels = _levels(values[places], step).astype(kind)
        return LevelBlock(values.size, places.astype(np.int32), levels)
    levels = np.empty(values.size, kind)
    for start in range(0, values.size, RUN_VALUES):
        run = slice(start, start + RUN_VALUES)
        np.copyto(levels[run], _levels(values[run], step), casting="unsafe")
    return LevelBlock(values.size, None, levels)


def _levels(values: NDArray[np.float32], step: np.float32) -> NDArray[np.float32]:
    """Return numbers whose whole part is the level."""
    steps = values / step
    steps += np.copysign(ROUNDING, steps)
    return steps
