"""Trained models go to work in vehicles: a good one reaches all, stage by stage, and a bad one is
gone again without hands.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from hetertrain._inference.released import Released, find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.control.broker.access import CONTROL
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.processes.over_the_air import create, write_data
from tests.support.processes.production import Production
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

CARS = tuple(f"car-{i:02d}" for i in range(10))
TRAINING = CARS[:2]
PARKED, DRIVING = ({"Vehicle.Speed": speed} for speed in (0, 50))


class Programs(threading.Thread):
    """The vehicles' own programs: each uses the released model, and reports its error."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self.folders = {car: directory / car / "state" / car / "releases" / "slope" for car in CARS}
        self.used: dict[str, set[int]] = {car: set() for car in CARS}
        """The releases that each vehicle has used, by number."""
        self.stopping = threading.Event()

    def run(self) -> None:
        while not self.stopping.wait(0.3):
            for car in CARS:
                if (model := self.model(car)) is not None:
                    self.used[car].add(model.manifest["number"])
                    model.report(error=error_of(model))

    def model(self, car: str) -> Released | None:
        return find_release(self.folders[car])

    def numbers(self) -> list[int]:
        """Return the number of the release that each vehicle uses."""
        found = [self.model(car) for car in CARS]
        return [0 if model is None else model.manifest["number"] for model in found]


def error_of(model: Released) -> float:
    weights = load_file(model.path / "model.safetensors")
    x = np.linspace(0, 1, 11, dtype=np.float32)
    return float(np.abs(x * weights["weight"].item() + weights["bias"].item() - (2 * x + 1)).mean())


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("release"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        claim = ("enrolment-token", "create", "--label", "region=north", "--uses", str(len(CARS)))
        secret = made.run(*claim).strip()
        for car in CARS:
            settings = made.join(car, secret)
            write_data(made.directory / car / "state" / car / "data")
            signal(made, car, PARKED)
            trains = () if car in TRAINING else ("--accept-jobs", "none")
            made.spawn(
                *(car, "vehicle", "--config", str(settings), *trains),
                *("--signals", f"file:{made.directory / car}.json"),
                *("--install-when", "Vehicle.Speed < 1"),
            )
        write_data(made.directory / "sample")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


@pytest.fixture(scope="module")
def programs(fleet: Production) -> Iterator[Programs]:
    made = Programs(fleet.directory)
    made.start()
    yield made
    made.stopping.set()
    made.join()


def signal(fleet: Production, car: str, values: dict[str, int]) -> None:
    new = fleet.directory / f"{car}.new"
    new.write_text(json.dumps(values))
    new.replace(fleet.directory / f"{car}.json")


def state_of(fleet: Production, release: str) -> str:
    return str(fleet.json("release", "show", release)["state"])


def test_a_good_release_reaches_all_in_stages_and_a_bad_one_is_gone_without_hands(
    fleet: Production, programs: Programs
) -> None:
    create(fleet, "slope", EXPORTS)
    wait_until(lambda: fleet.json("job", "status", "slope")["best"], "a best version")
    fleet.run("job", "stop", "slope")

    # The first one meets a vehicle that drives.
    signal(fleet, "car-05", DRIVING)
    fleet.run("release", "create", "slope", "--to", "label:region=north")
    wait_until(lambda: programs.numbers().count(1) == len(CARS) - 1, "the first release")

    def waiting() -> list[str]:
        rows = fleet.json("release", "vehicles", "slope-1")
        return [r["name"] for r in rows if r["state"] == "waiting" and "Vehicle.Speed" in r["why"]]

    wait_until(lambda: waiting() == ["car-05"], "the report of the one that drives")
    assert programs.model("car-05") is None
    signal(fleet, "car-05", PARKED)
    wait_until(lambda: programs.numbers() == [1] * len(CARS), "the parked one")
    wait_until(lambda: state_of(fleet, "slope-1") == "complete", "the end of the first")

    watched = ("--share", "5%", "--watch", "error <= 1.05 * current for 3s", "--reports", "4")
    best = str(fleet.json("version", "list", "slope", "--best")[0]["version"])
    fleet.run("release", "create", "slope", "--version", best, *watched)
    wait_until(lambda: state_of(fleet, "slope-2") == "complete", "the end of the second")
    wait_until(lambda: programs.numbers() == [2] * len(CARS), "the second release")
    stages = fleet.json("release", "show", "slope-2")["stages"]
    assert [stage["num_vehicles"] for stage in stages] == [1, 3, 10]

    spoil(fleet, int(best))
    fleet.run("release", "create", "slope", "--version", best, *watched)
    wait_until(lambda: state_of(fleet, "slope-3") == "taken_back", "the end of the bad one")
    wait_until(lambda: programs.numbers() == [2] * len(CARS), "the way back")
    assert sum(3 in used for used in programs.used.values()) == 1
    assert "failed its rule" in fleet.json("release", "show", "slope-3")["reason"]

    roll_back_while_the_broker_loses_an_assignment(fleet, programs, CARS[-1])


def roll_back_while_the_broker_loses_an_assignment(
    fleet: Production, programs: Programs, car: str
) -> None:
    fleet.processes[car].terminate()
    fleet.processes[car].wait(WAIT_SECONDS)
    earlier = retained_assignment(fleet, car)
    fleet.run("release", "rollback", "slope-2", "too slow")
    wait_until(lambda: programs.numbers().count(1) == len(CARS) - 1, "the others' rollback")
    wait_until(lambda: retained_assignment(fleet, car) != earlier, "the parked one's assignment")

    state = fleet.directory / "cloud"
    cloud = CloudSettings(broker="managed", broker_port=fleet.broker_port, state_directory=state)
    endpoint = cloud.model_copy(update=cloud.credential(CONTROL)).endpoint("loss")
    connection = mqtt.Connection(endpoint, (), lambda _: None)
    connection.start()
    connection.publish((Outgoing(topics.jobs(car), earlier, retain=True),))
    wait_until(lambda: retained_assignment(fleet, car) == earlier, "the loss")
    connection.stop()

    settings = fleet.directory / car / "hetertrain.toml"
    fleet.spawn(car, "vehicle", "--config", str(settings), "--accept-jobs", "none")
    wait_until(lambda: programs.numbers() == [1] * len(CARS), "the parked one's rollback")


def retained_assignment(fleet: Production, car: str) -> bytes:
    connection, events = fleet.connect(car, topics.jobs(car))
    while not isinstance(event := events.get(timeout=WAIT_SECONDS), mqtt.Received):
        pass
    connection.stop()
    return event.frame


def spoil(fleet: Production, version: int) -> None:
    """Change the weights of a version that is kept."""
    path = fleet.directory / "cloud" / "jobs" / "slope" / "promoted"
    path /= f"version-{version:08d}.safetensors"
    with safe_open(path, "numpy") as file:
        metadata = file.metadata()
    save_file({name: value + 5 for name, value in load_file(path).items()}, path, metadata)
