"""A vehicle on an emulated arm64 machine with Linux 6.1, and its cloud here: script/test-arm."""

from __future__ import annotations

import csv
import gzip
import json
import re
import shlex
import statistics
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.arm import can_logs
from tests.support.arm.digests import CONTROL, digests
from tests.support.arm.guest import Guest, Program
from tests.support.processes.production import Production

pytestmark = pytest.mark.broker

LANDLOCK = 2
"""The version of Linux 6.1."""
CONFIG = "--config hetertrain.toml"
STATE = "/var/lib/car/state/car-1"
SETTINGS = """
allow_older_landlock = true
signals = "can://socketcan/can0"
signals_dbc_file = "/var/lib/car/car.dbc"
record_signals = ["*"]
"""
JOB = """
stop_when = "error <= 0.1"
release_metrics = ["threshold"]
evaluate_on_nodes = true
evaluation_nodes = 1
evaluation_seconds = 5

[record]
gap_seconds = 3
min_seconds = 60
min_trips = 10
"""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("cloud"))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory, fleet: Production) -> Iterator[Guest]:
    made = Guest(tmp_path_factory.mktemp("arm"))
    try:
        made.boot([fleet.port, fleet.broker_port])
        assert re.fullmatch(r"6\.1\.\S+ aarch64\n", made.run("uname -rm", "the kernel's name"))
        yield made
    finally:
        made.stop()


def test_every_promised_digest_equals_that_of_this_machine(guest: Guest) -> None:
    here = digests(guest.share)
    program = "cd /checkout; python -m tests.support.arm.digests /mnt"
    there = json.loads(guest.run(program, "the digests"))

    assert there.keys() == here.keys()
    assert [name for name in here if here[name] != there[name]] == [CONTROL]


def test_the_sandbox_holds(guest: Guest) -> None:
    # Any skip fails there, so the cases that need a later kernel are left out by name.
    later = " or ".join(f"landlock[{n}] or protection[{n}-" for n in range(LANDLOCK + 1, 7))
    pytest_there = f"pytest -q -p no:cacheprovider -k {shlex.quote(f'not ({later})')}"
    files = "tests/unit/library/sandbox/test_sandbox*.py"
    script = f"cd /checkout; STRICT_SKIPS=1 python -m {pytest_there} {files}"
    summary = guest.run(script, "the sandbox's tests").splitlines()[-1]

    print(summary)  # noqa: T201
    assert re.match(r"\d+ passed, 5 deselected in ", summary)


def test_can_frames_are_recorded_trained_on_and_scored_live(
    guest: Guest, fleet: Production
) -> None:
    create_job(fleet, guest.share)
    enrol(guest, fleet)
    agent = guest.start_vehicle(CONFIG)
    record(guest, fleet, agent)
    train(guest, fleet, agent)

    # The rest is what a vehicle does that `script/install-vehicle --predict-only` has set up.
    guest.run("rm -r /opt/hetertrain/lib/*/site-packages/torch*", "PyTorch's removal")
    agent = guest.start_vehicle(CONFIG)
    fleet.run("release", "create", "wheels")
    guest.wait_until(lambda: "release_judged" in agent.errors, "the release", agent)
    stop(guest, agent)
    predict(guest)


def create_job(fleet: Production, share: Path) -> None:
    """Create the job of docs/tutorials/signals.md for one vehicle, and give that its logs."""
    wheels = fleet.directory / "wheels"
    fleet.run("publisher", "create", "anna")
    fleet.run("new", str(wheels), "--signals")
    (wheels / "job.toml").write_text(JOB)
    task = ("--task", str(wheels / "task.py"), "--sample", str(wheels / "data" / "car-1"))
    fleet.run("job", "create", "wheels", str(wheels / "job.toml"), *task, "--skip-export")
    can_logs.write(share)


def enrol(guest: Guest, fleet: Production) -> None:
    (guest.share / "claim").write_text(fleet.run("enrolment-token", "create"))
    guest.run("install -o hetertrain /mnt/claim /mnt/car.dbc /var/lib/car", "the vehicle's files")
    command = f"enroll --url {fleet.url} --token-file claim --node car-1 --directory ."
    guest.finish(guest.start_vehicle(command), "the enrolment")
    guest.run(f"echo {shlex.quote(SETTINGS)} >> /var/lib/car/hetertrain.toml", "the settings")

    report = guest.finish(guest.start_vehicle(f"doctor {CONFIG} --json"), "the doctor")
    assert "this kernel does not restrict" in report


def record(guest: Guest, fleet: Production, agent: Program) -> None:
    def recording() -> dict[str, int]:
        return fleet.json("job", "status", "wheels")["recording"]

    guest.wait_until(lambda: "package_installed" in agent.errors, "the task's package", agent)
    guest.wait_until(lambda: recording() == {"signals_missing": 1}, "the recorder", agent)
    guest.run("canplayer -I /mnt/trips.log", "twelve trips on the bus")
    guest.wait_until(lambda: recording() == {"enough": 1}, "enough recordings", agent)

    guest.run(f"cp {STATE}/recordings/wheels/*.csv.gz /mnt", "a copy of the recordings")
    trips = [gzip.decompress(file.read_bytes()).decode() for file in guest.share.glob("*.csv.gz")]
    rows = [row for trip in trips for row in csv.DictReader(trip.splitlines())]
    assert len(trips) >= 10
    for name, sent in can_logs.values_of_trips().items():
        recorded = {round(100 * float(row[name])) for row in rows if row[name]}
        assert recorded <= sent, name
        assert len(recorded) > len(sent) / 4, name


def train(guest: Guest, fleet: Production, agent: Program) -> None:
    # Listening to a silent bus would take the emulated core from the trainer.
    guest.run("ip link set can0 down", "the bus's end")
    guest.wait_until(lambda: "signals_lost" in agent.errors, "the agent's notice of it", agent)
    fleet.run("job", "start", "wheels")

    def is_complete() -> bool:
        assert "train_failed" not in agent.errors, agent.errors
        return fleet.json("job", "status", "wheels")["state"] == "completed"

    guest.wait_until(is_complete, "an error of 0.1", agent)
    versions = fleet.history("wheels").after(0)
    assert {item[0] for row in versions for item in row["contributions"]} == {"car-1"}
    stop(guest, agent)


def predict(guest: Guest) -> None:
    guest.run("ip link set can0 up", "the bus")
    predictor = guest.start_vehicle(f"predict wheels {CONFIG} --json")
    guest.wait_until(lambda: "no_signal" in predictor.output, "the predictor", predictor)

    def scores_of(log: str) -> list[float]:
        """Play a trip; return its scores as multiples of the release's threshold."""
        num_before = predictor.output.count("\n")
        guest.run(f"canplayer -I /mnt/{log}.log; sleep 4", f"the trip {log}")
        items = map(json.loads, predictor.output.split("\n")[num_before:-1])
        return [e["outputs"]["score"] / e["figures"]["threshold"] for e in items if e["outputs"]]

    sound, shimmy = scores_of("sound"), scores_of("shimmy")
    guest.terminate(predictor)
    print(f"Live scores: {len(sound)} sound, {len(shimmy)} with a fault")  # noqa: T201
    assert statistics.median(sound) < 2 < statistics.median(shimmy)


def stop(guest: Guest, agent: Program) -> None:
    guest.terminate(agent)
    assert agent.code == 0, agent.errors
