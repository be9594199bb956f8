"""Classifies driving style for ``app.cpp``. ``Small`` exports it with 8-bit weights."""

import json

import torch
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import Task

SIGNALS = {"speed": "km/h", "acceleration": "m/s^2", "jerk": "m/s^3"}
CLASSES = ("calm", "normal", "aggressive")


def samples(node, name):
    rows = [*map(json.loads, (node.data_directory / f"{name}.jsonl").read_text().splitlines())]
    signals = torch.tensor([[row[signal] for signal in SIGNALS] for row in rows])
    return signals, torch.tensor([CLASSES.index(row["style"]) for row in rows])


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.head = torch.nn.Linear(3, 32), torch.nn.Linear(32, 3)

    def forward(self, signals):
        return self.head(self.hidden(signals / signals.new_tensor([70.0, 1.0, 1.0]) - 1).relu())


class Style(Task):
    headline_metric = "accuracy"
    input_signals, output_classes, onnx_outputs = SIGNALS, CLASSES, ("scores",)

    def model(self):
        return Network()

    def train_batches(self, node):
        return DataLoader(TensorDataset(*samples(node, "train")), 32, shuffle=True)

    def examples(self, node):
        return len(samples(node, "train")[1])

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01)

    @torch.no_grad()
    def evaluate(self, model, node):
        signals, styles = samples(node, "held_out")
        is_right = model(signals).argmax(1) == styles
        return {"accuracy": is_right.float().mean(), "examples": len(styles)}

    def inputs(self):
        return torch.zeros(2, len(SIGNALS))


class Small(Style):
    def export(self, model, directory):
        import onnx
        from onnxruntime import quantization

        super().export(model, directory)
        file = directory / "model.onnx"
        (loaded := onnx.load(file)).graph.ClearField("value_info")
        quantization.quantize_dynamic(loaded, file, weight_type=quantization.QuantType.QUInt8)
        (directory / "model.safetensors").unlink()  # The graph now contains its weights.
