"""Takes a release through a fleet, with the cloud's ``step``.

A fleet draws its cars from a pool, with replacement, and gives each a schedule of its own. The
pool's sampling error is thus a bias that no number of cars averages out, and that the cloud does
not know. Intervals cover less often for it; ``intervals`` also checks them without a pool.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain_bench.harness import Results
from hetertrain_bench.learning.verdicts.car import Course, draw_course, rollout_of
from hetertrain_bench.learning.verdicts.cases import Case
from hetertrain_bench.learning.verdicts.intervals import covers
from hetertrain_bench.learning.verdicts.schedules import DAY, Schedules, draw_schedules
from hetertrain_bench.learning.verdicts.sources import Values
from hetertrain_cloud.control.releases.rollout.rollout import fill_stage, step
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet, Rollout
from hetertrain_cloud.decisions.canary import comparisons
from hetertrain_cloud.decisions.fleet_comparison import best_evidence
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_core.releases.record import ReleaseRecord

DAYS_MAX = 365
LARGE_FLEET = 100


class Pool(NamedTuple):
    """The courses that the fleets of a case draw from."""

    usual: list[Course]
    harmed: list[Course]


class Depot(NamedTuple):
    """The depot of half of the cars. It is online for a day after each ``offline_days``."""

    offline_days: int
    phase: float
    is_new: bool = False

    def is_outside(self, num_cars: int) -> NDArray[np.bool_]:
        """Tell for each car whether it reaches the cloud without the depot."""
        cars = np.arange(num_cars)
        return np.asarray(cars < num_cars / 2 if self.is_new else cars % 2 == 0)

    def connected(self, num_cars: int, now: float) -> NDArray[np.bool_]:
        """Tell for each car whether offers and news pass between it and the cloud."""
        period = self.offline_days + 1
        is_online = (now / DAY + self.phase * period) % period < 1
        return np.asarray(self.is_outside(num_cars) | is_online)


def draw_pool(rng: np.random.Generator, routes: Values, case: Case, size: int) -> Pool:
    """Run ``size`` cars, and half as many harmed ones if the case has any.

    Their routes are spread evenly from the new model's best to its worst, so that a small pool is
    as hard as its source.
    """
    ranked = sorted(routes, key=case.metric.contrast)

    def run(own: Case, num: int) -> list[Course]:
        ranks = (np.arange(num) + rng.random(num)) * len(ranked) / num
        return [draw_course(rng, ranked[int(rank)], own, case.agent) for rank in ranks]

    usual = run(case, size)
    return Pool(usual, run(replace(case, factor=case.harm[1]), size // 2) if case.harm else [])


def release(rng: np.random.Generator, pool: Pool, case: Case, size: int) -> Results:
    """Release a model to a new fleet, and return what becomes of it."""
    num_harmed = max(1, round(case.harm[0] * size)) if case.harm else 0
    kinds = ([pool.harmed] * num_harmed + [pool.usual] * size)[:size]
    cars = [kind[int(luck * len(kind))] for kind, luck in zip(kinds, rng.random(size), strict=True)]
    fleet: Fleet = {str(index): {} for index in range(size)}
    rollout = fill_stage(replace(rollout_of(case), name=rng.bytes(4).hex()), fleet)
    schedules = draw_schedules(rng, size, case.trips)
    depot = Depot(case.offline_days, rng.random() if case.offline_days else 0.0, case.has_new_depot)
    rollout, records, minutes = _roll_out(rollout, fleet, cars, schedules, depot)
    used = best_evidence(comparisons(case.metric.rule, records))
    final = {node: cars[int(node)].records[-1] for node in fleet}
    final |= {node: each for node, each in records.items() if each.is_against}
    if rollout.state == Phase.COMPLETE:  # Late failures still count.
        rollout = step(rollout, fleet, final, 60 * minutes).rollout
    is_back = rollout.state == Phase.TAKEN_BACK
    lacks = [is_back or final[node].is_against or not rollout.reaches(node) for node in fleet]
    return {
        "cars": size,
        "rolled_back": is_back,
        "undecided": rollout.state == Phase.ROLLING_OUT,
        "cars_without": fmean(lacks[num_harmed:]),
        "harmed_without": fmean(lacks[:num_harmed]) if num_harmed else None,
        "cars_exposed": len(records),
        "days": minutes / DAY,
        "interval_covers": covers({int(n): r for n, r in used.items()}, [c.contrast for c in cars]),
    }


def _roll_out(
    rollout: Rollout, fleet: Fleet, cars: Sequence[Course], schedules: Schedules, depot: Depot
) -> tuple[Rollout, dict[str, ReleaseRecord], float]:
    """Return the rollout at its decision, the records then, and the minutes until then."""
    now, stage, records = 0.0, (-1, -1), dict[str, ReleaseRecord]()
    driven_before, ends = np.full(len(cars), np.inf), [len(car.records) for car in cars]
    heard, reached = np.zeros(len(cars), int), np.zeros(len(cars), bool)
    is_known = depot.is_outside(len(cars)) | (not depot.is_new)
    measured = {node for node in fleet if is_known[int(node)]}
    while rollout.state == Phase.ROLLING_OUT and now < DAYS_MAX * DAY:
        if is_new_stage := stage != (rollout.stage, rollout.place_max):
            reached = np.array(list(map(rollout.reaches, fleet)))
            stage = rollout.stage, rollout.place_max
        if (offered := reached & depot.connected(len(cars), now) & np.isinf(driven_before)).any():
            driven_before = np.where(offered, schedules.driven(now), driven_before)
        now += _minutes_to_next_look(now - rollout.since / 60, len(cars))
        driven = schedules.driven(now)
        if not rollout.is_last_stage:  # Only the last stage asks for more than a canary period.
            driven_before = np.maximum(driven_before, driven - ends)
        begun = np.ceil(driven - driven_before).clip(0).astype(int)
        begun = np.where(depot.connected(len(cars), now), begun, heard)
        news, heard = np.flatnonzero(begun != heard).tolist(), begun
        for car in news:
            records[str(car)] = replace(cars[car].record(begun[car]), heard_at=60 * now)
        if news or is_new_stage:
            rollout = step(rollout, fleet, records, 60 * now, measured=measured).rollout
    return rollout, records, now


def _minutes_to_next_look(stage_minutes: float, num_cars: int) -> float:
    """Failures arrive first, so the cloud looks most often when a stage is young."""
    usual = DAY / (2 if num_cars > LARGE_FLEET else 6)
    return max(2.0, min(0.4 * stage_minutes, usual), 0.03 * stage_minutes)
