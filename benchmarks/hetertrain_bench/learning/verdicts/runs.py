"""Plans and makes the runs: whole releases, intervals at fixed times, and cars without a link."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import NamedTuple

import numpy as np

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.verdicts import cases, fleet, intervals, sources
from hetertrain_bench.learning.verdicts.car import draw_course
from hetertrain_bench.learning.verdicts.cases import Agent, Case
from hetertrain_bench.learning.verdicts.schedules import draw_schedules
from hetertrain_bench.learning.verdicts.sources import Source, Values, routes_of
from hetertrain_core.base.errors import TableError

SEEDS = (891,)
RELEASES, INTERVALS, ALONE = "releases", "intervals", "alone"
ALONE_REPORTS = 5
"""A car has only ten reports after ten minutes, so this release asks for fewer than 20."""


class Effort(NamedTuple):
    """How many cars are run, and how many releases they make, by the size of the fleet."""

    cars: int
    releases: Mapping[int, int]


MAIN = Effort(150, {5: 200, 30: 40, 300: 10, 3000: 2})
FURTHER = Effort(150, {5: 30, 30: 15, 300: 3, 3000: 1})
SHADOWS, QUICK = MAIN._replace(cars=15_000), Effort(3, {3: 1})


class Job(NamedTuple):
    """The arguments of ``measure``."""

    part: str
    source: Source
    case: Case
    effort: Effort
    seed: int


def plan(bench: Bench) -> list[Job]:
    """Return the runs.

    If only releases are run, real errors replace the generated ones. Otherwise they are added, and
    a table that suits only the benchmark's other parts is left out.

    Raises:
        LogError, SignalError, TableError: the logs, the table or the trips cannot be used.
    """
    draw_schedules(np.random.default_rng(0), 1, bench.trips)
    chosen = list(_real_sources(bench))
    if not (chosen and bench.is_releases_only):
        chosen = [Source(sources.GENERATED), Source(sources.TRIPS), *chosen]
    return [
        Job(
            part,
            bench.choose(source, source._replace(draws=1)),
            case,
            bench.choose(effort, QUICK),
            seed,
        )
        for seed in bench.choose_seeds(SEEDS)
        for source in chosen
        for part, case, effort in _runs_of(bench, source)
    ]


def _real_sources(bench: Bench) -> Iterator[Source]:
    for name, path in ((sources.LOGS, bench.logs), (sources.TABLE, bench.table)):
        if path is None:
            continue
        try:
            routes_of(Source(name, path, draws=1), 0)
        except TableError:
            if name == sources.LOGS or bench.is_releases_only:
                raise
        else:
            yield Source(name, path)


def _runs_of(bench: Bench, source: Source) -> Iterator[tuple[str, Case, Effort]]:
    yield from ((RELEASES, case, MAIN) for case in bench.choose(cases.MAIN, (cases.WORSE,)))
    yield INTERVALS, cases.AS_GOOD, SHADOWS
    yield ALONE, replace(cases.AS_GOOD, reports=ALONE_REPORTS), MAIN
    if source.name == sources.GENERATED:
        return
    further = [*cases.FURTHER, *(cases.ON_ONE_SOURCE if source.name == sources.TRIPS else ())]
    yield from ((RELEASES, case, FURTHER) for case in bench.choose(further, []))
    for case in (cases.AS_GOOD, cases.WORSE) if bench.trips else ():
        yield RELEASES, replace(case, setting="real trips", trips=bench.trips), FURTHER


def measure(part: str, source: Source, case: Case, effort: Effort, seed: int) -> Results:
    """Make one run. Its ``outcomes`` have a dict for each release, fleet or car."""
    names = {"part": part, "data": source.name, "setting": case.setting, "model": case.model}
    labels = names | {"weather": case.weather, "seed": seed}
    rng, routes = np.random.default_rng(zlib.crc32(repr(labels).encode())), routes_of(source, seed)
    if part == INTERVALS:
        outcomes = list(intervals.at_fixed_times(rng, routes, effort.cars, effort.releases))
    elif part == ALONE:
        outcomes = [_alone(rng, rng.choice(routes), case) for _ in range(effort.cars)]
    else:
        pool = fleet.draw_pool(rng, routes, case, effort.cars)
        sizes = [size for size, num in effort.releases.items() for _ in range(num)]
        outcomes = [fleet.release(rng, pool, case, size) for size in sizes]
    return labels | {"outcomes": outcomes}


def _alone(rng: np.random.Generator, route: Values, case: Case) -> Results:
    """Find when a car rolls back an equally good model, and one with three times the error."""
    both = case, replace(case, factor=cases.THRICE.factor)
    courses = (draw_course(rng, route, each, Agent.PAIRED).records for each in both)
    good, bad = (len(each) - 1 if each[-1].is_against else inf for each in courses)
    return {
        "good_rolled_back_early": 60 * good < case.metric.rule.seconds,
        **{f"bad_rolled_back_in_{minutes}_min": bad <= minutes for minutes in (10, 20, 40)},
    }
