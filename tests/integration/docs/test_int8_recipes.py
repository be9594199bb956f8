"""The manual's recipes for 8-bit weights give files that compute what their models do."""

import re
import runpy
import sys
from types import ModuleType

import numpy as np
import onnxruntime
import pytest
import torch
from torch import nn

from hetertrain import Task
from tests.support.paths import ROOT
from tests.support.processes.page import Page
from tests.support.tasks.exported.detectors import Listed

pytestmark = pytest.mark.slow


class Edges(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(3, 64, 3), nn.ReLU(), nn.Conv2d(64, 64, 3))

    def forward(self, image):
        return self.layers(image)


class Segment(Task):
    loss = optimizer = train_batches = examples = evaluate = None

    def model(self):
        return Edges()

    def inputs(self):
        return torch.zeros(1, 3, 8, 8)


class Clipped(Listed):
    """Clips its boxes to the image, with a reshape that is ambiguous if there are none."""

    def detect(self, image):
        found = super().detect(image)
        boxes = found["boxes"]
        pairs = torch.stack([boxes[:, 0::2].clamp(0, 48), boxes[:, 1::2].clamp(0, 32)], 2)
        return found | {"boxes": pairs.reshape(boxes.shape)}


class Detect(Segment):
    def model(self):
        return Clipped()

    def inputs(self):
        return ([torch.rand(3, 32, 48)],)


def error_of(folder, model, inputs):
    """Return the mean difference between a model and its exported file."""
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    (outputs,) = session.run(None, {session.get_inputs()[0].name: inputs.numpy()})
    return np.abs(outputs - model(inputs).detach().numpy()).mean()


def with_recipe(task, folder, calibration):
    """Return a task with the guide's export."""
    blocks = re.findall(r"```python\n(.*?)```", Page("how-to/inference.md").text, re.DOTALL)
    (file := folder / "task.py").write_text(next(each for each in blocks if "quantiz" in each))
    np.save(folder / "calibration.npy", calibration)
    return runpy.run_path(str(file), {"Segment": task})["SmallSegment"]()


def test_the_guides_recipe_calibrates_on_a_file_in_the_tasks_folder(tmp_path):
    torch.manual_seed(0)
    task = with_recipe(Segment, tmp_path, 4 * torch.rand(32, 3, 8, 8))
    model, images = task.model().eval(), 4 * torch.rand(8, 3, 8, 8)
    (folder := tmp_path / "exported").mkdir()
    task.export(model, folder)
    assert error_of(folder, model, images) < 0.03 * model(images).abs().mean()
    assert sum(each.stat().st_size for each in folder.iterdir()) < model.layers[2].weight.nbytes / 3


@pytest.mark.filterwarnings("ignore")
def test_the_guides_recipe_suits_a_detector_with_and_without_objects(tmp_path):
    torch.manual_seed(0)
    images = 12 * torch.randn(8, 3, 32, 48)
    task = with_recipe(Detect, tmp_path, images)
    (folder := tmp_path / "exported").mkdir()
    task.export(model := task.model().eval(), folder)
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    counts = [
        len(session.run(["boxes"], {"images_0": image.numpy()})[0])
        for image in (images[0], 0 * images[0])
    ]
    assert counts == [pytest.approx(len(model([images[0]])[0]["boxes"]), abs=2), 0]
    assert counts[0] > 5


def test_the_tutorials_file_holds_from_summer_to_frost(tmp_path, monkeypatch):
    example = ROOT / "examples" / "battery"
    battery = ModuleType("task")
    vars(battery).update(runpy.run_path(str(example / "task.py")))
    monkeypatch.setitem(sys.modules, "task", battery)
    task = runpy.run_path(str(example / "int8.py"))["SmallBattery"]()
    model = task.model().eval()
    nn.init.ones_(model.drop.weight)
    nn.init.zeros_(model.drop.bias)
    task.export(model, tmp_path)
    windows = torch.cartesian_prod(torch.linspace(0, 200, 41), torch.tensor([20.0, -10, -30]))
    assert error_of(tmp_path, model, windows[:, None]) < 0.2  # The sensor's noise is 0.5 V.
