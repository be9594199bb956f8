"""The cloud learns from a task's process how its graph was verified."""

from importlib.metadata import version

import pytest
import torch
from safetensors.torch import save_file

import hetertrain
from hetertrain._sandbox.task_process import export_task

pytestmark = pytest.mark.forks_tasks


class Saturating(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x.clamp(-50, 50) if torch.compiler.is_exporting() else x)


class WrongWhenLarge(hetertrain.SignalTask):
    signals, rate, window = ("Speed",), 1, 1
    loss = optimizer = None

    def model(self):
        return Saturating(1, 1)


@pytest.mark.slow
def test_an_export_tells_its_runtime_and_a_difference_on_large_values(
    tmp_path, monkeypatch, request
):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath), prepend=":")
    weights, runtimes, warnings = tmp_path / "weights", [], []
    save_file({"weight": torch.ones(1, 1), "bias": torch.ones(1)}, weights)
    task = f"{__name__}:WrongWhenLarge"
    listeners = {"on_runtime": runtimes.append, "on_warning": warnings.append}
    export_task(None, tmp_path / "scratch", task, {}, weights, **listeners)
    assert runtimes == [f"onnxruntime {version('onnxruntime')}"]
    assert "on inputs with large values" in warnings[0]
