"""What does a month cost a car in traffic and flash writes?

Three enrolled agents with default settings run side by side over TLS. One has no job. The others
have a job each, evaluated in the cloud or on the vehicle, and make short trips that end in SIGKILL.
Traffic includes TLS but no TCP/IP headers; writes are those of agent and trainer, with their log.
The month is projected from these minutes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from hetertrain.core.messages import Mode, Need
from hetertrain.core.pacing.turns import Turns
from hetertrain.core.recipe import DAY, RECIPE
from hetertrain.errors import HetertrainError
from hetertrain.identity.control import ControlClient
from hetertrain.service import first_state
from hetertrain.url_paths import url_path
from hetertrain_lab.bench.cost.metered_car import Cost, MeteredCar
from hetertrain_lab.bench.harness import Bench, Results
from hetertrain_lab.bench.launcher import secured_cloud
from hetertrain_lab.demo.machine import memory_mib
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_lab.demo.proxy import ShapingProxy

TASKS = {"in-cloud": "CloudEvaluated", "on-vehicle": "VehicleEvaluated"}
"""By where they are evaluated, which also names the job and its car."""
IDLE = "idle"
TRIPS = ((150.0, 90.0), (15.0, 120.0), (15.0, 120.0))
"""Seconds of each trip's start, counted from its first new version, and of its steady part."""
TRIPS_QUICK = ((10.0, 10.0), (5.0, 10.0))
MONTH_TRIPS, TRIP_SECONDS = 60, 1200.0
WAIT_SECONDS_MAX = 180.0
POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Trip:
    """The cost of start-up with the work that follows, and of the time after that."""

    start: Cost
    steady: Cost
    start_versions: int
    steady_versions: int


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
            bench.on_progress(number / len(plan))
        idle, rss_mib = idle_car.read(), memory_mib(idle_car.agent.pid)
        if not _is_online(client, IDLE):
            raise HetertrainError(f"the idle car went offline: see {directory}")
    return {
        "month": f"{MONTH_TRIPS} trips of {TRIP_SECONDS / 60:g} minutes: projected, not measured",
        "idle_rss_mib": round(rss_mib, 1),
        **{f"idle_{key}": value for key, value in _rates(idle).items()},
        **_trip_tables(trips),
        "turns_per_month": count_turns(),
        "projected_month": [
            {"evaluated": name, **project(own, idle, count_turns())} for name, own in trips.items()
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


def project(trips: Sequence[Trip], idle: Cost, num_turns: int) -> dict[str, float | None]:
    """Return a month's megabytes: the first trip as measured, the costliest later start for every
    other trip, the idle rate throughout, and the turns that the starts do not include. None: the
    job had not reached its plateau after the first trip, or no turn was measured.
    """
    measured = sum(trip.steady_versions for trip in trips)
    rests = all(
        t.steady_versions <= t.steady.seconds / RECIPE.schedule.pause_seconds_min for t in trips[1:]
    )

    def month(kind: str) -> float:
        first = getattr(trips[0].start, kind) + getattr(trips[0].steady, kind)
        start = max(getattr(trip.start, kind) for trip in trips[1:])
        turn = sum(getattr(trip.steady, kind) for trip in trips) / measured
        resting = getattr(idle, kind) * MONTH_TRIPS * TRIP_SECONDS / idle.seconds
        later = MONTH_TRIPS - 1
        return float(first + later * start + max(0, num_turns - later) * turn + resting)

    return {
        f"{kind}_mb": round(month(kind) / 1e6, 1) if measured and rests else None
        for kind in ("traffic", "written")
    }


def _start_jobs(client: ControlClient) -> None:
    for name, task in TASKS.items():
        specification = {
            "task": f"hetertrain_lab.bench.cost.car_task:{task}",
            "eligible_labels": {"name": name},
            "evaluate_on_nodes": name == "on-vehicle",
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
