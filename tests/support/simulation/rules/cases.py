"""The fleets in which rules are measured. A case takes a seed, and returns figures in which less is
better. Its data is generated, or comes with the lab or with Debian's ``dataset-fashion-mnist``.
"""

from dataclasses import dataclass, field, replace
from functools import partial
from math import inf, isfinite
from statistics import geometric_mean

from structlog.testing import capture_logs

from hetertrain_bench.learning.month.run import TASKS
from hetertrain_bench.learning.stability.fleets import FLEETS, Fleet
from hetertrain_bench.scale import offline
from hetertrain_cloud.forecast.schedule import UsageSchedule
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.recipe import DAY
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation import faults
from tests.support.simulation.rules.switches import numbers

FIGURES = {
    "error": "final error",
    "course": "mean error over the run",
    "worst": "worst version's error",
    "backlog": "error after a backlog",
    "megabytes": "traffic",
    "steps": "steps",
}
POINTS = 8
"""The mean error over a run is the geometric mean at about this many evenly spaced times."""
_OWN, _TESTS = f"{__package__}.tasks", "tests.support.tasks"
_IMAGES = "hetertrain_bench.learning.race.task:ImagesTask"
_RESNET = "hetertrain_bench.pretrained.resnet:FashionResNet"


@dataclass(frozen=True)
class Training:
    """A fleet trains a varied task of ``bench stability``, or the ``task`` that is given."""

    fleet: Fleet
    varied: str = ""
    task: str = ""
    learning: dict = field(default_factory=dict)
    changes: dict = field(default_factory=dict)
    """Further keys of the scenario."""
    prepare: object = lambda _fleet: None

    def __call__(self, seed):
        scenario = self.fleet.scenario(self.varied, seed, self.changes)
        learning = {"task": self.task or scenario.learning.task} | self.learning
        if not self.varied:
            learning.setdefault("task_parameters", {})
        learning["labels"] = (
            scenario.learning.labels | {"data_seed": str(seed)} | learning.get("labels", {})
        )
        changes = {
            "learning": scenario.learning.model_copy(update=learning),
            "evaluation_seconds": scenario.seconds / POINTS,
            "heartbeat_seconds": 30.0 if scenario.has_schedule else scenario.heartbeat_seconds,
        }
        with memory_directory() as directory:
            scenario = scenario.model_copy(update=changes)
            fleet = SimulatedFleet(scenario, seed, directory, is_checked=False)
            fleet.write_meter = None
            self.prepare(fleet)
            try:
                return _figures(fleet, fleet.run())
            except TrainError:
                return dict.fromkeys(("error", "course", "megabytes", "steps"), inf)


def _figures(fleet, result):
    name, sign = result.headline.name, result.headline.score(1.0)
    values = [each.metrics[name] for each in result.evaluations if each.version > 1]
    values.append(fleet.lesson.measure(fleet._newest).get(name, -sign * inf))
    errors = [1 - each if sign > 0 else each for each in values]
    return {
        "error": errors[-1],
        "course": geometric_mean(errors) if isfinite(errors[-1]) else inf,
        "megabytes": (result.bytes_up + result.bytes_down) / 1e6,
        "steps": result.steps,
    }


def _turns(cars, days, trips=2):
    # A turn takes minutes, and the rest of a longer trip would only be heartbeats.
    schedule = UsageSchedule(unevenness=3, minutes_a_day=7.5 * trips, trips_a_day=trips)
    return replace(FLEETS["turns_10"], nodes=cars, seconds=days * DAY, schedule=schedule)


def _online(cars, seconds, **more):
    return Fleet(cars, (0.1, 0.1), seconds, **more)


def _endless(fleet, task, **more):
    return Training(fleet, task=task, changes={"pacing": "fixed"}, **more)


def _start_faulty_cars_first(fleet):
    fleet.cloud.start()
    fleet._start_services = lambda: None
    fleet.cloud.driver.turns.expect([car.name for car in fleet.vehicles], 0.0)
    for car in fleet.vehicles[4:]:
        car.join = partial(fleet.clock.at, 15.0, car.join)


def _sensors(faulty, **more):
    labels = {"faulty": str(faulty), "gain": "0", "bias": "1000"}
    task = f"{_TESTS}.faulty_sensors:Sensors"
    return _endless(_online(10, 30), task, learning={"labels": labels}, **more)


def _cut_uplinks(fleet):
    for start, end in faults.ROUTES["offline"].outages(round(fleet.scenario.seconds / DAY)):
        for gateway in fleet.gateways:
            fleet.clock.at(start, partial(gateway.lose_uplink, end - start))


def _faulty(fault, **more):
    def case(seed):
        with capture_logs():
            found = faults.run.__wrapped__(faults.Case(fault, seed=seed, **{"days": 5} | more))
        return {"error": found.error, "worst": found.worst_factor, "backlog": found.backlog_factor}

    return case


def _buses(seed):
    found = offline.simulate(offline.Buses("charging", 8, 2, 5), "", "turns", seed)
    return {"error": found["error"], "steps": found["steps"]}


_NARROW_RESNET = Training(
    Fleet(4, (0.5, 2), 150, round_trip_seconds=1.0),
    task=_RESNET,
    learning={"task_parameters": {"width": 8, "test_examples": 500, "learning_rate": 3e-3}},
)


def _as_large(seed):
    """Lower the size from which a model counts as large, as 11 million weights would cost hours."""
    with numbers("sending", large_values=1e4)():
        return _NARROW_RESNET(seed)


_ORDINARY = f"{_TESTS}.ordinary_models"
_SKEWED = f"{_TESTS}.skewed_cars:SkewedCars"
CASES = {
    f"{task}, {fleet}": Training(FLEETS[fleet], task)
    for fleet in ("fast", "short", "long", "gateways", "slow", "slow_mixed")
    for task in FLEETS[fleet].tasks
} | {
    "wide with Adam": Training(_online(4, 40), "wide", f"{_OWN}:WideAdam", {"learning_rate": 0.1}),
    "wide with Adam, turns": Training(_turns(10, 2), "wide", f"{_OWN}:WideAdam"),
    "wide adapters": Training(
        Fleet(4, (0.5, 2), 120), "attention", f"{_OWN}:WideAdapters", {"learning_rate": 0.015}
    ),
    "attention, turns": Training(_turns(10, 2), "attention"),
    "deep, turns": Training(_turns(10, 2), "deep"),
    "few examples": _endless(_online(4, 60), f"{_ORDINARY}:FewExamples"),
    "few examples, turns": Training(_turns(10, 8), task=f"{_ORDINARY}:FewExamples"),
    "loads": _endless(_online(4, 30), f"{_ORDINARY}:Loads"),
    "constant loads": _endless(_online(4, 30), f"{_OWN}:ConstantLoads"),
    "close loads": _endless(_online(3, 30), f"{_OWN}:CloseLoads"),
    "deep loads": _endless(_online(4, 30), f"{_OWN}:DeepLoads"),
    "offset loads": _endless(_online(4, 30), f"{_OWN}:OffsetLoads"),
    "stuck sensors": _sensors(2),
    "stuck sensors first": _sensors(2, prepare=_start_faulty_cars_first),
    "equal cars, round trip of 2 s": Training(
        Fleet(6, (0.05, 0.05), 20, round_trip_seconds=2),
        "deep",
        f"{_OWN}:Convolutions",
        {"learning_rate": 0.1},
    ),
    "main classes, turns": Training(_turns(10, 2), task=_SKEWED),
    "faint main classes, turns": Training(_turns(10, 3), task=f"{_OWN}:FaintClasses"),
    "narrow ResNet-18 as a large model": _as_large,
    "deep, two steps an update": Training(FLEETS["short"], "deep", changes={"pace_steps": 2}),
    "deep, 200 passes": Training(_online(3, 200), "deep", changes={"pacing": "fixed"}),
    "wide, 200 passes": Training(_online(3, 200), "wide", changes={"pacing": "fixed"}),
    "targets in a wrong unit": Training(FLEETS["short"], "zero", f"{_OWN}:WrongUnit"),
    "driving, round trip of 1 s": Training(
        _online(5, 40, round_trip_seconds=1), task=TASKS["driving"]
    ),
    "driving, round trip of 10 s": Training(
        _online(5, 100, round_trip_seconds=10), task=TASKS["driving"]
    ),
    "attention, slow links": Training(
        Fleet(4, (0.15, 0.6), 60), "attention", changes={"message_bytes": 3e7}
    ),
    "404 kB": Training(_online(5, 20), task=TASKS["404kb"]),
    "404 kB, turns": Training(_turns(10, 1), task=TASKS["404kb"]),
    "few frames, turns": Training(_turns(10, 1), task=f"{_TESTS}.few_frames:FewFrames"),
    "few frames, 700 cars": Training(_turns(700, 0.3), task=f"{_TESTS}.few_frames:FewFrames"),
    "few rows, turns": Training(
        _turns(5, 12, 6),
        task=f"{_OWN}:FewRows",
        learning={"arrives": True, "evaluates_in_cloud": True},
    ),
    "roads, turns": Training(_turns(10, 4), task=f"{_OWN}:Roads"),
    "driving, turns": Training(_turns(10, 2), task=TASKS["driving"]),
    "driving, 20 days of turns": Training(_turns(5, 20, 3), task=TASKS["driving"]),
    "images, 10 cars": Training(_turns(10, 2), task=_IMAGES),
    "images, 50 cars": Training(_turns(50, 2), task=_IMAGES),
    "images, 300 cars": Training(_turns(300, 5), task=_IMAGES),
    "images, three depots": Training(
        replace(_turns(18, 3), gateways=3), task=_IMAGES, prepare=_cut_uplinks
    ),
    "climates, one depot": Training(
        replace(_turns(10, 2), gateways=1), "climates", prepare=_cut_uplinks
    ),
    "wrong unit, offline depots": _faulty("unit", model="adamw", route="offline"),
    "one depot beside direct cars": _faulty(faults.HEALTHY, route="mixed"),
    "scaled updates in a backlog": _faulty("scaled", route="unchained"),
    "depots without local versions": _faulty(
        faults.HEALTHY, model="adamw", route=faults.DEPOTS, days=4
    ),
    "one depot without local versions": _faulty(
        faults.HEALTHY, model="adamw", route="unchained", days=4
    ),
    "stuck sensors, pretrained": _faulty("stuck", onset=faults.PRETRAINED, model="adamw", days=3),
    "scaled updates from the start": _faulty("scaled", route="offline"),
    "scaled updates, pretrained": _faulty("scaled", onset=faults.PRETRAINED, model="adamw"),
    "pretrained model after a shift": Training(
        _turns(10, 2),
        task=f"{_OWN}:Shifted",
        learning={"task_parameters": {"model": "adamw", "is_pretrained": True}},
    ),
    "buses in an offline depot": _buses,
    "deep, one node": Training(_online(1, 60), "deep"),
    "wide, one node": Training(_online(1, 400), "wide"),
    "memorised examples": Training(_online(2, 250), task=f"{_OWN}:Memorised"),
    "few rows, one node": Training(_online(1, 300), task=f"{_OWN}:FewRows"),
}
COSTLY = {"images, 300 cars": [101]}
"""A run of these takes minutes, so they have seeds of their own, and fewer."""
