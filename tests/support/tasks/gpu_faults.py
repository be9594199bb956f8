"""A classifier whose node's labels choose a fault that concerns its GPU. It can be packaged."""

import faulthandler
import os
import resource
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import Task

EXAMPLES, CLASSES, BAD_LABEL = 64, 3, 7
STEP_SECONDS = 0.1


class Faulty(Task):
    headline_metric, headline_direction = "loss", "min"

    def model(self, _node):
        return nn.Sequential(nn.Conv1d(1, 2, 3), nn.Flatten(), nn.Linear(4, CLASSES))

    def rows(self, *, is_bad=False):
        inputs = torch.randn(EXAMPLES, 1, 4, generator=torch.Generator().manual_seed(0))
        labels = inputs[:, 0, :CLASSES].argmax(1)
        if is_bad:
            labels[21] = BAD_LABEL
        return inputs, labels

    def train_batches(self, node):
        self.fault, self.device = node.labels.get("fault", ""), torch.device(node.device).type
        if node.id != "sample":
            os.write(1, f"training on {self.device}\n".encode())
        if self.fault == "data" and not (node.data_directory / "trip").exists():
            torch.cat([])
        inputs, labels = self.rows(is_bad=self.fault in ("label", "abort"))
        match node.labels.get("data", "shuffled"):
            case "list":
                return list(zip(inputs.split(8), labels.split(8), strict=True))
            case "generator":
                return self.drawn(inputs.to(node.device), labels.to(node.device))
            case "workers":
                is_pinned = self.device == "cuda"
                data = TensorDataset(inputs, labels)
                options = {"num_workers": 2, "persistent_workers": True, "pin_memory": is_pinned}
                return DataLoader(data, 8, shuffle=True, **options)
            case order:
                return DataLoader(TensorDataset(inputs, labels), 8, shuffle=order == "shuffled")

    def drawn(self, inputs, labels):
        while True:
            for chosen in torch.randperm(EXAMPLES).to(inputs.device).split(8):
                yield inputs[chosen], labels[chosen]

    def examples(self, _node):
        return EXAMPLES

    def loss(self, model, batch):
        inputs, labels = batch
        match getattr(self, "fault", ""):
            case "bug":
                raise ValueError("a bug")
            case "kernel" if self.device == "cuda":
                torch.histogram(inputs, 4)
            case "kernel" if self.device != "cpu":
                raise NotImplementedError(
                    "'aten::histogram' with arguments from the 'CUDA' backend"
                )
            case "abort":
                try:
                    nn.functional.cross_entropy(model(inputs), labels).item()
                except RuntimeError:  # As PyTorch does if it then frees pinned memory.
                    faulthandler.disable()
                    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
                    os.abort()
            case "memory":
                torch.empty(9 << 30, dtype=torch.uint8, device=inputs.device)
            case "slow":
                time.sleep(STEP_SECONDS)  # As a process does that waits for its kernels.
        return nn.functional.cross_entropy(model(inputs), labels)

    def evaluate(self, model, node):
        inputs, labels = self.rows(is_bad=node.labels.get("fault") == "held-out")
        device = next(model.parameters()).device
        with torch.no_grad():
            outputs = model(inputs.to(device)).to(device)
            return {"loss": float(nn.functional.cross_entropy(outputs, labels.to(device)))}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05)
