"""A private job from ``job create`` to a release, with a key holder of a second party."""

from __future__ import annotations

import json
import os
import re
import signal

import pytest

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.over_the_air import write_data
from tests.support.processes.private_fleet import fleet
from tests.support.processes.production import Production
from tests.support.servers.ports import reserve_port
from tests.support.servers.tpm import tpm
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["fleet", "tpm"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

JOB = """
server_rate = 0.1
pace_seconds = 4

[privacy]
epsilon = 8
key_holder = "trustee"
vehicles = 3
reports = 4
versions = 4
batch_min = 2
clip = 0.5
evaluation_share = 0
"""


def test_a_private_job_survives_kills_and_ends_in_a_release(tpm, fleet: Production) -> None:
    folder, port, commands = fleet.directory, reserve_port(), {}

    def start(name: str, *words: str) -> None:
        fleet.spawn(name, *commands.setdefault(name, words))

    def kill(name: str) -> None:
        fleet.processes[name].kill()
        fleet.processes[name].wait(WAIT_SECONDS)

    def status() -> dict:
        return fleet.json("job", "status", "slope")

    trustee = ("--state-directory", str(folder / "trustee"))
    start("trustee", "key-holder", *trustee, "--listen-port", str(port), "--batch-min", "2")
    wait_until(lambda: re.search("[0-9a-f]{64}", fleet.logs("trustee")), "the fingerprint")
    fingerprint = re.search("[0-9a-f]{64}", fleet.logs("trustee"))[0]
    (folder / "key-holders.toml").write_text(
        f'[trustee]\nurl = "https://127.0.0.1:{port}"\nfingerprint = "{fingerprint}"\n'
        'token_file = "trustee/key-holder/cloud.token"\nindependent = true\n'
    )
    fleet.run("publisher", "create", "anna")
    secret = fleet.run("enrolment-token", "create", "--uses", "2").strip()
    fleet.environment |= tpm.variables
    pinned = ("--config", str(fleet.join("pinned", secret, "vehicle", "--tpm")))
    own = ("--config", str(fleet.join("own", secret)))
    pinned += ("--key-holder-fingerprint", fingerprint, "--max-epsilon", "8")
    gateway = fleet.enrol("stop", "gateway")
    for path in (
        folder / "sample",
        *(folder / c / "state" / c / "data" for c in ("pinned", "own")),
    ):
        write_data(path)
    (folder / "job.toml").write_text(JOB)
    (folder / "slope.py").write_text(EXPORTS)
    task, sample = ("--task", str(folder / "slope.py")), ("--sample", str(folder / "sample"))
    fleet.run("job", "create", "slope", str(folder / "job.toml"), *task, *sample, "--start")

    # One is assigned the job. The other names it, and learns from its gateway that it is private.
    start("pinned", "vehicle", *pinned)
    wait_until(lambda: "report_offered" in fleet.logs("pinned"), "the first report")
    kill("pinned")
    kill("trustee")
    start("stop", "gateway", "--config", str(gateway), "--job", "slope")
    start("own", "vehicle", *own, *task, "--job", "slope", "--cell", "stop")
    start("pinned")
    wait_until(lambda: "key_holder_unavailable" in fleet.logs("cloud"), "a full batch")
    wait_until(lambda: status()["waiting_for"]["code"] == "key_holder", "the job's next status")
    started = [json.loads(line) for line in fleet.logs("cloud").splitlines() if "job slope" in line]
    os.kill(next(each["pid"] for each in reversed(started) if "pid" in each), signal.SIGKILL)
    start("trustee")
    wait_until(lambda: "job_completed" in fleet.logs("cloud"), "the end of the budget")
    wait_until(lambda: status()["state"] == "completed", "the job's state")

    assert "privacy budget is spent: ε = 8.00" in status()["reason"]
    costs = [each["privacy"] for each in reversed(fleet.json("version", "list", "slope"))]
    assert [each["batch_size"] for each in costs] == [0, 2, 2, 2, 2]
    assert {each["key_holder"] for each in costs} == {"trustee"}
    (plan,) = fleet.json("key-holder", "ledger", *trustee)["plans"]
    assert (plan["state"], plan["reports"]) == ("ended", 8)
    assert costs[-1]["epsilon"] == pytest.approx(plan["epsilon_spent"], abs=1e-4)
    shown = fleet.json("vehicle", "inspect", *pinned)
    assert [each["reports"] for each in shown["privacy"]["plans"]] == [4]
    assert {"label", "metrics", "latitude"} < set(shown["private"]["withheld"])
    assert fleet.history("slope").refusals(10) == []

    fleet.run("release", "create", "slope", "--version", "4")
    releases = folder / "pinned" / "state" / "pinned" / "releases" / "slope"
    wait_until(lambda: find_release(releases), "the release in the pinned vehicle")

    def states() -> dict[str, str]:
        return {row["name"]: row["state"] for row in fleet.json("release", "vehicles", "slope-1")}

    wait_until(lambda: states() == {"pinned": "undisclosed", "own": "in_use"}, "their reports")
