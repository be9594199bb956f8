"""A task that puts its model on a GPU passes the dry run, with its export."""

import pytest
import torch
from torch import nn

from hetertrain import Node, Task
from hetertrain._sandbox.dry_run import DryRun, run_dry_here
from hetertrain_vehicle.dry_run.stages import run_stages
from tests.support.sites.stand_in_gpu import machine_with
from tests.support.tasks.exported.own_exports import quantise

DEVICE, X = "gpu:0", torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


class Moved(Task):
    def model(self, _node):
        return nn.Linear(4, 1).to(DEVICE)

    def train_batches(self, _node):
        return [(X, X[:, :1])]

    def examples(self, _node):
        return len(X)

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0].to(DEVICE)), batch[1].to(DEVICE))

    def evaluate(self, model, _node):
        return {"mse": float((model(X.to(DEVICE)).cpu() - X[:, :1]).square().mean())}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

    def inputs(self):
        return torch.zeros(2, 4)


class Naming(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.scale = nn.Linear(4, 1), torch.ones(4, device=DEVICE) * 2

    def forward(self, x):
        return self.layer(x.to(DEVICE) * self.scale + torch.zeros(x.shape[0], 4, device=DEVICE))


class NamesItsDevice(Moved):
    def model(self, _node):
        return Naming().to(DEVICE)

    def inputs(self):
        return torch.zeros(2, 4).to(DEVICE)


class OwnExport(Moved):
    def export(self, model, directory):
        torch.onnx.export(
            model, (self.inputs().to(DEVICE),), directory / "model.onnx", dynamo=False
        )


class Quantised(Moved):
    def export(self, model, directory):
        super().export(model, directory)
        quantise(directory / "model.onnx")


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.filterwarnings("ignore")  # The exporter's.
@pytest.mark.parametrize("task", [Moved, NamesItsDevice, OwnExport, Quantised])
def test_a_model_on_a_gpu_is_exported_and_compared(tmp_path, capsys, task):
    name, node = f"{__name__}:{task.__name__}", Node(id="car")
    with machine_with("one"):
        found = run_dry_here(DryRun(task=name, code=None, scratch=tmp_path, node=node), run_stages)
    assert (found.task, found.failure) == (name, "")
    assert (
        "could not" in "".join(capsys.readouterr()),
        "likely cause is its quant" in repr(found),
    ) == (False, False)
