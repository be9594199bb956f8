"""Processes of the last release, beside today's."""

from __future__ import annotations

import os
import signal

import pytest

from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_lab.sim.scenario import load_scenario
from tests.support.compat.old_nodes import (
    TODAY,
    Processes,
    fleet,
    processes,
    start_job,
)
from tests.support.compat.releases import Release
from tests.support.processes.over_the_air import TASK, create, fleet_of, write_data
from tests.support.processes.production import Production
from tests.support.processes.terminal import ask_until
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["fleet", "processes"]

pytestmark = [pytest.mark.broker, pytest.mark.slow]
needs_sandbox = pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
APPLICATION = """
import sys, time, hetertrain
while True:
    model = hetertrain.release("slope", folder=sys.argv[1])
    if model is not None:
        model.report(error=0.1)
    print(0 if model is None else model.manifest["number"], flush=True)
    time.sleep(0.5)
"""
SLOWLY = ("--step-seconds-min", "0.25")
"""For vehicles whose updates must arrive, but need not make the model good."""


def wait_for_release(processes: Processes, cars: dict[str, Release], number: int) -> None:
    """Wait until each car's application, which keeps running, uses this release; 0: none."""
    for car, release in cars.items():
        if f"app-{car}" not in processes.started:
            folder = processes.directory / car / "state" / car / "releases"
            processes.start(f"app-{car}", release, "-c", APPLICATION, folder)

    def is_in_use(car: str) -> bool:
        return processes.log(f"app-{car}").splitlines()[-1:] == [str(number)]

    wait_until(lambda: all(map(is_in_use, cars)), f"release {number} in use")


@needs_sandbox
def test_old_nodes_train_and_take_releases_and_their_take_backs(
    fleet: Production, processes: Processes, old: Release
) -> None:
    behind = {"behind": old, "upgraded": TODAY}
    cars = {"direct": old} | behind
    fleet.run("publisher", "create", "anna")
    fleet.run("publisher", "announce")
    write_data(fleet.directory / "sample")
    create(fleet, "slope", TASK)
    (fleet.directory / "record.toml").write_text('[record]\nsignals = ["Vehicle.Speed"]')
    fleet.run("job", "change", "slope", str(fleet.directory / "record.toml"))
    processes.enrolled(fleet, old, "gateway", "edge-1")
    processes.enrolled(fleet, old, "vehicle", "direct", *SLOWLY)
    cell = ("--cell", "edge-1", "--cell-patience-seconds", str(WAIT_SECONDS))
    for car, release in behind.items():
        processes.enrolled(fleet, release, "vehicle", car, *cell, *SLOWLY)
    wait_until(lambda: cars.keys() <= fleet_of(fleet, "slope"), "updates of all")
    ask_until(lambda: fleet.json("job", "status", "slope")["best"], "a best version")
    assert "too_old" not in fleet.json("job", "status", "slope")["recording"]
    fleet.run("job", "stop", "slope")

    def is_complete(number: int) -> bool:
        wait_for_release(processes, cars, number)
        return fleet.json("release", "show", f"slope-{number}")["state"] == "complete"

    old.forked("-m", "hetertrain", "release", "create", "slope", base=fleet.environment)
    ask_until(lambda: is_complete(1), "the end of the first rollout")
    assert fleet.json("release", "show", "slope-1")["interface"]["classes"] == []
    fleet.run("release", "create", "slope", "--watch", "error <= 0.2 for 2s", "--reports", "2")
    ask_until(lambda: is_complete(2), "good verdicts on the second release")
    assert fleet.json("release", "show", "slope-2")["interface"]["classes"] == []
    for number in (2, 1):
        fleet.run("release", "rollback", f"slope-{number}", "too slow")
        wait_for_release(processes, cars, number - 1)

    for car in behind:
        assert fleet.json("node", "show", car)["live"]["cell"] == "edge-1"
    assert list(fleet.directory.rglob("upgraded/publishers.frame"))
    for node in processes.started:
        assert "frame_refused" not in processes.log(node)
        assert "access_denied" not in processes.log(node)


@needs_sandbox
def test_a_task_whose_model_takes_no_node_is_trained_and_released(
    fleet: Production, processes: Processes
) -> None:
    task = TASK.replace("def model(self, node)", "def model(self)")
    assert task != TASK
    fleet.run("publisher", "create", "anna")
    write_data(fleet.directory / "sample")
    create(fleet, "slope", task)
    processes.enrolled(fleet, TODAY, "vehicle", "car", "--limit-link", "--tier", "t1", *SLOWLY)
    ask_until(lambda: fleet.json("job", "status", "slope")["best"], "a best version")

    fleet.run("release", "create", "slope")

    wait_for_release(processes, {"car": TODAY}, 1)
    assert "tier_changed" not in processes.log("car")


FAILS_WHEN_TRAINED = """
    def export(self, model, folder):
        if abs(model.weight.item() - 2) < 0.5:
            raise ValueError("a slip")
        super().export(model, folder)
"""
DEEPER = "torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.Linear(2, 1))"


@needs_sandbox
def test_a_task_whose_export_fails_is_corrected_and_released_and_all_agents_follow(
    fleet: Production, processes: Processes, old: Release
) -> None:
    cars = {"old": old, "behind": TODAY}
    fleet.run("publisher", "create", "anna")
    options, file = fleet.directory / "job.toml", fleet.directory / "slope.py"
    options.write_text('stop_when = "score >= 0.99"')
    file.write_text(TASK + FAILS_WHEN_TRAINED)
    fleet.run("job", "create", "slope", str(options), "--task", str(file), "--start")
    processes.enrolled(fleet, old, "gateway", "edge-1")
    processes.enrolled(fleet, cars["old"], "vehicle", "old")
    cell = ("--cell", "edge-1", "--cell-patience-seconds", str(WAIT_SECONDS))
    processes.enrolled(fleet, TODAY, "vehicle", "behind", *cell)
    ask_until(lambda: fleet.json("job", "status", "slope")["state"] == "completed", "its end")
    fleet.run("release", "create", "slope", code=3)
    assert "job change slope --task" in fleet.json("release", "show", "slope-1")["reason"]

    def change(text: str, *more: str) -> None:
        (file := fleet.directory / "corrected.py").write_text(text)
        fleet.run("job", "change", "slope", "--task", str(file), *more)

    change(TASK)
    fleet.run("release", "create", "slope")

    wait_for_release(processes, cars, 2)
    failed, released = (fleet.json("release", "show", f"slope-{number}") for number in (1, 2))
    version = fleet.json("version", "show", "slope", str(released["version"]))
    assert (version["task"], version["rolled_back_to"]) == ("corrected:Slope", failed["version"])
    assert fleet.json("job", "status", "slope")["state"] == "completed"

    options.write_text('stop_when = "score >= 2"')
    fleet.run("job", "change", "slope", str(options))
    fleet.run("job", "start", "slope")

    def trainers() -> set[str]:
        package = fleet.json("job", "status", "slope")["specification"]["package"]
        rows = [row for row in fleet.history("slope").after(0) if row["package"] == package]
        assert all(row["run_id"].endswith(f"-{package[:8]}") for row in rows)
        return {item[0] for row in rows for item in row["contributions"]}

    ask_until(lambda: cars.keys() <= trainers(), "updates of all with the corrected code")
    change(TASK.replace("torch.nn.Linear(1, 1)", DEEPER), "--new-model")
    ask_until(lambda: cars.keys() <= trainers(), "updates of all to the new model")
    assert fleet.json("job", "status", "slope")["restarts"] == 0
    assert all("Traceback" not in processes.log(node) for node in processes.started)


@pytest.mark.parametrize(("name", "policy"), [("numpy", "ssp"), ("torch", "asgd")])
def test_the_examples_of_the_last_release_train_under_the_baselines_policies(
    broker: Mosquitto, processes: Processes, name: str, policy: str, old: Release
) -> None:
    example = old.tree / "examples" / f"{name}_loop.py"
    history = start_job(processes, broker, TODAY, example, "--policy", policy)
    processes.start("car-0", TODAY, example, "--node", "car-0")
    processes.start("car-1", old, example, "--node", "car-1")

    def fewest_updates() -> int:
        nodes = [item[0] for row in history.after(0) for item in row["contributions"]]
        return min(nodes.count("car-0"), nodes.count("car-1"))

    wait_until(lambda: fewest_updates() > 5, "updates of both")


def test_a_vehicle_that_goes_back_to_the_release_before_trains_on_with_todays_state(
    broker: Mosquitto, processes: Processes, old: Release
) -> None:
    example = old.tree / "examples" / "numpy_loop.py"
    history = start_job(processes, broker, TODAY, example)

    def num_updates() -> int:
        return sum(len(row["contributions"]) for row in history.after(0))

    for name, release in (("new", TODAY), ("old", old)):
        wanted = num_updates() + 3
        processes.start(name, release, example, "--node", "car-0")
        wait_until(lambda wanted=wanted: num_updates() >= wanted, f"updates of the {name} agent")
        assert "damaged" not in processes.log(name)
        os.killpg(processes.started[name].pid, signal.SIGKILL)
        processes.started[name].wait(WAIT_SECONDS)


def test_the_scenarios_of_the_last_release_load(old: Release) -> None:
    paths = old.tree.glob("scenarios/*.toml")

    assert {load_scenario(path).name for path in paths} >= {"digits", "tunnel"}
