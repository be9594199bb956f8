"""A file that a task quantises badly reaches a vehicle with a signed caveat, in real processes."""

import pytest

from hetertrain.ota.released import find_release
from hetertrain.ota.sandbox import weaknesses
from tests.support.processes import commands
from tests.support.processes.production import Production
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

TASK = """
import torch
from torch import nn

from hetertrain import Task

IMAGES = torch.linspace(0, 4, 8 * 36).reshape(8, 1, 6, 6)


class Brightness(Task):
    def model(self):
        return nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 1, 1))

    def train_batches(self, node):
        return IMAGES.split(4)

    def examples(self, node):
        return len(IMAGES)

    def loss(self, model, batch):
        return (model(batch) - batch).abs().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.02)

    def evaluate(self, model, node):
        return {"mae": self.loss(model, IMAGES).item(), "examples": len(IMAGES)}

    def inputs(self):
        return torch.zeros(1, 1, 6, 6)

    def export(self, model, directory):
        from onnxruntime import quantization

        class Zeros(quantization.CalibrationDataReader):
            batches = iter([{"input": self.inputs().numpy()}])

            def get_next(self):
                return next(self.batches, None)

        super().export(model, directory)
        file = directory / "model.onnx"
        quantization.quant_pre_process(file, file)
        quantization.quantize_static(file, file, Zeros())
        (directory / "model.safetensors").unlink()
"""


@pytest.fixture
def fleet(tmp_path):
    made = Production(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.stop()


def test_the_operator_the_vehicle_and_the_card_get_the_caveat(fleet, tmp_path):
    (task := tmp_path / "brightness.py").write_text(TASK)
    (job := tmp_path / "job.toml").write_text("max_versions = 1\nevaluation_seconds = 1\n")
    fleet.run("publisher", "create", "anna")
    fleet.run("job", "create", "eye", str(job), "--task", str(task), "--skip-export", "--start")
    fleet.spawn("car", "vehicle", "--config", str(fleet.enrol("car")))

    done = commands.run(("release", "create", "eye", "--wait-seconds", "240"), fleet.environment)
    assert done.returncode == 0, done.stderr
    folder = tmp_path / "car" / "state" / "car" / "releases" / "eye"
    wait_until(lambda: find_release(folder), "the release in the vehicle")
    manifest = find_release(folder).manifest
    caveat = manifest["caveat"]
    assert caveat.startswith("model.onnx is not verified: it is quantised")
    assert "the metrics are those of the model before its export" in caveat
    assert (manifest["runtime"], "mae" in manifest["metrics"]) == ("", True)
    assert f"warning: {caveat}\nsigning eye-1" in done.stderr

    fleet.run("release", "card", "eye-1", "--directory", str(tmp_path / "cards"))
    card = (tmp_path / "cards" / "eye-1.md").read_text()
    assert ("Verified with" in card, card.count("model.onnx is not verified")) == (False, 2)
