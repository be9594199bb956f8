"""A packaged private job from ``job create`` to a release with a metric, in real processes."""

import json
import re

import pytest

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.over_the_air import TASK, write_data
from tests.support.processes.private_fleet import fleet as fleet
from tests.support.servers.ports import reserve_port
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

CARS = ("direct", "roadside")
JOB = """
pace_seconds = 2
headline_metric = "rows"
headline_direction = "max"

[privacy]
epsilon = 100
evaluation_share = 0.5  # Two vehicles need that much for a result that can be checked.
key_holder = "trustee"
reports = 2
versions = 1
batch_min = 2
"""
COUNTS = TASK.replace('return {"score"', 'return {"rows": len(self.rows(node)), "score"')


def test_a_packaged_private_job_ends_in_a_release_with_its_metric(fleet) -> None:
    folder, port = fleet.directory, reserve_port()
    trustee = ("--state-directory", str(folder / "trustee"), "--listen-port", str(port))
    fleet.spawn("trustee", "key-holder", *trustee, "--batch-min", "2")
    wait_until(lambda: re.search("[0-9a-f]{64}", fleet.logs("trustee")), "the fingerprint")
    fingerprint = re.search("[0-9a-f]{64}", fleet.logs("trustee"))[0]
    (folder / "key-holders.toml").write_text(
        f'[trustee]\nurl = "https://127.0.0.1:{port}"\nfingerprint = "{fingerprint}"\n'
        'token_file = "trustee/key-holder/cloud.token"\nindependent = true\n'
    )
    fleet.run("publisher", "create", "anna")
    secret = fleet.run("enrolment-token", "create", "--uses", "2").strip()
    configs = {car: ("--config", str(fleet.join(car, secret))) for car in CARS}
    states = {car: folder / car / "state" / car for car in CARS}
    for path in (folder / "sample", *(state / "data" for state in states.values())):
        write_data(path)
    rows = len((folder / "sample" / "drive.csv").read_text().splitlines())
    (folder / "job.toml").write_text(JOB)
    (folder / "slope.py").write_text(COUNTS)
    task = ("--task", str(folder / "slope.py"), "--sample", str(folder / "sample"))
    bounds = ("--bounds", f"0:{2 * rows}")
    fleet.run("job", "create", "slope", str(folder / "job.toml"), *task, *bounds, "--start")
    fleet.spawn(
        "stop", "gateway", "--config", str(fleet.enrol("stop", "gateway")), "--job", "slope"
    )
    pin = ("--key-holder-fingerprint", fingerprint, "--max-epsilon", "100")
    for car, more in zip(CARS, ((), ("--cell", "stop")), strict=True):
        fleet.spawn(car, "vehicle", *configs[car], *pin, *more)

    wait_until(lambda: "job_completed" in fleet.logs("cloud"), "the job's end")
    for car in CARS:
        wait_until(lambda car=car: "query_answered" in fleet.logs(car), "its answer")
    fleet.run("release", "create", "slope", "--wait-seconds", "60")

    releases = states["direct"] / "releases" / "slope"
    wait_until(lambda: find_release(releases), "the release in a vehicle")
    manifest = json.loads((releases / "current" / "manifest.json").read_text())
    low, high = manifest["basis"]["rows"]["interval"]
    assert 0 < low < manifest["metrics"]["rows"] < high < 2 * rows
    assert manifest["metrics"]["rows"] == pytest.approx(rows, rel=0.7)
    spent = fleet.json("vehicle", "inspect", *configs["direct"])["privacy"]
    assert [each["purpose"] for each in spent["plans"]] == ["training", "statistics"]
    shown = fleet.json("job", "status", "slope")["privacy"]
    assert shown["epsilon"] == pytest.approx(spent["epsilon_spent"], 1e-4)
    wait_until(
        lambda: not any(any((state / "evaluation").glob("*")) for state in states.values()),
        "the deletion of the evaluations' files",
    )
