"""The ONNX file of a large model has no second copy of its weights, and can be quantised."""

from __future__ import annotations

import json

import pytest
import torch
from torch import nn

import hetertrain
from hetertrain._export import GRAPH, WEIGHTS, export_model
from hetertrain._export.verification import ExportVerification


class Backbone(nn.Module):
    """The optimiser would fold its BatchNorm, transpose its linear layer and reorder its LSTM."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv1d(128, 128, 9), nn.BatchNorm1d(128))
        self.body[1].running_var.uniform_(0.5, 2.0)
        self.mix, self.memory = nn.Linear(128, 1024), nn.LSTM(1024, 32, batch_first=True)

    def forward(self, x):
        return self.memory(self.mix(self.body(x).mT))[0][:, -1]


@pytest.mark.slow
def test_the_graph_refers_to_the_weights_that_an_optimiser_would_rewrite(tmp_path, caplog):
    torch.manual_seed(0)
    export_model(Backbone(), torch.zeros(2, 128, 12), tmp_path)
    assert (tmp_path / GRAPH).stat().st_size < 100_000 < (tmp_path / WEIGHTS).stat().st_size / 15
    assert "deduplication" not in caplog.text


class Quantised(hetertrain.SignalTask):
    signals, rate, window = ("Speed",), 1, 4
    loss = optimizer = None

    def model(self):
        return nn.Sequential(nn.Linear(1, 256), nn.Tanh(), nn.Linear(256, 256))

    def export(self, model, directory):
        from onnxruntime.quantization import quant_pre_process, quantize_dynamic

        super().export(model, directory)
        file = directory / "model.onnx"
        quant_pre_process(file, file)
        quantize_dynamic(file, file, reduce_range=True)  # 8 bits overflow on some x86 CPUs.
        (directory / "model.safetensors").unlink()


@pytest.mark.slow
def test_a_task_can_release_int8_weights_alone(tmp_path):
    torch.manual_seed(0)
    task, log = Quantised(), tmp_path / "drive.csv"
    model, release = task.model(), tmp_path / "job" / "current"
    release.mkdir(parents=True)
    with ExportVerification([((torch.rand(8, 4, 1),), {})]).applied():
        task.export(model, release)
    assert sum(file.stat().st_size for file in release.iterdir()) < model[2].weight.nbytes / 3

    manifest = {"version": 1, "input": task.signal_input.model_dump(mode="json")}
    (release / "manifest.json").write_text(json.dumps(manifest))
    log.write_text("time [s],Speed\n" + "".join(f"{i},{i / 10}\n" for i in range(10)))
    *_, last = hetertrain.predictions("job", folder=tmp_path, replay=log)
    expected = model(torch.from_numpy(last.window)).detach().numpy()
    assert last.outputs["output"] == pytest.approx(expected, abs=0.02)
