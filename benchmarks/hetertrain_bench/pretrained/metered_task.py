"""The task that ``bench models`` sends to real vehicles. Run as a program, it is the plain loop
that they are compared with: ``python -m MODULE DATA_FOLDER WIDTH STEP_SECONDS``.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

from hetertrain._task import Batch, Node, make_task
from hetertrain_bench.pretrained import resnet
from hetertrain_lab.digits import Images

DATA_FILE = "images.safetensors"
STEPS_FILE = "steps.count"
"""In the temporary folder. It grows by a byte with each step, which heartbeats report too late."""
HELD_OUT_IMAGES = 100


class MeteredResNet(resnet.FashionResNet):
    """Computes as a user's task would, with ordinary convolutions and PyTorch's default AdamW."""

    convolution = nn.Conv2d

    def images(self, node: Node) -> Images:
        """Read the vehicle's training images."""
        return _read(node, slice(HELD_OUT_IMAGES, None))

    def test_images(self, node: Node | None) -> Images:
        """Read the vehicle's held-out images."""
        assert node is not None, "the cloud evaluates no packaged task"
        return _read(node, slice(HELD_OUT_IMAGES))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Count the step, and compute its loss."""
        with Path(tempfile.gettempdir(), STEPS_FILE).open("ab") as file:
            file.write(b".")
        return super().loss(model, batch)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build AdamW."""
        return torch.optim.AdamW(model.parameters(), self.parameters.learning_rate)


def _read(node: Node, rows: slice) -> Images:
    assert node.data_directory is not None, "a real vehicle has one"
    tensors = load_file(node.data_directory / DATA_FILE)
    return Images(tensors["pixels"][rows], tensors["labels"][rows])


def _plain_loop(data: Path, width: int, step_seconds: float) -> None:
    torch.set_num_threads(1)
    task = make_task(MeteredResNet, {"width": width})
    optimizer = task.optimizer(model := task.model(None))
    for batch in task.train_batches(Node(id="plain", data_directory=data)):
        next_at = time.monotonic() + step_seconds
        optimizer.zero_grad()
        torch.autograd.backward(task.loss(model, batch))
        optimizer.step()
        time.sleep(max(0.0, next_at - time.monotonic()))


if __name__ == "__main__":
    _plain_loop(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
