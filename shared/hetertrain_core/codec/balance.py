"""Brings the tensors of a delta to a common scale, so that none starves another.

With one step for all values, the tensor that moves most takes the whole payload. So each tensor is
divided by its own typical magnitude before it is quantised. Two kinds of values fit no such scale,
and become literals: a few outliers within a tensor, and the running statistics of normalisation
layers, whose channels differ by orders of magnitude.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from math import ceil, gcd
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.payload import LARGEST, LEAST, NOT_FINITE, Floats
from hetertrain_core.codec.scales import (
    GRID_MAX,
    LITERAL_BYTES,
    NO_GRID,
    TENSOR_BYTES,
    TENSORS_MAX,
    Places,
    Scales,
    Values,
    as_literals,
)

SPREAD_MAX = 8.0
"""Tensors whose scales differ by less share one step, which gives the least squared error."""
SCALE_MIN = 2.0**-16
"""A tensor that moves less than this share of the median tensor holds mostly rounding errors."""
PRECISION_EXPONENT, PRECISION_MAX = 0.25, 16.0
"""A small tensor gets a finer step, by this power of the ratio of sizes: that costs few bytes."""
BULK_SHARE, OUTLIER_FACTOR = 0.99, 64.0
"""An outlier is so many times larger than this share of its tensor's non-zero values."""
OUTLIER_BYTES = LITERAL_BYTES + 4
SECTION_SHARE = 0.25
"""The table of tensors, the statistics and the outliers may each take this share of a budget."""
SAMPLE_VALUES = 4096
GRID_VALUES_MIN = 1024
"""A smaller tensor is cheap to fetch as it is, and gets no grid."""
GRID_STEPS, GRID_CHANGES = 0.5, 2.0
"""A grid's spacing is the largest power of two within these multiples of the tensor's step, and of
its root-mean-square change. The second spares the untouched values of a sparse change."""
_RUN_VALUES = 1 << 17


class Tensor(NamedTuple):
    """What the encoder needs to know of one tensor of a vector."""

    size: int
    is_statistic: bool = False
    """Whether it is a running mean or variance."""

    @property
    def takes_grid(self) -> bool:
        """Whether it may be rounded. A small variance would be rounded to zero."""
        return self.size >= GRID_VALUES_MIN and not self.is_statistic


@dataclass(slots=True)
class _Survey:
    """The magnitudes in one tensor, apart from its literals."""

    span: slice
    peak: float = 0.0
    scale: float = 0.0
    """The mean magnitude, weighted by magnitude so that zeros do not count."""
    root_mean_square: float = 0.0
    limit: float = np.inf
    """Larger magnitudes are outliers."""
    places: list[Places] = field(default_factory=list)
    literals: list[Values] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Balanced:
    """A delta divided by its tensors' factors, with zeros in place of its literals."""

    delta: Floats
    scales: Scales
    peaks: NDArray[np.float64]
    """The largest magnitude of each tensor, after the division."""
    precisions: NDArray[np.float64]
    """How much finer each tensor's step is than its scale alone would make it."""
    spacings_max: NDArray[np.float64]
    """The coarsest grid of each tensor; 0: it gets none."""

    @property
    def size(self) -> int:
        """The number of values."""
        return self.delta.size

    def __getitem__(self, run: slice, /) -> Values:
        """Return a part."""
        start, stop, _ = run.indices(self.size)
        values = np.empty(stop - start, np.float32)
        bounds = self.scales.bounds(slice(start, stop))
        with np.errstate(over="ignore"):  # Only a literal can overflow.
            for index in np.flatnonzero(np.diff(bounds)):
                for part in _parts(slice(*bounds[index : index + 2].tolist())):
                    into = values[part.start - start : part.stop - start]
                    np.divide(self.delta[part], self.scales.factors[index], out=into)
        places = self.scales.places
        values[places[slice(*np.searchsorted(places, (start, stop)))] - start] = 0
        return values

    def sample(self, places: NDArray[np.int64], values: Values) -> tuple[Values, Values]:
        """Balance the delta's ``values`` at increasing ``places``.

        Returns:
            The values as they are quantised, and as they would be at equal precision.
        """
        counts = np.diff(np.searchsorted(places, self.scales.ends), prepend=0)
        at = np.searchsorted(places, self.scales.places).clip(max=places.size - 1)
        values = values.copy()
        values[at[places[at] == self.scales.places]] = 0
        values /= np.repeat(self.scales.factors, counts)
        return values, (values / np.repeat(self.precisions, counts)).astype(np.float32)

    def with_grids(self, step: float) -> Scales:
        """Return the scales with a grid for each large tensor that has changed."""
        scales = self.scales
        spacings = np.minimum(GRID_STEPS * step * scales.factors, self.spacings_max)
        grids = np.frexp(spacings)[1] - 1
        has_grid = (spacings > 0) & (np.abs(grids) <= GRID_MAX)
        return replace(scales, grids=np.where(has_grid, grids, NO_GRID).astype(np.int8))


def statistics_budget(tensors: Sequence[Tensor]) -> int:
    """Return the smallest budget, in bytes, with which all running statistics are literals."""
    literals = LITERAL_BYTES * sum(each.size for each in tensors if each.is_statistic)
    return int(max(literals, TENSOR_BYTES * len(tensors)) / SECTION_SHARE)


def balance(
    delta: Floats, tensors: Sequence[Tensor], budget_bytes: int, *, is_forced: bool
) -> Balanced | None:
    """Choose a factor for each tensor of a delta, and pick out its literals.

    Args:
        delta: shape ``(size,)``.
        tensors: the vector's tensors, in order. If empty, it is one tensor.
        budget_bytes: the size limit of the payload.
        is_forced: return a result even if one step would do.

    Returns:
        None if one step suits all values.

    Raises:
        PayloadError: ``delta`` is not finite.
    """
    room = int(SECTION_SHARE * budget_bytes)
    are_known = 0 < len(tensors) <= min(room // TENSOR_BYTES, TENSORS_MAX)
    tensors = tensors if are_known else [Tensor(delta.size)]
    sizes = np.array([each.size for each in tensors])
    ends = np.cumsum(sizes)
    statistics_fit = LITERAL_BYTES * sum(t.size for t in tensors if t.is_statistic) <= room
    surveys, outliers_left = [], room // OUTLIER_BYTES
    for tensor, end in zip(tensors, ends.tolist(), strict=True):
        surveys.append(survey := _survey(delta, slice(end - tensor.size, end)))
        if tensor.is_statistic and statistics_fit:
            survey.limit = 0.0
            _pick_literals(delta, survey, tensor.size)
        elif survey.peak > survey.limit:
            outliers_left -= _pick_literals(delta, survey, outliers_left)
    scales = np.array([each.scale for each in surveys])
    places = np.concatenate([np.empty(0, np.int32), *(p for s in surveys for p in s.places)])
    is_even = scales.max() <= SPREAD_MAX * scales[scales > 0].min(initial=np.inf)
    if is_even and not places.size and not is_forced:
        return None
    factors, precisions = _factors(scales, sizes)
    literals = np.concatenate([np.empty(0, np.float32), *(v for s in surveys for v in s.literals)])
    section = Scales(ends, factors, np.full(ends.size, NO_GRID, np.int8), places, literals)
    changes = np.array([each.root_mean_square for each in surveys])
    spacings = GRID_CHANGES * changes * [are_known and each.takes_grid for each in tensors]
    peaks = np.array([each.peak for each in surveys]) / factors
    return Balanced(delta, section, peaks, precisions, spacings)


def _factors(
    scales: NDArray[np.float64], sizes: NDArray[np.int64]
) -> tuple[Values, NDArray[np.float64]]:
    """Return each tensor's factor and precision. Medians are over the values that have changed."""
    weights = sizes * (scales > 0)

    def median(values: NDArray[np.float64] | NDArray[np.int64]) -> float:
        order = np.argsort(values)
        return float(values[order[np.searchsorted(np.cumsum(weights[order]), weights.sum() / 2)]])

    precisions = np.clip((median(sizes) / sizes) ** PRECISION_EXPONENT, 1, PRECISION_MAX)
    least = max(SCALE_MIN * median(scales), LEAST)
    factors = np.where(scales > 0, np.maximum(scales, least) / precisions, 1)
    return factors.astype(np.float32), precisions


def _parts(span: slice) -> list[slice]:
    starts = range(span.start, span.stop, _RUN_VALUES)
    return [slice(start, min(start + _RUN_VALUES, span.stop)) for start in starts]


def _survey(delta: Floats, span: slice) -> _Survey:
    size, survey, samples = span.stop - span.start, _Survey(span), []
    # A stride that shares a factor with a dimension would sample only some columns.
    stride = next(n for n in count(ceil(size / SAMPLE_VALUES)) if gcd(n, size) == 1)
    for run in _parts(span):
        values = delta[run]
        if not (peak := max(float(values.max()), -float(values.min()))) < float(LARGEST):
            raise PayloadError(NOT_FINITE)
        survey.peak = max(survey.peak, peak)
        samples.append(np.abs(values[::stride]))
    sample = np.sort(np.concatenate(samples)).astype(np.float64)
    sample = sample[sample.searchsorted(LEAST) :]
    if sample.size:
        survey.limit = OUTLIER_FACTOR * sample[ceil(BULK_SHARE * sample.size) - 1]
        bulk = sample[: sample.searchsorted(survey.limit, side="right")]
        energy = float(np.square(bulk).sum())
        survey.scale = energy / float(bulk.sum())
        survey.root_mean_square = (energy / sum(map(len, samples))) ** 0.5
    elif survey.peak >= LEAST:
        survey.scale = survey.peak
    return survey


def _pick_literals(delta: Floats, survey: _Survey, count_max: int) -> int:
    """Make literals of the values beyond the survey's limit, and return how many they are.

    If they are more than ``count_max``, they are the tensor's real change, and set its scale.
    """
    found, values, peak = [], [], 0.0
    for run in _parts(survey.span):
        magnitudes = np.abs(part := delta[run])
        places = np.flatnonzero(magnitudes > np.float32(survey.limit))
        found.append((places + run.start).astype(np.int32))
        values.append(as_literals(part[places]))
        magnitudes[places] = 0
        peak = max(peak, float(magnitudes.max()))
    large = np.abs(np.concatenate(values), dtype=np.float64)
    if large.size > count_max:
        survey.scale = float(np.square(large).sum() / large.sum())
        return 0
    survey.places, survey.literals = found, values
    survey.peak, survey.scale = peak, min(survey.scale, peak)
    return large.size
