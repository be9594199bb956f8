"""What does a month cost a car in traffic and flash writes?

Three enrolled agents with default settings run side by side over TLS. One has no job. The others
have a job each, evaluated in the cloud or on the vehicle, and make short trips that end in SIGKILL.
Traffic includes TLS but no TCP/IP headers; writes are those of agent and trainer, with their log.
The month is projected from these minutes, with as many turns and evaluation rounds as a job of that
age would have.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

from hetertrain_bench.cost.metered_car import Cost, MeteredCar
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.launcher import secured_cloud
from hetertrain_bench.usage import memory_mib
from hetertrain_cloud.evaluation.on_nodes import SPACING_SECONDS_MIN
from hetertrain_cloud.evaluation.rounds import spacing_seconds
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.learning.recipe import DAY, RECIPE
from hetertrain_core.link.service import first_state
from hetertrain_core.protocol.messages import Mode, Need
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_lab.demo.proxy import ShapingProxy

IN_CLOUD, ON_VEHICLE = "in-cloud", "on-vehicle"
TASKS = {IN_CLOUD: "CloudEvaluated", ON_VEHICLE: "VehicleEvaluated"}
"""By where they are evaluated, which also names the job and its car."""
IDLE = "idle"
MODEL_BYTES = 404_004
TRIPS = ((150.0, 90.0), (15.0, 120.0), (15.0, 120.0))
"""Seconds of each trip's start, counted from its first new version, and of its steady part."""
TRIPS_QUICK = ((10.0, 10.0), (5.0, 10.0))
MONTH_TRIPS, TRIP_SECONDS = 60, 1200.0
WAIT_SECONDS_MAX = 300.0
"""By the last trip, a car waits up to three minutes for its turn."""
POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Trip:
    """The cost of start-up with the work that follows, and of the time after that."""

    start: Cost
    steady: Cost
    start_versions: int
    steady_versions: int

    @property
    def seconds(self) -> float:
        """The length of the whole trip."""
        return self.start.seconds + self.steady.seconds


def run(bench: Bench) -> Results:
    """Measure the trips, and project the month.

    Raises:
        HetertrainError: Mosquitto is missing, a part failed, or a trip led to no new version.
    """
    directory, plan = bench.new_directory().resolve(), bench.choose(TRIPS, TRIPS_QUICK)
    trips: dict[str, list[Trip]] = {name: [] for name in TASKS}
    with secured_cloud(directory) as (client, port), ExitStack() as ends:
        cars = {
            name: MeteredCar(
                name, directory, client, ends.enter_context(ShapingProxy("127.0.0.1", port))
            )
            for name in (IDLE, *TASKS)
        }
        idle_car = cars.pop(IDLE)
        ends.enter_context(idle_car.trip())
        _start_jobs(client)
        _await(lambda: _is_online(client, IDLE), "the idle car")
        for number, seconds in enumerate(plan, 1):
            for name, trip in _drive(client, cars, *seconds).items():
                trips[name].append(trip)
            if number == 1:
                idle_car.read()  # Its start is no part of the steady state.
                # The cars stay parked until a round is due, so that the next start includes one.
                time.sleep(_until_next_round(trips[ON_VEHICLE][0].seconds))
            bench.on_progress(number / len(plan))
        idle, rss_mib = idle_car.read(), memory_mib(idle_car.agent.pid)
        if not _is_online(client, IDLE):
            raise HetertrainError(f"the idle car went offline: see {directory}")
    num_turns, num_rounds = count_turns(), count_rounds(trips[ON_VEHICLE][0].seconds)
    month = partial(project, trips[IN_CLOUD], idle, num_turns)
    return {
        "month": f"{MONTH_TRIPS} trips of {TRIP_SECONDS / 60:g} minutes: projected, not measured",
        "idle_rss_mib": round(rss_mib, 1),
        **{f"idle_{key}": value for key, value in _rates(idle).items()},
        **_trip_tables(trips),
        "turns_per_month": num_turns,
        "later_rounds_per_month": num_rounds,
        "projected_month": [
            {"evaluated": IN_CLOUD, **month()},
            {"evaluated": ON_VEHICLE, **month(trips[ON_VEHICLE], num_rounds)},
        ],
    }


def count_turns() -> int:
    """Count the turns that an aggregator gives a lone car on a plateau, in virtual time. Its data
    changes all the time, and its trips are twelve hours apart.
    """
    state = first_state(node="car", job="job", cell="cloud", tier="t2", role="vehicle")
    state, turns, count = (
        replace(state, need=Need.NEW_DATA, invitation=0),
        Turns(RECIPE.schedule.turn_steps),
        0,
    )
    for trip in range(MONTH_TRIPS):
        now = began = trip * DAY / 2
        turns.on_heartbeat(state, now)
        while now < began + TRIP_SECONDS:
            for _, invitation in list(turns.due(now)):
                if invitation.mode == Mode.TURN:
                    count += 1
                    turns.on_heartbeat(
                        replace(state, invitation=invitation.number, mode=Mode.DONE), now
                    )
            now = turns.wake_at
        turns.gone(state.node, began + TRIP_SECONDS)
    return count


def count_rounds(age: float) -> int:
    """Count a lone car's evaluation rounds in the job's first month, after ``age`` seconds."""
    count = 0
    while (age := age + _until_next_round(age)) < MONTH_TRIPS * DAY / 2:
        # A round waits for the car's second trip. Later rounds are further apart than the trips.
        if TRIP_SECONDS < age < DAY / 2:
            age = DAY / 2
        count += 1
    return count


def _until_next_round(age: float) -> float:
    """Return the seconds between an evaluation round at this age of the job and the next one."""
    seconds = SPACING_SECONDS_MIN
    while seconds + 1 < (spacing := spacing_seconds(age + seconds)):
        seconds = spacing
    return seconds + 1


def project(
    trips: Sequence[Trip],
    idle: Cost,
    num_turns: int,
    evaluating: Sequence[Trip] = (),
    num_rounds: int = 0,
) -> dict[str, float | None]:
    """Project a month's traffic and disk writes.

    The month has the first trip as measured, the costliest later start for every other trip, the
    idle rate throughout, and the turns that the starts do not include.

    Args:
        trips: those of a car that does not evaluate.
        idle: the cost of a car without a job.
        num_turns: the month's turns.
        evaluating: the same trips of a car that evaluates, to project that car's month instead.
            A round costs the difference between the two cars' costliest later starts.
        num_rounds: that car's evaluation rounds after the first trip.

    Returns:
        ``traffic_mb`` and ``written_mb``. They are None if a job had not reached its plateau after
        the first trip, or if no turn or no evaluation round was measured.
    """
    own, measured = evaluating or trips, sum(trip.steady_versions for trip in trips)
    rests = all(
        trip.steady_versions <= trip.steady.seconds / RECIPE.schedule.pause_seconds_min
        for trip in (*trips[1:], *own[1:])
    )

    def start(of: Sequence[Trip], kind: str) -> int:
        return max(int(getattr(trip.start, kind)) for trip in of[1:])

    def month(kind: str) -> float:
        first = getattr(own[0].start, kind) + getattr(own[0].steady, kind)
        turn = sum(getattr(trip.steady, kind) for trip in trips) / measured
        resting = getattr(idle, kind) * MONTH_TRIPS * TRIP_SECONDS / idle.seconds
        rounds = num_rounds * max(0, start(own, kind) - start(trips, kind))
        later = MONTH_TRIPS - 1
        training = later * start(trips, kind) + max(0, num_turns - later) * turn
        return float(first + training + rounds + resting)

    has_round = not evaluating or start(own, "down") - start(trips, "down") >= MODEL_BYTES
    return {
        f"{kind}_mb": round(month(kind) / 1e6, 1) if measured and rests and has_round else None
        for kind in ("traffic", "written")
    }


def _start_jobs(client: ControlClient) -> None:
    for name, task in TASKS.items():
        specification = {
            "task": f"hetertrain_bench.cost.car_task:{task}",
            "eligible_labels": {"name": name},
            "evaluate_on_nodes": name == ON_VEHICLE,
        }
        client.post("/jobs", {"name": name, "specification": specification})
        client.post(url_path("jobs", name, "start"))


def _drive(
    client: ControlClient,
    cars: Mapping[str, MeteredCar],
    start_seconds: float,
    steady_seconds: float,
) -> dict[str, Trip]:
    """Make one trip with each car, side by side."""
    _await(lambda: not any(_is_online(client, name) for name in cars), "the last trip's end")
    with ExitStack() as ends:
        for car in cars.values():
            ends.enter_context(car.trip())
        before = _versions(client)
        # A trip without work would make the month look cheap.
        _await(
            lambda: all(version > before[name] for name, version in _versions(client).items()),
            "a new version from each car",
        )
        time.sleep(start_seconds)
        starts, middle = {name: car.read() for name, car in cars.items()}, _versions(client)
        time.sleep(steady_seconds)
        for name in cars:
            live = client.get(url_path("nodes", name))["live"]
            if not live["is_online"] or live["train_failures"]:
                raise HetertrainError(f"the car {name} went offline or failed: see its log")
        end = _versions(client)
        return {
            name: Trip(
                starts[name], car.read(), middle[name] - before[name], end[name] - middle[name]
            )
            for name, car in cars.items()
        }


def _await(condition: Callable[[], bool], what: str) -> None:
    def seldom() -> bool:
        time.sleep(POLL_SECONDS)  # The API limits the rate of requests.
        return condition()

    await_condition(seldom, WAIT_SECONDS_MAX, what)


def _is_online(client: ControlClient, name: str) -> bool:
    live = client.get(url_path("nodes", name))["live"]
    return bool(live and live["is_online"])


def _versions(client: ControlClient) -> dict[str, int]:
    """Return each job's newest version; 0: none yet."""
    return {name: client.get(url_path("jobs", name))["version"] or 0 for name in TASKS}


def _trip_tables(trips: Mapping[str, Sequence[Trip]]) -> Results:
    starts, steady = [], []
    for name, own in trips.items():
        for number, trip in enumerate(own, 1):
            row = {"evaluated": name, "trip": number}
            starts.append({**row, "versions": trip.start_versions, **_amounts(trip.start)})
            steady.append({**row, "versions": trip.steady_versions, **_rates(trip.steady)})
    return {"start_and_work": starts, "steady": steady}


def _amounts(cost: Cost) -> dict[str, float]:
    return {
        "seconds": round(cost.seconds),
        "up_mb": round(cost.up / 1e6, 3),
        "down_mb": round(cost.down / 1e6, 3),
        "written_mb": round(cost.written / 1e6, 3),
    }


def _rates(cost: Cost) -> dict[str, float]:
    hours = cost.seconds / 3600
    return {
        "seconds": round(cost.seconds),
        "traffic_mb_per_hour": round(cost.traffic / 1e6 / hours, 3),
        "written_mb_per_hour": round(cost.written / 1e6 / hours, 3),
    }
