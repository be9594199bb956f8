"""A ``LightningModule`` goes through sandboxed vehicles to a release, with Lightning's metrics."""

import runpy

import onnxruntime
import pytest
import torch
from safetensors.torch import load_file

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.production import Production
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
TASK = """
import lightning as L
import torch
import torchmetrics
from hetertrain import LightningTask
from torch.utils.data import DataLoader

class Wear(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.rmse = torchmetrics.MeanSquaredError(squared=False)
        self.example_input_array = torch.Tensor(1, 3)

    def setup(self, stage):
        if stage == "fit":
            self.net = torch.nn.Linear(3, 1)

    def forward(self, x):
        return self.net(x)

    def training_step(self, x):
        return (self(x) - x[:, :1].square()).square().mean()

    def validation_step(self, x):
        self.rmse(self(x), x[:, :1].square())
        self.log_dict({"val/rmse": self.rmse, "val/loss": self.training_step(x)})

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 50)]

class WearTask(LightningTask):
    headline_metric, headline_direction = "val/rmse", "min"

    def model(self):
        return Wear()

    def data(self, node):
        rows = torch.load(node.data_directory / "rows.pt")
        return [DataLoader(each, 8, num_workers=1) for each in (rows[20:], rows[:20])]
"""


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore")
def test_a_release_has_the_metrics_that_lightning_gives_for_its_weights(tmp_path):
    (file := tmp_path / "wear.py").write_text(TASK)
    (options := tmp_path / "job.toml").write_text("evaluation_nodes = 2")
    rows = torch.rand(400, 3, generator=torch.Generator().manual_seed(0))
    fleet, cars = Production(tmp_path), {"van": rows, "bus": 3 * rows}
    try:
        fleet.start()
        fleet.run("publisher", "create", "anna")
        for car, own in cars.items():
            settings = fleet.enrol(car)
            (data := tmp_path / car / "state" / car / "data").mkdir(parents=True)
            torch.save(own, data / "rows.pt")
            fleet.spawn(car, "vehicle", "--config", str(settings))
        fleet.run("job", "create", "wear", str(options), "--task", str(file), "--start")
        wait_until(lambda: fleet.json("job", "status", "wear")["best"], "a best version")
        fleet.run("job", "stop", "wear")
        wait_until(lambda: fleet.json("job", "status", "wear")["state"] == "stopped", "the stop")
        fleet.run("release", "create", "wear")
        wait_until(lambda: find_release(data.parent / "releases" / "wear"), "the release")
    finally:
        fleet.stop()

    released, names = find_release(data.parent / "releases" / "wear"), runpy.run_path(str(file))
    (module := names["Wear"]()).setup("fit")
    module.load_state_dict(load_file(released.path / "model.safetensors"))
    held_out = names["DataLoader"](torch.cat([own[:20] for own in cars.values()]), 8)
    (expected,) = names["L"].Trainer(logger=False, accelerator="cpu").validate(module, held_out)
    assert released.manifest["metrics"] == pytest.approx(expected, rel=1e-4)
    session = onnxruntime.InferenceSession(released.path / "model.onnx")
    (outputs,) = session.run(None, {"x": rows.numpy()})
    assert outputs == pytest.approx(module(rows).detach().numpy(), abs=1e-5)
