"""The example's depot beside two vehicles, with a control plane. Run it in a network namespace."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import hetertrain
from hetertrain._inference.released import find_release
from tests.support.processes.commands import ROOT, Forked
from tests.support.processes.production import Production
from tests.support.sites.namespace import FORKED_RANKS, own_fork_server
from tests.support.waiting import WAIT_SECONDS, wait_until

EXAMPLE = ROOT / "examples" / "depot"
CARS = ("car-0", "car-1")
RANKS = 3


def start_machine(fleet, rank, config):
    """Give each rank a torchrun of its own, as the manual does. Rank 0 is a new interpreter."""
    command = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={RANKS}"]
    command += [f"--node-rank={rank}", "--master-addr=127.0.0.1", "--max-restarts=100"]
    command += [*(FORKED_RANKS if rank else ()), EXAMPLE / "depot.py", "stops", config]
    # A forked rank finds the example's task.py only in its working directory.
    with (fleet.directory / f"rank-{rank}.log").open("ab") as log:
        return Forked(command, cwd=EXAMPLE, stdout=log, stderr=log)


def updates(fleet):
    """Return the node and the number of each update in the job's model, oldest first."""
    versions = fleet.history("stops").after(0)
    return [tuple(item[:2]) for row in versions for item in row["contributions"]]


def await_updates(fleet, nodes):
    before = len(updates(fleet))
    wait_until(lambda: {node for node, _ in updates(fleet)[before:]} >= {*nodes}, f"{nodes}")


def train_through_kills_to_a_release(fleet, machines):
    fleet.start()
    fleet.environment["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.1"
    fleet.run("publisher", "create", "operator")
    for car in CARS:
        fleet.spawn(car, "vehicle", "--config", str(fleet.enrol(car)))
    config, task = fleet.enrol("depot"), str(EXAMPLE / "task.py")
    # The cars would reach their plateau and rest while the site restarts.
    (options := fleet.directory / "job.toml").write_text('pacing = "fixed"')
    # The release checks the export.
    fleet.run("job", "create", "stops", str(options), "--task", task, "--start", "--skip-export")
    await_updates(fleet, CARS)  # First, or the site would take the processor while they load.
    machines += [start_machine(fleet, rank, config) for rank in range(RANKS)]
    await_updates(fleet, ("depot", *CARS))

    pid = machines[1].pid
    os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGKILL)
    wait_until(lambda: "SiteError" in fleet.logs("rank-0"), "the end of the site's step")
    await_updates(fleet, CARS)
    trained = fleet.logs("rank-0").count(": loss ")
    wait_until(lambda: fleet.logs("rank-0").count(": loss ") > trained + 1, "the site's return")
    await_updates(fleet, ("depot", *CARS))

    def has_learnt():
        best = fleet.json("job", "status", "stops")["best"]
        return best is not None and fleet.history("stops").measured(best).get("accuracy", 0) > 0.9

    wait_until(has_learnt, "a good version")
    fleet.run("job", "stop", "stops")
    fleet.run("release", "create", "stops")
    folders = [fleet.directory / car / "state" / car / "releases" / "stops" for car in CARS]
    wait_until(lambda: all(map(find_release, folders)), "the release in both vehicles")

    assert len(set(updates(fleet))) == len(updates(fleet))
    released = hetertrain.load_model(task, find_release(folders[0]).path / "model.safetensors")
    assert hetertrain._task.load_task(task).evaluate(released, None)["accuracy"] > 0.9


if __name__ == "__main__":
    production, torchruns = Production(Path(sys.argv[1])), []
    with own_fork_server():
        try:
            train_through_kills_to_a_release(production, torchruns)
        finally:
            for process in torchruns:
                process.terminate()
            for process in torchruns:
                process.wait(WAIT_SECONDS)
            production.stop()
    sys.stdout.write("released\n")
