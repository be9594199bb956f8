"""Real processes train and evaluate without waiting for the disk."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from hetertrain_cloud.store.history import JobHistory
from tests.support.machine.kernels import at_python_start
from tests.support.processes.commands import HETERTRAIN
from tests.support.processes.first_model import TASK, aggregator_of
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
WATCHED_DISK = """
import os, threading, time
from pathlib import Path
from hetertrain_core.storage import counts

counts.SAVE_SECONDS = 0.0
syncs, fsync = Path({syncs!r}), os.fsync

def watched(descriptor):
    name = Path(os.readlink(f"/proc/self/fd/{{descriptor}}")).stem
    if syncs.exists():
        with syncs.open("a") as file:
            file.write(f"{{threading.current_thread().name}}:{{name}}\\n")
    while name in ("position", "schedule") and not syncs.with_name("repaired").exists():
        time.sleep(0.05)
    fsync(descriptor)

os.fsync = watched
"""
"""Notes who syncs what, and lets a trainer's syncs hang until the disk is repaired."""


def test_a_real_trainer_and_its_fleet_work_on_while_the_disk_syncs(
    tmp_path, broker, monitor, monkeypatch
):
    syncs, aggregator = tmp_path / "syncs", [*aggregator_of(tmp_path), "--evaluate-on-nodes"]
    vehicle = ["vehicle", "--node", "car", "--task", TASK, "--labels", "index=0"]
    common = ["--job", "job", "--broker-port", str(broker.port), "--state-directory", tmp_path]
    at_python_start(monkeypatch, tmp_path, WATCHED_DISK.format(syncs=str(syncs)))

    def has_worked() -> bool:
        measured = [row["version"] for row in JobHistory(tmp_path / "job").metrics()]
        return max(measured, default=0) > 0 and monitor.nodes()["car"].updates >= 3

    with ExitStack() as stack:
        for part in (aggregator, [*vehicle, "--labels", "of=4"]):
            process = subprocess.Popen([HETERTRAIN, *part, *common])
            stack.callback(process.wait, WAIT_SECONDS)
            stack.callback(process.terminate)
        stack.callback((tmp_path / "repaired").touch)
        wait_until(lambda: bool(monitor.statuses() and monitor.nodes()), "both parts' start")
        syncs.touch()
        wait_until(has_worked, "updates, and the evaluation of a trained version")
        threads = {line.partition(":")[0] for line in syncs.read_text().splitlines()}
        folder = tmp_path / "car" / "jobs" / "job"
        assert not (folder / "position.json").exists(), "its first sync still hangs"

    assert not threads & {"MainThread", "disk write", "evaluator"}, syncs.read_text()
    assert (folder / "position.json").exists()
    assert (folder / "schedule.json").exists()
