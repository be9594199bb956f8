"""``--scaling``: a question's result standardises a task's inputs, up to the released files."""

from __future__ import annotations

import json
import os
import re
from contextlib import nullcontext

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain_cloud.decisions.private_estimates import estimate
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.jobs.scaling import scaling_parameters
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.privacy.statistics import Column, Definition, answer_vector
from tests.support.cloud.clients import stub_client
from tests.support.paths import ROOT

pytestmark = pytest.mark.forks_tasks

PAGE = (ROOT / "docs/how-to/statistics.md").read_text(encoding="utf-8")
TASK = """
import torch
from pydantic import BaseModel
from torch import nn
from hetertrain import Task

{documented}
    headline_direction = "max"

    def inputs(self):
        return torch.zeros(2, 1)

    def train_batches(self, node):
        return [torch.tensor([[250.0], [750.0]])]

    def examples(self, node):
        return 2

    def loss(self, model, batch):
        return model(batch).square().mean()

    def evaluate(self, model, node):
        return {{"centre": model.mean.item(), "examples": 2}}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.01)
"""
SCALED = pytest.approx({"metres_mean": 500, "metres_std": 250})


def result(noise=0.01, name="Metres"):
    definition = Definition(file="trips.csv", columns=(Column(name=name, low=0, high=2000),))
    total = 100 * np.array(answer_vector(definition, [[250, 750]]))
    columns = estimate(definition, total.tolist(), 100, noise)
    return {"state": "done", "result": [column.model_dump(mode="json") for column in columns]}


def saved(directory, content):
    (directory / "result.json").write_text(json.dumps(content))
    return str(directory / "result.json")


def test_a_figure_that_is_swamped_or_missing_is_refused_unless_it_is_given(tmp_path):
    assert scaling_parameters(saved(tmp_path, result()), {}) == SCALED
    assert "top_speed_std" in scaling_parameters(saved(tmp_path, result(name="Top Speed")), {})
    for content, cause in (
        (result(noise=5), "noise dominates metres_std"),
        ({"state": "open", "result": None}, "it is open"),
        ([1], "is not what"),
    ):
        with pytest.raises(SettingsError, match=cause):
            scaling_parameters(saved(tmp_path, content), {})
    found = scaling_parameters(saved(tmp_path, result(noise=5)), {"metres_std": 300})
    assert found == pytest.approx({"metres_mean": 500})


def test_job_create_takes_its_parameters_from_a_question(tmp_path, monkeypatch, capsys):
    class Cloud:
        def get(self, path):
            return {"/questions/q": result()}[path]

        def post(self, _path, body):
            return body | {"vehicles_eligible": 0}

    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(stub_client(Cloud())))
    job = saved(tmp_path, {"task": "fleet.task:Range"})
    assert main(["job", "create", "range", job, "--scaling", "q", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["specification"]["parameters"] == SCALED


@pytest.mark.slow
def test_the_documented_task_is_tried_and_released_with_the_scaling(tmp_path, monkeypatch, capsys):
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime
    from safetensors.numpy import load_file

    from hetertrain._sandbox.task_process import INITIAL_MODEL, export_task, try_task

    (documented,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (code := tmp_path / "code").mkdir()
    (code / "scaled_task.py").write_text(TASK.format(documented=documented))
    monkeypatch.syspath_prepend(code)
    source, words = saved(tmp_path, result()), ["try", str(code / "scaled_task.py"), "--json"]
    words += ["--vehicles", "2", "--steps", "4", "--output", str(tmp_path / "try")]
    assert main([*words, "--scaling", source]) == 0
    assert pytest.approx(500) in json.loads(capsys.readouterr().out)["results"].values()

    parameters = scaling_parameters(source, {})
    task = try_task(code, tmp_path / "tried", "scaled_task:", parameters).task
    weights = tmp_path / "tried" / INITIAL_MODEL
    released = export_task(code, tmp_path / "export", task, parameters, weights)

    tensors = load_file(next(released.glob("*.safetensors")))
    assert (tensors["mean"].item(), tensors["std"].item()) == (500, 250)
    session = onnxruntime.InferenceSession(released / "model.onnx")
    (found,) = session.run(None, {session.get_inputs()[0].name: np.float32([[1000]])})
    expected = 2 * tensors["layer.weight"].item() + tensors["layer.bias"].item()
    assert found.item() == pytest.approx(expected, abs=1e-5)
