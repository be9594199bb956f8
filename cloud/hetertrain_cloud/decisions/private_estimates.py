"""From the noisy sum of the vehicles' answers to figures with 95 % confidence intervals.

The number of vehicles that have a column is noisy too, so mean, variance and shares are ratios of
normal variables. Their intervals are Fieller's, which are exact for the mean and the shares. The
variance is linearised at the estimated mean. Intervals cover noise and quantisation, and say
nothing of vehicles that did not answer.
"""

import math
from collections.abc import Sequence

from pydantic import Field

from hetertrain_core.privacy.evaluation import CLIP
from hetertrain_core.privacy.plan import LEVELS
from hetertrain_core.privacy.records import Record
from hetertrain_core.privacy.statistics import HEAD, Column, Definition

Z = 1.959964
"""Standard deviations within which 95 % of a normal variable lies."""
Interval = tuple[float | None, float, float]
"""An estimate (None: there is none), and its least and greatest plausible value."""


class Figure(Record):
    """An estimate, and its 95 % confidence interval."""

    value: float | None = Field(description="null: the noise hides whether any vehicle has data")
    low: float
    high: float
    is_swamped: bool = Field(description="the noise is too large for the value to be of use")


class Bin(Record):
    """One bar of a histogram. The first and the last include the values beyond the bounds."""

    start: float
    end: float
    share: Figure


class ColumnFigures(Record):
    """What a fleet has in one column. Values are clamped, and vehicles weigh equally."""

    name: str
    low: float
    high: float
    vehicles: Figure = Field(description="vehicles that have a value in this column")
    rows: Figure = Field(description="rows with a value, counted up to rows_cap in each vehicle")
    mean: Figure
    std: Figure = Field(description="the standard deviation, within and between vehicles")
    histogram: tuple[Bin, ...]


class MetricFigures(Record):
    """A model's metric over a fleet. Values are clamped, and vehicles weigh equally."""

    name: str
    low: float
    high: float
    answers: int
    vehicles: Figure = Field(description="the reporting vehicles that had a value")
    mean: Figure


class ExpectedError(Record):
    """Half the width of each interval, if all vehicles answer and have the column, its mean is at
    a quarter of the range, and its standard deviation is a sixth of it.
    """

    name: str
    vehicles: float
    rows: float
    mean: float
    std: float
    share: float
    swamped: tuple[str, ...] = Field(description="the statistics that the noise would swamp")


def estimate(
    definition: Definition, total: Sequence[float], answers: int, noise_deviation: float
) -> tuple[ColumnFigures, ...]:
    """Return the figures of each column, from the noisy sum of so many ``answers``."""
    # Each vehicle truncates each value by up to one level, and an interval combines up to three.
    margin = Z * noise_deviation + math.sqrt(3) * answers * definition.clip / LEVELS
    step = HEAD + definition.bins
    return tuple(
        _column(column, total[n * step : (n + 1) * step], answers, definition.rows_cap, margin)
        for n, column in enumerate(definition.columns)
    )


def expected_errors(
    definition: Definition, answers: int, noise_deviation: float
) -> tuple[ExpectedError, ...]:
    """Return the errors to expect from so many answers, before any is asked for."""
    typical = [1.0, 0.5, -0.5, 0.25 + 1 / 9, *[1 / definition.bins] * definition.bins]
    total = [answers * each for each in typical] * len(definition.columns)
    found = []
    for column in estimate(definition, total, answers, noise_deviation):
        figures = {name: getattr(column, name) for name in ("vehicles", "rows", "mean", "std")}
        figures["share"] = column.histogram[0].share
        errors = {name: (figure.high - figure.low) / 2 for name, figure in figures.items()}
        errors["vehicles"] *= 2  # Its interval ends at the number of answers.
        swamped = tuple(name for name, figure in figures.items() if figure.is_swamped)
        found.append(ExpectedError(name=column.name, swamped=swamped, **errors))
    return tuple(found)


def is_wholly_swamped(expected: Sequence[ExpectedError]) -> bool:
    """Tell whether a result would say nothing about the values of any column."""
    return all({"mean", "std", "share"} <= set(column.swamped) for column in expected)


def estimate_metric(
    metric: Column, total: Sequence[float], answers: int, noise_deviation: float
) -> MetricFigures:
    """Return a metric's figures, from the noisy sum of so many ``answers`` to an evaluation."""
    count, first = map(float, total)
    margin = Z * noise_deviation + answers * CLIP / LEVELS
    mean = _within(_ratio(first, count, margin), -1.0, 1.0)
    if mean[0] is None and max(count, 0.0) + margin >= answers:
        # A fleet so small that the noise hides whether none or all had a value: assume all.
        mean = min(max(first / answers, -1.0), 1.0), -1.0, 1.0
    half = (metric.high - metric.low) / 2
    return MetricFigures(
        **dict(metric),
        answers=answers,
        vehicles=_count(count, margin, answers, 1),
        mean=_figure(mean, half, metric.low + half, is_swamped=mean[2] - mean[1] > 1),
    )


def expected_metric(metric: Column, answers: int, noise_deviation: float) -> MetricFigures:
    """Return the figures to expect if all have a value, whose mean is at a quarter of the range."""
    return estimate_metric(metric, [answers, -0.5 * answers], answers, noise_deviation)


def _column(
    column: Column, total: Sequence[float], answers: int, rows_cap: int, margin: float
) -> ColumnFigures:
    count, rows, first, second, *shares = map(float, total)
    half, edges = (column.high - column.low) / 2, column.edges(len(shares))
    mean = _within(_ratio(first, count, margin), -1.0, 1.0)
    x = mean[0] or 0.0
    centred = second - 2 * x * first + x * x * count
    variance, least, most = _within(_ratio(centred, count, margin, 1 + 4 * x * x, x * x), 0.0, 1.0)
    std = (None if variance is None else math.sqrt(variance), math.sqrt(least), math.sqrt(most))
    bins = [_within(_ratio(share, count, margin), 0.0, 1.0) for share in shares]
    is_blurred = max(high - low for _, low, high in bins) > min(0.5, 2 / len(bins))
    return ColumnFigures(
        name=column.name,
        low=column.low,
        high=column.high,
        vehicles=_count(count, margin, answers, 1),
        rows=_count(rows, margin, answers, rows_cap),
        mean=_figure(mean, half, column.low + half, is_swamped=mean[2] - mean[1] > 1),
        std=_figure(std, half, is_swamped=least == 0),
        histogram=tuple(
            Bin(start=edges[n], end=edges[n + 1], share=_figure(share, 1, is_swamped=is_blurred))
            for n, share in enumerate(bins)
        ),
    )


def _ratio(
    total: float, count: float, margin: float, spread: float = 1.0, centre: float = 0.0
) -> Interval:
    """Return the θ with |total - θ count| ≤ margin √(spread + (θ - centre)²)."""
    if count <= margin:
        return None, -math.inf, math.inf
    shifted, room = total - centre * count, count * count - margin * margin
    middle = centre + shifted * count / room
    reach = margin * math.sqrt(shifted * shifted + spread * room) / room
    return total / count, middle - reach, middle + reach


def _within(interval: Interval, least: float, most: float) -> Interval:
    """Limit an interval to what is possible. One around an impossible estimate moves along with
    that, since cutting it would feign precision.
    """
    value, low, high = interval
    if value is None:
        return None, least, most
    possible = min(max(value, least), most)
    return possible, max(least, low + possible - value), min(most, high + possible - value)


def _count(total: float, margin: float, answers: int, unit: int) -> Figure:
    interval = _within((total, total - margin, total + margin), 0.0, answers)
    return _figure(interval, unit, is_swamped=interval[1] == 0)


def _figure(interval: Interval, unit: float, origin: float = 0.0, *, is_swamped: bool) -> Figure:
    value, low, high = interval
    return Figure(
        value=None if value is None else origin + unit * value,
        low=origin + unit * low,
        high=origin + unit * high,
        is_swamped=is_swamped,
    )
