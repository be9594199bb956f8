"""When so many vehicles have dropped out that the others no longer stand for the fleet.

An aggregator sees failed evaluations itself. Only the control plane knows who fails to train or
declines the job, so the supervisor passes its verdict on in a file, which names no vehicle.
"""

from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.names import direction_of

LOST_SHARE_MAX = 0.1


def are_too_many(num: int, share: float, num_fleet: int) -> bool:
    """Tell whether ``num`` affected vehicles are a part of the fleet, and no mere exceptions.

    ``share`` is their share of the vehicles that could have been affected so far, so parked ones
    do not dilute it. One vehicle of a large fleet is an exception, even if it reports first.
    """
    return share > LOST_SHARE_MAX and (num > 1 or num > LOST_SHARE_MAX * num_fleet)


def failure_of(result: Result, metric: str, headline: Headline | None) -> str:
    """Say how an evaluation failed; empty: it did not. A score without events may well be NaN."""
    direction = headline.direction if headline and headline.name == metric else direction_of(metric)
    is_broken = direction == "min" and result.is_non_finite(metric)
    return result.failure or f"{metric} is not finite" * is_broken
