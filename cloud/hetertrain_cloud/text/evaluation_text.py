"""A private evaluation in words."""

import math
from typing import TYPE_CHECKING

from hetertrain_cloud.text.query_text import SWAMPED, rounded

if TYPE_CHECKING:
    from hetertrain_cloud.decisions.private_estimates import MetricFigures
    from hetertrain_cloud.schemas.queries import EvaluationAsked


CAVEATS = (
    "This is the unweighted mean of the vehicles' clamped values. The 95 % interval covers the "
    "privacy noise, not the vehicles that did not answer."
)
ASSUMPTION = (
    "This is the 95 % error if all have a result, and the mean is at a quarter of the range."
)
MOST_SHARE = 0.9
"""If surely fewer of the vehicles that answered had a result, that is worth a warning."""


def read_bounds(text: str) -> list[float]:
    """Read ``LOW:HIGH``.

    Raises:
        ValueError: it has another form.
    """
    try:
        low, high = map(float, text.split(":"))
    except ValueError:
        low = high = math.nan
    if not -math.inf < low < high < math.inf:
        raise ValueError(f"write LOW:HIGH with LOW below HIGH, as 0:5, not {text!r}")
    return [low, high]


def subject(asked: EvaluationAsked) -> str:
    """Say what is evaluated."""
    return f"{asked.metric.name} of {asked.job}, version {asked.version:,}"


def terms(asked: EvaluationAsked) -> str:
    """Say how a vehicle answers, and who pays."""
    metric = asked.metric
    text = f"Values are clamped to {metric.low:g} to {metric.high:g}."
    text += f" Each answer takes {asked.seconds:g} s."
    if not asked.has_noise:
        return text
    source = "is the job's reserve" if asked.is_reserved else "adds to the job's"
    return f"{text} Its ε {source}."


def value(figures: MetricFigures) -> str:
    """Write the mean with the digits that its interval allows."""
    mean = figures.mean
    return "unknown" if mean.value is None else _number(figures, mean.value)


def interval(figures: MetricFigures) -> str:
    """Write the 95 % interval of the mean."""
    return " to ".join(_number(figures, end) for end in (figures.mean.low, figures.mean.high))


def _number(figures: MetricFigures, number: float) -> str:
    error = (figures.mean.high - figures.mean.low) / 2
    return rounded(number, max(error, (figures.high - figures.low) / 1000))


def vehicles(figures: MetricFigures) -> str:
    """Say how many of the vehicles that answered had a result."""
    low, high = round(figures.vehicles.low), round(figures.vehicles.high)
    count = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    return f"{count} of {figures.answers:,} vehicles"


def basis(figures: MetricFigures) -> str:
    """Say how exact a mean is, as "95 %: 0.91 to 0.95; mean over 98 to 100 of 100 vehicles"."""
    swamped = f", {SWAMPED}" if figures.mean.is_swamped else ""
    return f"95 %: {interval(figures)}{swamped}; mean over {vehicles(figures)}"


def expected(figures: MetricFigures) -> str:
    """Write the error to expect."""
    error = (figures.mean.high - figures.mean.low) / 2
    return SWAMPED if figures.mean.is_swamped else f"± {_number(figures, error)}"


def warnings(figures: MetricFigures) -> list[str]:
    """Say what the reader of a result must not overlook."""
    name, mean, found = figures.name, figures.mean, []
    if figures.vehicles.high < MOST_SHARE * figures.answers or mean.value is None:
        found.append(
            f"only {vehicles(figures)} had a value of {name}. The others lack held-out data, "
            "needed more than the evaluation's seconds, or their evaluate failed or has no such "
            "metric"
        )
    if mean.value is None:
        return found
    if mean.is_swamped:
        return [*found, f"noise dominates {name}, so do not rely on its value"]
    slack = (figures.high - figures.low) * 1e-9
    pairs = (figures.low, mean.low), (figures.high, mean.high)
    ends = [bound for bound, end in pairs if abs(end - bound) <= slack]
    beyond = "to which values are clamped: its true mean may lie beyond"
    return [*found, *(f"{name} is at its bound {end:g}, {beyond}" for end in ends)]
