"""Whether a release is far worse in production than on its held-out data. Pure.

Each vehicle is judged alone, because a median hides a third of the fleet. This needs no rule, and
never removes a model.
"""

import re
from collections.abc import Mapping
from math import inf, isfinite

from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.schemas.production_error import NAMED_MAX, Shortfall
from hetertrain_cloud.store.survivors import are_too_many
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.changed_task import ERROR_FACTOR, far_worse
from hetertrain_core.releases.record import ReleaseRecord

FEW_VEHICLES = 30
_SQUARED = re.compile(r"(?<![a-z])(n?msl?e|l2)|(?<!root.mean.)squared|loss", re.IGNORECASE)
"""Some sound cars have three times the fleet's squared error. Among few vehicles they can make up a
tenth, so the factor is squared there too. A loss is often a squared error."""
NOISE_ERRORS = 2.0
"""A window must be beyond the limit by this many of its standard errors."""
REPORTS_MIN = 20
"""A vehicle without a window of the metric counts with the mean of at least this many reports."""


def find_shortfall(
    origin: Origin,
    watched: tuple[str, str],
    windows: Mapping[str, Window],
    records: Mapping[str, ReleaseRecord],
    num_vehicles: int,
) -> Shortfall | None:
    """Judge the metric of the vehicles' windows, and then the job's headline metric.

    Args:
        origin: the release's.
        watched: the windows' metric, and the operator of the rule; either may be empty.
        windows: the fresh ones, by vehicle.
        records: of the vehicles that use the release, and were heard lately.
        num_vehicles: how many vehicles the release is for.
    """
    headline = origin.headline.name if origin.headline else ""
    first = watched[0] or headline
    for metric in dict.fromkeys((first, headline or first)):
        sign = watched[1] * (metric == first)
        if sign and metric not in origin.metrics:
            continue  # The rule already judges values that are not finite.
        values = {
            node: (each.metrics[metric], 0.0)
            for node, each in records.items()
            if metric in each.metrics and each.reports >= REPORTS_MIN
        }
        if metric == first:
            values |= {node: (each.value, each.noise) for node, each in windows.items()}
        if not sign:  # Only a rule makes vehicles compute a detector's score from its counts.
            values |= _detector_scores(metric, records)
        worse = _direction(origin, metric, sign)
        held_out = _held_out(origin, metric, worse)
        limit = (
            inf if held_out is None or not worse else _limit(metric, held_out, worse, len(values))
        )
        far = {
            node: worse * value if isfinite(value) else inf
            for node, (value, noise) in values.items()
            if not isfinite(value) or worse * value - NOISE_ERRORS * noise > limit
        }
        if far and are_too_many(len(far), len(far) / len(values), num_vehicles):
            named = sorted(far, key=lambda node: (-far[node], node))[:NAMED_MAX]
            return Shortfall(
                metric=metric,
                held_out=held_out,
                vehicles=len(far),
                reporting=len(values),
                worst={node: values[node][0] if far[node] < inf else None for node in named},
            )
    return None


def _detector_scores(
    metric: str, records: Mapping[str, ReleaseRecord]
) -> dict[str, tuple[float, float]]:
    """Return the score and its standard error of each vehicle that reports a detector's counts."""
    totals = {
        node: Detections().plus(means, each.reports)
        for node, each in records.items()
        if (means := Detections.of(metric, each.metrics)) is not None
    }
    return {node: (each.score, each.noise if each.size else inf) for node, each in totals.items()}


def _held_out(origin: Origin, metric: str, worse: int) -> float | None:
    """Return the release's figure, without a vehicle that dominates it.

    A sample may be easier than the fleet's data, so its figure counts only if it is the worse one.
    """
    if origin.unverified is not None and metric in origin.metrics:
        own = origin.metrics[metric]
        of_fleet = origin.unverified.version_metrics.get(metric, own)
        return max(own, of_fleet, key=lambda value: worse * value)
    figure = origin.evaluation.figures.get(metric) if origin.evaluation else None
    if figure is not None and figure.private is not None and figure.private.mean.is_swamped:
        return None
    if figure is not None and figure.mean_without is not None:
        return figure.mean_without
    return origin.metrics.get(metric)


def _direction(origin: Origin, metric: str, sign: str) -> int:
    """Return 1 if higher values are worse, -1 if lower ones are, and 0 if that is not known."""
    if origin.headline is not None and origin.headline.name == metric:
        return 1 if origin.headline.direction == "min" else -1
    if sign:
        return 1 if sign.startswith("<") else -1
    return {"min": 1, "max": -1, None: 0}[direction_of(metric)]


def _limit(metric: str, held_out: float, worse: int, num_reporting: int) -> float:
    """Return the worst acceptable value, multiplied by the direction ``worse``."""
    is_squared = worse > 0 and num_reporting < FEW_VEHICLES and _SQUARED.search(metric)
    return worse * far_worse(metric, held_out, worse, ERROR_FACTOR ** (2 if is_squared else 1))
