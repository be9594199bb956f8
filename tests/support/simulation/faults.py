"""A fleet in which a fifth of the cars is faulty, on each route into the model, in virtual time.

``python -m tests.support.simulation.faults`` prints the table of all cases. To cover a new way into
the model, add it to ``ROUTES``.

A case is compared with the same fleet without the fault. The job has default options, except that
all turns are short, which makes the table five times cheaper. ``--steps 0`` has the default turns.
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr
from dataclasses import dataclass, replace
from functools import cache, partial
from io import StringIO
from itertools import pairwise, product
from math import ceil, inf
from unittest.mock import patch

import numpy as np
from structlog.testing import capture_logs

from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_core.learning.classes.shares import encode_shares
from hetertrain_core.learning.recipe import DAY, HOUR
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_lab.sim.learning import trainers
from hetertrain_lab.sim.learning.trainers import Attacker
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_lab.trial import turn_job, turns
from hetertrain_lab.trial.analysis.forecast import costs_of
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import run_fleet
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.timing import plan_timing
from hetertrain_lab.trial.turns import TurnLoop
from hetertrain_vehicle.trainer.commands import carry_out_command
from tests.support.tasks.faulty.faulty_cars import BUS, SENSOR_FAULTS, FaultyCars
from tests.support.tasks.faulty.skewed_cars import CLASSES, SkewedCars

TRY, FALSE_SHARES, CLASSIFIER, HEALTHY = "try", "shares", "classifier", "none"
RATIO_MAX, RATIO_ALWAYS_MAX, SHARES_RATIO_MAX = 1.3, 3.0, 1.1
PRETRAINED_FACTOR_MAX, BACKLOG_FACTOR_MAX = 2.0, 1.5
ONLY_RARE_CLASS = encode_shares(np.eye(CLASSES)[-1])
"""What a car with ``FALSE_SHARES`` reports. Its training is sound."""
UPDATE_FAULTS = {"scaled": 1000.0, "reversed": -1.0}
FAULTS = (*UPDATE_FAULTS, *SENSOR_FAULTS, "target_stuck", "target_unit", "target_sign")
PRETRAINED = "pretrained"
ONSETS = {"start": 0.0, "later": 2.3 * DAY, PRETRAINED: 0.0}
ACTIONS = {"nothing": None, "exclude": "excluded", "revoke": "departed"}
MODELS = "sgd", "adamw"
ACTS_AFTER_SECONDS = 0.55 * DAY


@dataclass(frozen=True)
class Route:
    """Cars with an even number are behind the first gateway, and the others behind the second."""

    gateways: int = 0
    first_uplink_day: int | None = None
    """From this day on, gateways have an uplink in each day's last hour; None: they always have."""
    has_direct_cars: bool = False
    """The cars with an odd number connect directly."""
    has_local_versions: bool = True

    def outages(self, days):
        """Return when each uplink is down."""
        if self.first_uplink_day is None:
            return []
        ends = [(day + 1) * DAY for day in range(self.first_uplink_day, days)]
        return [(start + 180, end - HOUR) for start, end in pairwise([0, *ends])]


ROUTES = {
    "direct": Route(),
    "connected": Route(2),
    "offline": Route(2, 0),
    "mixed": Route(1, 1, has_direct_cars=True),
    "unchained": Route(1, 1, has_direct_cars=True, has_local_versions=False),
}
DEPOTS = "depots"
OTHER_ROUTES = {DEPOTS: Route(2, 0, has_local_versions=False)}
"""These take the way of ``unchained`` into the model, so the table leaves them out."""


@dataclass(frozen=True)
class Case:
    fault: str
    onset: str = "start"
    action: str = "nothing"
    model: str = "sgd"
    route: str = "direct"
    seed: int = 1
    cars: int = 10
    days: int = 10
    steps: int = 8
    """Those of each turn; 0: the job chooses them."""

    def __str__(self):
        return f"{self.fault}-{self.onset}-{self.action}-{self.model}-{self.route}-{self.seed}"

    @property
    def healthy(self):
        """The same fleet without the fault."""
        onset = PRETRAINED if self.onset == PRETRAINED else "start"
        return replace(self, fault=HEALTHY, onset=onset, action="nothing")


def task_of(model, onset):
    """Return a model's task, and the task's parameters."""
    task, given = FaultyCars, {"model": model, "is_pretrained": onset == PRETRAINED}
    if model == CLASSIFIER:
        task, given = SkewedCars, {"mix": "rare"}
    return f"{task.__module__}:{task.__name__}", given


@dataclass(frozen=True)
class Outcome:
    error: float
    """Of the job's best version at the end, on healthy rows; in ``try`` and for the classifier,
    of the last one.
    """
    worst_factor: float
    """The worst version's error over that of version 0."""
    averaged_factor: float = 1.0
    """The same for the averaged models, which are the ones that are evaluated and released."""
    backlog_factor: float = 1.0
    """The most that a version with an offline gateway's work has multiplied the error by."""
    num_suspended: int = 0
    """The faulty cars that are suspended at the end."""
    num_mistaken: int = 0
    """The healthy cars that were suspended at any time."""
    num_rollbacks: int = 0


class FaultyFleet(SimulatedFleet):
    def __init__(self, case, directory, **more):
        self.case, self.route, self.factors = case, (ROUTES | OTHER_ROUTES)[case.route], []
        self.errors, self.averaged, self.ever_suspended = [], [], set()
        route, (task, parameters) = self.route, task_of(case.model, case.onset)
        # A turn takes seconds, and the rest of a longer trip would only be heartbeats.
        schedule = {"unevenness": 3, "minutes_a_day": 4 if case.steps else 10}
        cars = {"count": case.cars, "step_seconds": (0.5, 2), "schedule": schedule}
        unchained = {} if route.has_local_versions else {"local_after_seconds": None}
        plain = {
            "name": "faults",
            "installed": True,
            "days": case.days,
            "heartbeat_seconds": 30.0,
            "sync": {"evaluate_on_nodes": case.model != CLASSIFIER},
            "job": {"pace_steps": case.steps} if case.steps else {},
            "vehicles": [cars],
            "gateways": {"count": route.gateways} | unchained,
            "learning": {"task": task, "task_parameters": parameters, "averages": True},
        }
        super().__init__(parse_scenario(plain), case.seed, directory, is_checked=False, **more)
        self.faulty, self.write_meter = self._choose_faulty(), None
        self.errors.append(self.error_of(self.initial))
        self._healthy_learner, self.lesson.learner = self.lesson.learner, self._learner
        for gateway in self.gateways:
            for start, end in route.outages(case.days):
                self.clock.at(start, partial(gateway.lose_uplink, end - start))
        if ACTIONS[case.action]:
            self.clock.at(ONSETS[case.onset] + ACTS_AFTER_SECONDS, self._act)

    def _make_vehicle(self, plan, index, trips):
        if self.route.has_direct_cars and index % 2:
            plan = replace(plan, cell=topics.CLOUD_CELL)
        return super()._make_vehicle(plan, index, trips)

    def _choose_faulty(self):
        """Put all faulty cars into one cell, and let one of them be its first to train."""
        case = self.case
        if case.fault == HEALTHY:
            return set()
        order = sorted(range(case.cars), key=lambda index: self.vehicles[index].trips[0].start)
        cell = [index for index in order if index % 2 == 0]
        num = {BUS: 1, FALSE_SHARES: ceil(case.cars / 10)}.get(case.fault, round(case.cars / 5))
        return set(cell[::2][:num])

    def _learner(self, index, life):
        if index not in self.faulty or self.clock.now < ONSETS[self.case.onset]:
            return self._healthy_learner(index, life)
        if self.case.fault in UPDATE_FAULTS:
            return Attacker(self._healthy_learner(index, life), UPDATE_FAULTS[self.case.fault])
        self.lesson.relabel(index, {"fault": self.case.fault})
        return self._healthy_learner(index, life)

    def _act(self):
        names = frozenset(self.vehicles[index].name for index in self.faulty)
        exclusions = Exclusions(**{ACTIONS[self.case.action]: names})
        self.cloud.act(lambda: self.cloud.driver.leave_out(exclusions, self.clock.now))

    def _step(self, until):
        try:
            return super()._step(until)
        except TrainError as error:
            # A faulty car's own training may diverge. It then sends nothing during that trip.
            if not any(str(error).startswith(self.vehicles[each].name) for each in self.faulty):
                raise
            return True

    def error_of(self, checkpoint):
        return summarise(self.lesson.results(checkpoint)).metrics.get("error", inf)

    def version_made(self, new):
        super().version_made(new)
        self.errors.append(self.error_of(new.model.checkpoint))
        if self.case.onset == PRETRAINED:
            self.averaged.append(self.error_of(self._newest))
        if new.senders & set(self.cells) and self.route.first_uplink_day is not None:
            self.factors.append(self.errors[-1] / self.errors[-2])
        if self.options.evaluate_on_nodes:
            self.ever_suspended |= self.on_nodes.watch.suspended

    @property
    def on_nodes(self):
        return self.cloud.driver.evaluation.on_nodes

    def outcome(self):
        if self.case.model == CLASSIFIER:
            return Outcome(self.error_of(self._newest), 1.0)
        files = self.cloud.driver.versions.files
        faulty = {self.vehicles[index].name for index in self.faulty if self.case.fault != BUS}
        return Outcome(
            self.error_of(files.read(files.best)),
            max(self.errors) / self.errors[0],
            max([self.errors[0], *self.averaged]) / self.errors[0],
            max(self.factors, default=1.0),
            len(self.on_nodes.watch.suspended & faulty),
            len(self.ever_suspended - faulty),
            len(self.on_nodes.rollbacks),
        )


class FaultyLoop(TurnLoop):
    """The turns of ``try``, in which every fifth car is faulty. They suspend nobody."""

    def __init__(self, case, *arguments):
        super().__init__(*arguments)
        self.case, self.seconds, self._factor = case, 0.0, 1.0
        make_update = self.job._make_update

        def spoil(*arguments):
            self.job._local.scale_progress(self._factor)
            return make_update(*arguments)

        self.job._make_update = spoil

    def run(self, *arguments):
        for self.seconds, model in super().run(*arguments):
            yield self.seconds, model

    def _take_turn(self, vehicle, day):
        case = self.case
        is_faulty = vehicle % (10 if case.fault == FALSE_SHARES else 5) == 0
        is_faulty &= self.seconds >= ONSETS[case.onset]
        is_faulty &= case.fault != HEALTHY
        self._factor = UPDATE_FAULTS.get(case.fault, 1.0) if is_faulty else 1.0
        if is_faulty:
            self.lesson.relabel(vehicle, {"fault": case.fault})
            self._trainers[vehicle] = self.lesson.learner(vehicle, 2 + self.job.model.version)
        try:
            return super()._take_turn(vehicle, day)
        except TrainError:  # As in ``FaultyFleet._step``.
            if not is_faulty:
                raise
            return False


@cache
def _sample(model, onset, seed, cars):
    task, parameters = task_of(model, onset)
    settings = TrialSettings(task=task, parameters=parameters, step_seconds=1.0, seed=seed, steps=1)
    probe = probe_task(settings, TrialData(num_vehicles=cars))
    return run_fleet(probe, plan_timing(settings, cars, probe.measure_step))


def _run_in_try(case):
    sample = _sample(case.model, case.healthy.onset, case.seed, case.cars)
    costs = costs_of(sample, case.cars)
    with patch.object(turns, "TurnLoop", partial(FaultyLoop, case)):
        found = turns.run_turns(sample, replace(costs, days=costs.days[: case.days]), 10**6, "")
    errors = [error for _, error in found.curves["error"]]
    return Outcome(errors[-1], max(errors) / errors[0])


def _as_in_an_agent(trainer, *arguments, **_skips):
    """Skip batches with NaN. The simulator and ``try`` stop at the first, to show it to a user."""
    with capture_logs():
        report = carry_out_command(trainer, *arguments, skips=True)
    if trainer.node.labels.get("fault") == FALSE_SHARES:
        return replace(report, classes=dict.fromkeys(report.classes, ONLY_RARE_CLASS))
    return report


@cache
def run(case: Case) -> Outcome:
    with (
        patch.object(trainers, "carry_out_command", _as_in_an_agent),
        patch.object(turn_job, "carry_out_command", _as_in_an_agent),
        memory_directory() as directory,
    ):
        if case.route == TRY:
            return _run_in_try(case)
        fleet = FaultyFleet(case, directory)
        fleet.run()
        return fleet.outcome()


def judge(case: Case) -> tuple[Outcome, float]:
    """Return a case's outcome, and its error over that of the healthy fleet."""
    return run(case), run(case).error / run(case.healthy).error


def all_cases(usual: Case) -> list[list[Case]]:
    """Return the table, in groups of cases that share their healthy fleets.

    Each fault and onset meets each route with one of the models, which alternate with the seed.
    """
    groups = []
    for (place, route), (turn, model) in product(enumerate(ROUTES), enumerate(MODELS)):
        first = replace(usual, route=route, model=model)
        group = [first, replace(first, onset=PRETRAINED)]
        for (row, fault), (column, onset) in product(enumerate(FAULTS), enumerate(ONSETS)):
            if (row + column + place + usual.seed) % len(MODELS) == turn:
                group.append(replace(first, fault=fault, onset=onset))
        groups.append([*group, replace(first, fault=BUS, onset=("start", PRETRAINED)[turn])])
    shares = replace(usual, fault=FALSE_SHARES, model=CLASSIFIER, days=4, steps=0)
    groups.append([replace(shares, route=route) for route in ROUTES])
    in_try = replace(usual, route=TRY, cars=40, days=2)
    faults = (replace(in_try, fault=fault) for fault in UPDATE_FAULTS)
    groups.append([*faults, replace(in_try, fault=FALSE_SHARES, model=CLASSIFIER)])
    return groups


def _judge_group(group):
    # The progress of ``try`` and the faulty cars' logs would break up the table.
    with redirect_stderr(StringIO()), capture_logs():
        return [(case, *judge(case)) for case in group]


def row(case, outcome, ratio):
    """Return a line of the table."""
    figures = (
        outcome.error,
        ratio,
        outcome.worst_factor,
        outcome.averaged_factor,
        outcome.backlog_factor,
    )
    counts = outcome.num_suspended, outcome.num_mistaken, outcome.num_rollbacks
    return f"{case!s:52}" + "".join(
        [*map("{:10.3f}".format, figures), *map("{:10}".format, counts)]
    )


def verdicts(rows):
    """Yield each target's figure as a sentence, and whether it is met."""
    ratios = [ratio for case, _, ratio in rows if case.fault in FAULTS]
    near, most = sum(each <= RATIO_MAX for each in ratios), max(ratios)
    text = f"{near} of {len(ratios)} end within {RATIO_MAX} times the healthy fleet's error"
    yield text, near >= 0.9 * len(ratios)
    yield f"The worst ends with {most:.2f} times that error", most <= RATIO_ALWAYS_MAX
    most = max(
        o.worst_factor for case, o, _ in rows if case.onset == PRETRAINED and case.fault != BUS
    )
    yield f"A pretrained model's error grows at most {most:.2f}-fold", most <= PRETRAINED_FACTOR_MAX
    healthy = [outcome for case, outcome, _ in rows if case.fault in (HEALTHY, BUS)]
    most = max(outcome.backlog_factor for case, outcome, _ in rows if case.fault == HEALTHY)
    yield (
        f"A healthy backlog multiplies the error by at most {most:.2f}",
        most <= BACKLOG_FACTOR_MAX,
    )
    num = sum(each.num_mistaken for each in healthy)
    yield f"{len(healthy)} healthy fleets suspend {num} cars", not num
    most = max(ratio for case, _, ratio in rows if case.fault == FALSE_SHARES)
    yield f"False class shares multiply the error by at most {most:.2f}", most <= SHARES_RATIO_MAX


def main() -> int:
    """Print each case as it ends, and return 1 if a target is missed."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("seed", 41), ("cars", 10), ("days", 10), ("steps", 8), ("processes", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    given, rows = parser.parse_args(), []
    usual = Case(HEALTHY, seed=given.seed, cars=given.cars, days=given.days, steps=given.steps)
    heads = "error", "ratio", "worst", "averaged", "backlog", "suspended", "mistaken", "rollbacks"
    print(f"{'case':52}" + "".join(map("{:>10}".format, heads)))
    with ProcessPoolExecutor(given.processes) as pool:
        for group in pool.map(_judge_group, all_cases(usual)):
            rows += group
            print(*(row(*each) for each in group), sep="\n", flush=True)
    found = list(verdicts(rows))
    print(*(text + ("." if is_met else ": missed.") for text, is_met in found), sep="\n")
    return int(not all(is_met for _, is_met in found))


if __name__ == "__main__":
    sys.exit(main())
