"""A fleet on the road: vehicles park, drive, go through tunnels and from cell to cell, are killed
and come back, over TLS with certificates of their enrolment; and each update that was acknowledged
is in the model exactly once.

By default it takes a minute with a few; a stage of ``script/soak`` runs 20 vehicles for 15 minutes.
"""

from __future__ import annotations

import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hetertrain_lab.demo.proxy import ShapingProxy
from tests.support.processes.production import IMPROVING, Production
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
SECONDS = float(os.environ.get("SOAK_ROADS_SECONDS", "30"))
NUM_VEHICLES = int(os.environ.get("SOAK_ROADS_VEHICLES", "5"))
SEED = int(os.environ.get("HETERTRAIN_SEED", "1"))
CELLS = ("edge-0", "edge-1")
FORMS = ("bundle", "encoded")
"""In which each cell's work goes to the cloud."""
TARGET_R2 = 0.8 if SECONDS > 300 else 0.3
"""The short form is over before the model is good."""
RULE = "Vehicle.Speed < 1"


class Vehicle:
    """One vehicle, what its driver does with it, and the road that it is on."""

    def __init__(self, fleet: Production, index: int) -> None:
        self.fleet, self.index, self.name = fleet, index, f"car-{index}"
        self.cell = CELLS[index % len(CELLS)]
        self.speed = 0.0
        self.signals = fleet.directory / f"{self.name}.json"
        self.proxy = ShapingProxy("127.0.0.1", fleet.broker_port)
        self.proxy.__enter__()
        self.num_moves = self.num_kills = self.num_tunnels = self.num_drives = 0
        fleet.enrol(self.name)
        self.signal()
        self.start()

    def signal(self) -> None:
        """Let the vehicle know its speed and its cell."""
        new = self.signals.with_suffix(".new")
        new.write_text(json.dumps({"Vehicle.Speed": self.speed, "cell": self.cell}))
        new.replace(self.signals)

    def start(self) -> None:
        self.fleet.vehicle(
            self.name,
            self.index,
            NUM_VEHICLES,
            *("--cell", self.cell, "--signals", f"file:{self.signals}"),
            *("--broker-port", str(self.proxy.port), "--log-level", "debug", "--log-json"),
        )

    def drive_or_park(self) -> None:
        self.speed = 0.0 if self.speed else 52.0
        self.num_drives += 1
        self.signal()

    def change_cell(self) -> None:
        self.cell = CELLS[1 - CELLS.index(self.cell)]
        self.num_moves += 1
        self.signal()

    def pass_tunnel(self) -> None:
        self.proxy.cut()
        self.num_tunnels += 1

    def be_killed(self) -> None:
        process = self.fleet.processes[self.name]
        process.kill()
        process.wait(WAIT_SECONDS)
        self.num_kills += 1
        self.start()

    def park(self) -> None:
        self.speed = 0.0
        self.signal()

    def acknowledged(self) -> set[tuple[str, int]]:
        """Return the updates that its aggregators have acknowledged, by its own log."""
        found = set()
        for line in self.fleet.logs(self.name).splitlines():
            row = json.loads(line) if line.startswith("{") else {}
            if row.get("event") == "update_settled" and row["outcome"] in ("merged", "duplicate"):
                found.add((self.name, int(row["seq"])))
        return found


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Production]:
    made = Production(tmp_path, task=IMPROVING)
    try:
        made.start()
        yield made
    finally:
        made.stop()


def counted(fleet: Production) -> Counter[tuple[str, int]]:
    return Counter((c[0], int(c[1])) for row in fleet.versions() for c in row["contributions"])


@pytest.mark.soak
def test_each_acknowledged_update_of_a_fleet_on_the_road_is_in_the_model_exactly_once(
    fleet: Production,
) -> None:
    rng = random.Random(SEED)
    sys.stderr.write(f"roads: seed {SEED}\n")
    fleet.create_job(sync_seconds=10.0, cut_seconds=3.0, train_when=[RULE])
    for cell, form in zip(CELLS, FORMS, strict=True):
        config = str(fleet.enrol(cell, "gateway"))
        fleet.spawn(cell, "gateway", "--config", config, "--forward", form)
    vehicles = [Vehicle(fleet, index) for index in range(NUM_VEHICLES)]
    wait_until(lambda: len(counted(fleet)) >= NUM_VEHICLES, "the first updates")

    ends_at = time.monotonic() + SECONDS
    while time.monotonic() < ends_at:
        vehicle = rng.choice(vehicles)
        happens: Callable[[], None] = rng.choices(
            [vehicle.drive_or_park, vehicle.change_cell, vehicle.pass_tunnel, vehicle.be_killed],
            weights=[4, 3, 3, 1],
        )[0]
        happens()
        time.sleep(rng.uniform(0.3, 40 / NUM_VEHICLES / 4))
    for vehicle in vehicles:
        vehicle.park()
    num_versions = len(fleet.versions())
    wait_until(lambda: len(fleet.versions()) > num_versions + 2, "versions after all that")

    for vehicle in vehicles:
        fleet.processes[vehicle.name].terminate()
        code = fleet.processes.pop(vehicle.name).wait(WAIT_SECONDS)
        assert code == 0, fleet.logs(vehicle.name)[-2000:]
    acknowledged = set().union(*(vehicle.acknowledged() for vehicle in vehicles))

    def missing() -> set[tuple[str, int]]:
        return acknowledged - set(counted(fleet))

    wait_until(lambda: not missing(), "each acknowledged update in a version")
    repeated = {key: count for key, count in counted(fleet).items() if count > 1}
    assert repeated == {}
    r2 = [row["metrics"]["r2"] for row in fleet.history().metrics()]
    assert max(r2, default=0.0) >= TARGET_R2, f"R2 by version: {r2}"
    happened = {
        name: sum(getattr(vehicle, f"num_{name}") for vehicle in vehicles)
        for name in ("drives", "moves", "tunnels", "kills")
    }
    sys.stderr.write(
        f"roads: {len(acknowledged)} updates acknowledged, all in the model once; R2 {max(r2):.3f} "
        f"after {len(fleet.versions())} versions; {happened}\n"
    )
    if SECONDS >= 30:
        assert min(happened.values()) > 0
