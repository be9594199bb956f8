"""Releases without any option, whose rule and stages the cloud's own ``choose`` decides."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean, median

import numpy as np

from hetertrain_bench.harness import Results
from hetertrain_bench.learning.verdicts import cases, fleet, metrics
from hetertrain_bench.learning.verdicts.car import OLD, use_old_release
from hetertrain_bench.learning.verdicts.cases import Agent, Case
from hetertrain_bench.learning.verdicts.schedules import DAY
from hetertrain_bench.learning.verdicts.sources import Values
from hetertrain_cloud.control.releases.create.defaults import Choices, Reported, Situation, choose

DAILY_MINUTES, SAMPLED_CARS = 40, 15
BROKEN_CARS = {"one broken sensor": 1, "two broken sensors": 2, "two broken, new depot": 2}
_PLAIN = Case("", 1.0, has_defaults=True)
SETTINGS = {
    "pairs": _PLAIN,
    "one broken sensor": _PLAIN,
    "two broken sensors": _PLAIN,
    "accuracy": replace(_PLAIN, metric=metrics.ACCURACY),
    "no pairs": replace(_PLAIN, agent=Agent.UNPAIRED),
    "accuracy, no pairs": replace(_PLAIN, metric=metrics.ACCURACY, agent=Agent.UNPAIRED),
    "no pairs, cold": replace(_PLAIN, agent=Agent.UNPAIRED, weather=cases.COLD),
    "a report a day": replace(_PLAIN, report_minutes=DAILY_MINUTES),
    "offline depot": replace(_PLAIN, offline_days=13),
    "two broken, new depot": replace(_PLAIN, offline_days=13, has_new_depot=True),
    "rare events": replace(_PLAIN, metric=metrics.F1),
}


def with_defaults(rng: np.random.Generator, routes: Values, case: Case, size: int) -> Case:
    """Return a case with what the cloud chooses from a fleet's reports under the old release."""
    reported = []
    for route in routes[rng.integers(len(routes), size=min(size, SAMPLED_CARS))]:
        car, _, minutes = use_old_release(rng, route, case, case.agent)
        record, seconds = car.records[OLD], 60 * DAY * minutes / DAILY_MINUTES
        reported.append(Reported(record.metrics, record.reports, seconds))
    num = (size + 1) // 2 if case.has_new_depot else size
    situation = Situation(inherited=Choices(), reported=(reported * num)[:num], num_disclosing=num)
    chosen = choose(Choices(), situation)
    metric = case.metric._replace(watch=chosen.watch)
    return replace(case, metric=metric, reports=chosen.reports, shares=tuple(chosen.shares))


def measure(
    routes: Values, setting: str, factor: float, releases: dict[int, int], cars: int, seed: int
) -> Iterator[Results]:
    """Release a model with ``factor`` times the error, and yield a row for each size of fleet.

    A broken sensor favours the wrong decision: it shows a sound model with 100 times the error,
    and a bad one as equally good.
    """
    rng = np.random.default_rng(zlib.crc32(repr((setting, factor, seed)).encode()))
    case, pools = replace(SETTINGS[setting], factor=factor), dict[object, fleet.Pool]()
    for size, num in releases.items():
        own = with_defaults(rng, routes, case, size)
        if num_broken := BROKEN_CARS.get(setting):
            own = replace(own, harm=(num_broken / size, 100.0 if factor <= 1 else 1.0))
        if (terms := (own.metric.watch, own.reports)) not in pools:
            pools[terms] = fleet.draw_pool(rng, routes, own, cars)
        found = [fleet.release(rng, pools[terms], own, size) for _ in range(num)]
        yield {
            "setting": setting,
            "factor": factor,
            "cars": size,
            "releases": num,
            "rolled_back": fmean(each["rolled_back"] for each in found),
            "complete": fmean(not (each["rolled_back"] or each["undecided"]) for each in found),
            "undecided": fmean(each["undecided"] for each in found),
            "exposed": median(each["cars_exposed"] / size for each in found),
            "days": median(each["days"] for each in found),
            "rule": own.metric.watch,
        }
