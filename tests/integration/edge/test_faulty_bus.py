"""An operator removes a faulty bus while its depot is offline, and then releases the model."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.torch import load_file

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.depot import DEPOT, WithDepot
from tests.support.processes.over_the_air import create, fleet_of
from tests.support.tasks.faulty import buses
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
JOB, HEALTHY, FAULTY = "fleet", ("bus-1", "bus-2", "bus-3"), "bus-4"
BUSES = (*HEALTHY, FAULTY)
TRAINED_VERSIONS, CHAINED_UPDATES = 12, 4


def write_rows(folder: Path, seed: int, factor: float = 1.0) -> None:
    """Write a bus's data, with its first input times ``factor``."""
    rows = buses.rows(seed)
    rows[:, 0] *= factor
    folder.mkdir(parents=True, exist_ok=True)
    np.save(folder / buses.FILE, rows)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[WithDepot]:
    made = WithDepot(tmp_path)
    try:
        made.start()
        made.depot()
        made.run("publisher", "create", "anna")
        write_rows(tmp_path / "sample", 0)
        token = made.run("enrolment-token", "create", "--uses", str(len(BUSES))).strip()
        for seed, bus in enumerate(BUSES, 1):
            made.join(bus, token)
            write_rows(tmp_path / bus / "state" / bus / "data", seed, 1000 if bus == FAULTY else 1)
        yield made
    finally:
        made.stop()


def measure(file: Path) -> tuple[float, float]:
    """Return a model's error on healthy rows, and its smallest running variance."""
    task, tensors = buses.Buses(), load_file(file)
    model = task.model().eval()
    model.load_state_dict(tensors)
    return task.evaluate(model)["error"], tensors["1.running_var"].min().item()


def error_of(fleet: WithDepot, version: int) -> float:
    file = fleet.directory / f"{version}.safetensors"
    fleet.run("version", "download", JOB, str(version), str(file))
    return measure(file)[0]


def pause(fleet: WithDepot) -> int:
    """Pause the job, and return its newest version once the aggregator has saved it."""
    fleet.run("job", "pause", JOB)
    wait_until(lambda: fleet.json("job", "status", JOB)["state"] == "paused", "the pause")
    return fleet.version(JOB)


def has_delivered(fleet: WithDepot) -> bool:
    """Tell whether the job's gateway in the depot is connected, and has no backlog."""
    (gateway,) = (each for each in fleet.json("gateway", "list") if each["job"] == JOB)
    return gateway["is_online"] and not gateway["backlog_updates"]


@pytest.mark.soak
@pytest.mark.parametrize(
    "removal",
    [("job", "exclude", JOB), pytest.param(("node", "revoke"), marks=pytest.mark.soak)],
    ids=["exclude", "revoke"],
)
def test_a_release_is_sound_after_a_faulty_bus_was_removed_during_an_outage(
    fleet: WithDepot, removal: tuple[str, ...]
) -> None:
    (options := fleet.directory / "job.toml").write_text("evaluate_on_nodes = false\n")
    create(fleet, JOB, Path(buses.__file__).read_text(), str(options))
    wait_until(lambda: fleet.shown().get("state") == "serving", "the depot")
    for bus in HEALTHY:
        fleet.car(bus)
    # Healthy updates come first, so that they set the clipping threshold on every machine.
    wait_until(lambda: fleet_of(fleet, JOB) == set(HEALTHY), "the healthy buses' work")
    fleet.car(FAULTY)
    wait_until(lambda: FAULTY in fleet_of(fleet, JOB), "the faulty bus's work")
    wait_until(lambda: fleet.version(JOB) >= TRAINED_VERSIONS, "a trained model")

    fleet.disconnect()
    wait_until(lambda: not fleet.shown()["is_up"], "the outage")
    fleet.run(*removal, FAULTY)
    wait_until(lambda: fleet.events(DEPOT, "local_version_made"), "a local version")
    earlier = {bus: fleet.acknowledged(bus) for bus in BUSES}
    wait_until(
        lambda: all(len(fleet.acknowledged(b) - earlier[b]) >= CHAINED_UPDATES for b in BUSES),
        "each bus's work on local versions",
    )
    # With the buses away, no further training can repair what the backlog does to the model.
    for bus in BUSES:
        fleet.end(bus)
    before = error_of(fleet, last := pause(fleet))
    assert before < error_of(fleet, 0)
    fleet.run("job", "start", JOB)
    fleet.end(DEPOT, kill=True)  # A new process connects at once, where this one would back off.
    fleet.reconnect()
    fleet.depot()

    wait_until(lambda: fleet.events(DEPOT, "partial_refused"), "the refusal of the chain")
    wait_until(lambda: has_delivered(fleet), "the rest of the backlog")
    acknowledged = set().union(*map(fleet.acknowledged, BUSES))

    def discarded() -> int:
        return fleet.json("job", "status", JOB)["discarded_updates"]

    wait_until(lambda: len(acknowledged - fleet.merged().keys()) <= discarded(), "its version")
    count, newest = discarded(), pause(fleet)
    fleet.run("release", "create", JOB, "--version", str(newest))

    assert newest > last
    for bus in HEALTHY:
        fleet.car(bus)
    for bus in HEALTHY:
        releases = fleet.directory / bus / "state" / bus / "releases" / JOB
        wait_until(partial(find_release, releases), f"the release in {bus}")
        released = find_release(releases)
        error, variance = measure(released.path / "model.safetensors")
        assert released.version == newest
        assert error <= 3 * before
        assert variance > 0

    lost = acknowledged - fleet.merged().keys()
    assert fleet.acknowledged(FAULTY) - earlier[FAULTY] <= lost
    assert max(fleet.merged().values()) == 1
    # Each bus may have stopped before it heard that the depot had its last update.
    assert len(lost) <= count <= len(lost) + len(BUSES)
    assert discarded() == count
    assert re.search(rf"Discarded +{count} updates", fleet.run("job", "status", JOB))
