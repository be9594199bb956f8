"""Real processes take a job with BatchNorm through a gateway and a killed cloud to a release."""

import re
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.learning.batch_norm.layers import FIXED
from tests.support.compat.old_nodes import TODAY, fleet, processes
from tests.support.processes.over_the_air import fleet_of
from tests.support.tasks import ordinary_models
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["fleet", "processes"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
FLAGS = "--step-seconds-min", "0.03", "--cell-patience-seconds", str(WAIT_SECONDS)
ERROR_MAX = 0.16
"""The noise is 0.1, and the error stays above 0.2 with batch statistics."""
POISONED = f"""

class Poisoned(Loads):
    def model(self, node):
        first = nn.BatchNorm1d(INPUTS)
        first.running_mean[0], first.running_var[0] = 200, 160_000
        first.num_batches_tracked.fill_({FIXED})
        return nn.Sequential(first, *super().model(node)[::2], nn.Linear(16, 1))
"""


def test_statistics_stay_fixed_through_a_kill_and_the_release_is_accurate(fleet, processes, old):
    def status():
        return fleet.json("job", "status", "loads")

    folder = fleet.directory
    (folder / "job.toml").write_text('pacing = "fixed"\npace_steps = 10\nevaluation_seconds = 3\n')
    fleet.run("publisher", "create", "anna")
    task = ("--task", f"{ordinary_models.__file__}:Loads")
    fleet.run("job", "create", "loads", str(folder / "job.toml"), *task, "--start")
    processes.enrolled(fleet, TODAY, "gateway", "stop")
    for index, cell in enumerate(("cloud", "stop", "stop")):
        own = "--labels", f"index={index}", "--cell", cell
        processes.enrolled(fleet, TODAY, "vehicle", f"car-{index}", *own, *FLAGS)
    wait_until(lambda: "batch_norm_changed" in fleet.logs("cloud"), "the decision")
    wait_until(lambda: status()["batch_norm"]["fixed_at"], "the decision in the job's status")
    before = status()

    fleet.kill_cloud("loads")
    killed_at = fleet.history("loads").newest()
    fleet.spawn("cloud", "cloud", "--log-json")
    wait_until(lambda: fleet.history("loads").newest() > killed_at + 10, "versions after the kill")
    wait_until(lambda: status()["best_metrics"].get("error", 1) < ERROR_MAX, "an accurate version")

    assert status()["batch_norm"] == before["batch_norm"]
    assert "because vehicles differ" in " ".join(fleet.run("job", "status", "loads").split())
    assert "journal_mismatch" not in fleet.logs("cloud")
    fleet.run("release", "create", "loads")
    releases = folder / "car-1" / "state" / "car-1" / "releases" / "loads"
    wait_until(lambda: find_release(releases), "the release behind the gateway")
    model = onnxruntime.InferenceSession(next((releases / "current").glob("*.onnx")))
    inputs, targets = ordinary_models.Loads().rows(torch.linspace(-1.5, 1.5, 128), 1000)
    [outputs] = model.run(None, {model.get_inputs()[0].name: inputs.numpy()})
    assert np.sqrt(np.mean((outputs - targets.numpy()) ** 2)) < ERROR_MAX

    processes.enrolled(fleet, old, "vehicle", "old", *FLAGS)
    wait_until(lambda: "old" in fleet_of(fleet, "loads"), "an older agent's update")
    assert status()["batch_norm"] == before["batch_norm"]


def test_the_commands_of_the_alert_repair_a_running_job(fleet, processes):
    def status():
        return fleet.json("job", "status", "sensors")

    def alerts():
        found = fleet.json("alerts")["items"]
        return [each["advice"] for each in found if each["code"] == "batch_norm_misfit"]

    (file := fleet.directory / "job.toml").write_text(
        'pacing = "fixed"\npace_steps = 10\nevaluation_seconds = 3\n'
    )
    (task := fleet.directory / "poisoned.py").write_text(
        Path(ordinary_models.__file__).read_text() + POISONED
    )
    fleet.run("publisher", "create", "anna")
    fleet.run("job", "create", "sensors", str(file), "--task", f"{task}:Poisoned", "--start")
    for index in range(4):
        own = "--labels", f"index={index}"
        processes.enrolled(fleet, TODAY, "vehicle", f"car-{index}", *own, *FLAGS)
    wait_until(alerts, "the alert")

    for step in re.findall("`(.+?)`", alerts()[0]):
        words = step.replace("FILE", str(file)).replace("NODE", "car-3").split()
        if words[0] != "hetertrain":
            file.write_text(step)
        elif "status" in words:
            wait_until(lambda: "not fixed" in status()["batch_norm"]["text"], "batch statistics")
        else:
            fleet.run(*words[1:])

    wait_until(lambda: status()["batch_norm"]["fixed_at"], "new statistics")
    wait_until(lambda: status()["best_metrics"].get("error", 1) < ERROR_MAX, "an accurate version")
    assert not alerts()
