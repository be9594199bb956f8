"""Processes of earlier releases with today's."""

from __future__ import annotations

import os
import signal
from datetime import UTC, datetime

import pytest

from hetertrain.ota.sandbox import weaknesses
from hetertrain_cloud.control.alerts.jobs import refusal_alerts
from hetertrain_lab.sim.scenario import load_scenario
from tests.support.compat.old_nodes import (
    TODAY,
    Processes,
    fleet,
    processes,
    second,
    start_job,
)
from tests.support.compat.releases import Release, extract
from tests.support.compat.stored import RELEASES
from tests.support.processes.over_the_air import TASK, create, fleet_of, write_data
from tests.support.processes.production import Production
from tests.support.processes.terminal import ask_until
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["fleet", "processes", "second"]

pytestmark = [pytest.mark.broker, pytest.mark.slow]
needs_sandbox = pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
APPLICATION = """
import pathlib, sys, time
from hetertrain.released import find_release
while True:
    model = find_release(pathlib.Path(sys.argv[1]))
    if model is not None:
        model.report(error=0.1)
    print(0 if model is None else model.manifest["number"], flush=True)
    time.sleep(0.5)
"""
SLOWLY = ("--step-seconds-min", "0.25")
"""For vehicles whose updates must arrive, but need not make the model good."""


@pytest.fixture(scope="module")
def first() -> Release:
    return extract("9092b99")


def wait_for_release(processes: Processes, cars: dict[str, Release], number: int) -> None:
    """Wait until each car's application, which keeps running, uses this release; 0: none."""
    for car, release in cars.items():
        if f"app-{car}" not in processes.started:
            folder = processes.directory / car / "state" / car / "releases" / "slope"
            processes.start(f"app-{car}", release, "-c", APPLICATION, folder)

    def is_in_use(car: str) -> bool:
        return processes.log(f"app-{car}").splitlines()[-1:] == [str(number)]

    wait_until(lambda: all(map(is_in_use, cars)), f"release {number} in use")


@needs_sandbox
@pytest.mark.parametrize(
    ("commit", "has_upgraded_vehicle"),
    [
        ("9600e20", False),
        ("2f97f46", True),
        *(pytest.param(commit, True, marks=pytest.mark.soak) for commit in RELEASES[3:-1]),
        (RELEASES[-1], True),
    ],
)
def test_old_nodes_train_and_take_releases_and_their_take_backs(
    commit: str,
    has_upgraded_vehicle: bool,
    fleet: Production,
    processes: Processes,
) -> None:
    old = extract(commit)
    behind = {"behind": old} | ({"upgraded": TODAY} if has_upgraded_vehicle else {})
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
    too_old = fleet.json("job", "status", "slope")["recording"].get("too_old", 0)
    assert too_old >= 2 if commit in ("9600e20", "2f97f46") else too_old == 0
    fleet.run("job", "stop", "slope")

    def is_complete(number: int) -> bool:
        wait_for_release(processes, cars, number)
        return fleet.json("release", "show", f"slope-{number}")["state"] == "complete"

    fleet.run("release", "create", "slope")
    ask_until(lambda: is_complete(1), "the end of the first rollout")
    fleet.run("release", "create", "slope", "--watch", "error <= 0.2 for 2s", "--reports", "2")
    ask_until(lambda: is_complete(2), "good verdicts on the second release")
    for number in (2, 1):
        fleet.run("release", "rollback", f"slope-{number}", "too slow")
        wait_for_release(processes, cars, number - 1)

    for car in behind:
        assert fleet.json("node", "show", car)["live"]["cell"] == "edge-1"
    if has_upgraded_vehicle:
        assert list(fleet.directory.rglob("upgraded/publishers.frame"))
    for node in processes.started:
        assert "frame_refused" not in processes.log(node)
        # Until it has its lease, an older gateway cannot answer a vehicle that has just joined.
        denied = [line for line in processes.log(node).splitlines() if "access_denied" in line]
        assert all(
            any(f"publish on ht/1/node/{car}/in" in line for car in behind) for line in denied
        )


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
    fleet: Production, processes: Processes
) -> None:
    cars = {"old": extract("9600e20"), "behind": TODAY}
    fleet.run("publisher", "create", "anna")
    options, file = fleet.directory / "job.toml", fleet.directory / "slope.py"
    options.write_text('stop_when = "score >= 0.99"')
    file.write_text(TASK + FAILS_WHEN_TRAINED)
    fleet.run("job", "create", "slope", str(options), "--task", str(file), "--start")
    processes.enrolled(fleet, extract("2f97f46"), "gateway", "edge-1")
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
def test_the_examples_of_9092b99_train_under_its_policies(
    first: Release, second: Release, broker: Mosquitto, processes: Processes, name: str, policy: str
) -> None:
    example = first.tree / "examples" / f"{name}_loop.py"
    history = start_job(processes, broker, TODAY, example, "--policy", policy)
    processes.start("car-0", TODAY, example, "--node", "car-0")
    processes.start("car-1", second, example, "--node", "car-1")

    def fewest_updates() -> int:
        nodes = [item[0] for row in history.after(0) for item in row["contributions"]]
        return min(nodes.count("car-0"), nodes.count("car-1"))

    wait_until(lambda: fewest_updates() > 5, "updates of both")


@pytest.mark.parametrize("commit", RELEASES[2:])
def test_a_vehicle_that_goes_back_to_the_release_before_trains_on_with_todays_state(
    commit: str, broker: Mosquitto, processes: Processes
) -> None:
    older = extract(commit)
    example = older.tree / "examples" / "numpy_loop.py"
    history = start_job(processes, broker, TODAY, example)

    def num_updates() -> int:
        return sum(len(row["contributions"]) for row in history.after(0))

    for name, release in (("new", TODAY), ("old", older)):
        wanted = num_updates() + 3
        processes.start(name, release, example, "--node", "car-0")
        wait_until(lambda wanted=wanted: num_updates() >= wanted, f"updates of the {name} agent")
        assert "damaged" not in processes.log(name)
        os.killpg(processes.started[name].pid, signal.SIGKILL)
        processes.started[name].wait(WAIT_SECONDS)


def test_the_scenarios_of_every_release_load() -> None:
    paths = [path for each in RELEASES for path in extract(each).tree.glob("scenarios/*.toml")]

    assert {load_scenario(path).name for path in paths} >= {"digits", "tunnel"}


def test_a_node_of_9092b99_and_its_operator_are_told_to_upgrade_it(
    first: Release, broker: Mosquitto, processes: Processes
) -> None:
    history = start_job(processes, broker, TODAY, first.tree / "examples" / "numpy_loop.py")

    processes.start("old", first, "-m", "hetertrain", "edge", "--job", "fleet", "--node", "edge-1")

    wait_until(lambda: "upgrade this node" in processes.log("old"), "the node's log")
    wait_until(lambda: bool(history.refusals(1)), "the refusal")
    (alert,) = refusal_alerts("fleet", history, datetime.now(UTC))
    assert "edge-1" in alert.text
    assert alert.text.endswith("older protocol (release 0.1.0): upgrade the node.")


def test_a_vehicle_of_9092b99_raises_an_alert_on_a_secured_broker_too(
    first: Release, fleet: Production, processes: Processes
) -> None:
    fleet.create_job()
    task = ("--task", "hetertrain_lab.driving:DrivingTask")

    processes.enrolled(fleet, first, "vehicle", "old", *task)

    wait_until(lambda: "upgrade this node" in processes.log("old"), "the node's log")
    ask_until(lambda: "upgrade the node" in fleet.run("alerts", "--json"), "the alert")
    ask_until(lambda: fleet.json("node", "software") == {"0.1.0": 1}, "its version")
    assert " old " in fleet.run("node", "list", "--software", "0.1.0")


def test_a_node_that_hears_a_cloud_of_9092b99_says_to_upgrade_the_cloud(
    first: Release, broker: Mosquitto, processes: Processes
) -> None:
    example = first.tree / "examples" / "numpy_loop.py"
    start_job(processes, broker, first, example)
    processes.start("old", first, example, "--node", "car-0")

    gateway = ("edge", "--job", "fleet", "--node", "edge-1", "--tier", "t2")
    processes.start("new", TODAY, "-m", "hetertrain", *gateway)

    wait_until(lambda: "upgrade the cloud" in processes.log("new"), "the node's log")
