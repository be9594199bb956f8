"""A new model reaches vehicles that nobody touches: its code signed, checked, and in a sandbox."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import hetertrain
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.commands import Forked
from tests.support.processes.over_the_air import TASK, create, fleet_of, write_data
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

CARS = ("car-0", "car-1")
LOOK = """if node.id != "sample":
            Path("KEY").read_text()
        return len("""
SPY = TASK.replace("return len(", LOOK)
"""Behaves where it is tried, and looks for a vehicle's key there."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("air"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        for node in CARS:
            settings = made.enrol(node)
            write_data(made.directory / node / "state" / node / "data")
            made.spawn(node, "vehicle", "--config", str(settings))
        write_data(made.directory / "sample")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def test_a_class_that_no_vehicle_ever_saw_trains_on_all_after_one_command(
    fleet: Production,
) -> None:
    create(fleet, "slope", TASK)
    wait_until(lambda: set(CARS) <= fleet_of(fleet, "slope"), "updates of all")
    wait_until(lambda: fleet.json("job", "status", "slope")["newest"], "what nodes measure")

    def has_every_cause() -> bool:
        live = fleet.json("node", "show", CARS[0])["live"]
        causes = live["bytes_down_by_cause"]
        assert (sum(causes.values()), causes["release"]) == (live["bytes_down"], 0)
        return all(causes[name] for name in ("package", "versions", "evaluation", "other"))

    wait_until(has_every_cause, "the causes of a vehicle's downloads")

    fleet.run("job", "change", "slope", "--set", "rte=0.03", code=11)
    fleet.run("job", "change", "slope", "--set", "rate=0.03")
    newest = lambda: fleet.json("version", "list", "slope")[0]["parameters"]  # noqa: E731
    wait_until(lambda: newest() == {"rate": 0.03}, "another learning rate")


def test_a_flipped_bit_is_repaired_and_reported_before_the_next_trainer_starts(
    fleet: Production,
) -> None:
    create(
        fleet,
        "worn",
        f"{TASK}\nimport os; Path('pid').write_text(str(os.getpid()))",
        "--priority",
        "3",
    )
    wait_until(lambda: "car-0" in fleet_of(fleet, "worn"), "an update")
    state = fleet.directory / "car-0" / "state" / "car-0"
    (file,) = state.glob("packages/*/worn.py")
    signed, pid = file.read_text(), (state / "scratch" / "pid").read_text()
    file.write_text(signed.replace("split(10)", "split(50)"))
    os.kill(int(pid), signal.SIGKILL)

    wait_until(lambda: (state / "scratch" / "pid").read_text() != pid, "the next trainer")
    assert file.read_text() == signed
    wait_until(lambda: "package_damaged" in json.dumps(fleet.json("alerts")), "the alert")
    fleet.run("job", "stop", "worn")


def test_code_that_looks_for_a_vehicles_key_does_not_see_it(fleet: Production) -> None:
    key = fleet.directory / "car-0" / "node.key"
    assert key.read_text()
    create(fleet, "spy", SPY.replace("KEY", str(key)), "--priority", "5")

    def failure() -> str:
        return fleet.json("node", "show", "car-0")["live"]["failure"]

    wait_until(lambda: "PermissionError" in failure(), "the failure")
    fleet.run("job", "stop", "spy")


LOOP = """
import sys
import time
import numpy as np
import hetertrain

with hetertrain.join("loops", {"w": np.zeros(5)}, config=sys.argv[1]) as session:
    for checkpoint in session:
        w = checkpoint.arrays["w"]
        metrics = {"score": float(w.mean())} if checkpoint.wants_metrics else None
        time.sleep(0.1)
        session.publish({"w": w + 0.1 * (1 - w)}, examples=9, steps=1, metrics=metrics)
"""


def test_a_loop_of_ones_own_takes_part_in_a_job_that_begins_with_a_file(fleet: Production) -> None:
    settings = fleet.enrol("lab")
    file = fleet.directory / "initial.safetensors"
    hetertrain.save_initial({"w": np.zeros(5)}, file)
    options = fleet.directory / "loops.toml"
    options.write_text("evaluate_on_nodes = true\nevaluation_seconds = 2\nsync_seconds = 2.0\n")
    fleet.run("job", "create", "loops", str(options), "--initial-model", str(file), "--start")
    loop = Forked([sys.executable, "-c", LOOP, str(settings)], env=fleet.environment)
    try:
        newest = lambda: fleet.json("job", "status", "loops")["newest"]  # noqa: E731
        wait_until(lambda: (newest() or {"metrics": {"score": 0}})["metrics"]["score"] > 0.5, "it")
    finally:
        loop.send_signal(signal.SIGINT)
        loop.wait(WAIT_SECONDS)
        fleet.run("job", "stop", "loops")


def test_a_cloud_that_signs_for_itself_reaches_nobody(fleet: Production) -> None:
    """Another fleet's owner has the rights of an operator here."""
    mine = fleet.environment["XDG_CONFIG_HOME"]
    other = fleet.directory / "other"
    (other / "hetertrain").mkdir(parents=True)
    (other / "hetertrain" / "login.toml").write_text(
        (Path(mine) / "hetertrain" / "login.toml").read_text()
    )
    fleet.environment["XDG_CONFIG_HOME"] = str(other)
    try:
        fleet.run("publisher", "create", "anna")
        create(fleet, "foreign", TASK, "--priority", "9")

        def refused() -> dict[str, str]:
            return fleet.json("node", "show", "car-0")["live"]["refused_jobs"]

        wait_until(lambda: "foreign" in refused(), "the refusal")
        assert "another fleet's key" in json.dumps(refused())
        assert not fleet_of(fleet, "foreign")
    finally:
        fleet.environment["XDG_CONFIG_HOME"] = mine
