"""The releases that are tried."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from math import nan
from pathlib import Path

from hetertrain_bench.learning.verdicts import metrics

COLD, MILD = 1.3, 0.7


class Agent(Enum):
    """What a car can compare."""

    PAIRED = auto()
    UNPAIRED = auto()
    """Its application runs only the active model."""


@dataclass(frozen=True, slots=True)
class Case:
    """A new model, and the fleet that gets it."""

    model: str
    factor: float
    """Multiplies the retrained model's errors."""
    setting: str = ""
    weather: float = 1.0
    """Multiplies both models' errors from the release on."""
    metric: metrics.Metric = metrics.MAE
    reports: int = 20
    shares: tuple[float, ...] = (1.0,)
    agent: Agent = Agent.PAIRED
    harm: tuple[float, float] | None = None
    """A share of the cars, which is at least one car, and the ``factor`` in them."""
    trips: Path | None = None
    """A table of real trips, each of which ends with a power cut."""
    report_minutes: int = 1
    """The application reports one minute's error in so many."""
    offline_days: int = 0
    """Half of the cars are behind a depot that is online for a day after so many days."""
    has_new_depot: bool = False
    """The depot's cars have never reported to the cloud, and the harmed cars are not among them."""
    has_defaults: bool = False
    """The cloud has chosen the rule and the stages, and the old release has no rule."""


BETTER, AS_GOOD, WORSE = Case("10 % better", 0.9), Case("as good", 1.0), Case("15 % worse", 1.15)
TWICE, THRICE = Case("twice the error", 2.0), Case("three times the error", 3.0)
MODELS = (BETTER, AS_GOOD, WORSE)
MAIN = tuple(replace(each, weather=weather) for each in MODELS for weather in (MILD, 1.0, COLD))
_IN_WEATHER = (
    replace(BETTER, model="10 % better, cold", weather=COLD),
    replace(WORSE, model="15 % worse, mild", weather=MILD),
)
FURTHER = (
    *(replace(each, setting="--share 5%", shares=(0.05, 0.25, 1.0)) for each in (AS_GOOD, WORSE)),
    replace(AS_GOOD, setting="a tenth twice as bad", harm=(0.1, 2.0)),
    replace(AS_GOOD, setting="a broken sensor", harm=(0.0, 100.0)),
    *(replace(each, setting="broken everywhere") for each in (Case("NaN", nan), THRICE)),
)
OTHER_AGENTS = tuple(
    replace(each, setting="no pairs", agent=Agent.UNPAIRED)
    for each in (AS_GOOD, WORSE, *_IN_WEATHER)
)
OTHER_METRICS = tuple(
    replace(each, setting=setting, metric=metric)
    for setting, metric, worse in (
        ("accuracy", metrics.ACCURACY, WORSE),
        ("a negative metric", metrics.NEGATIVE, WORSE),
        ("rare misses", metrics.MISS_RATE, TWICE),
        ("F1 of rare events", metrics.F1, TWICE),
    )
    for each in (AS_GOOD, worse)
)
ON_ONE_SOURCE = (*OTHER_AGENTS, *OTHER_METRICS)
