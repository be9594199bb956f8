"""A regression whose export writes its graph by hand, and so quickly."""

import numpy as np
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task

WEIGHT = [[1.0, -2.0, 0.5]]


def make_rows(count, seed):
    """Return rows of three features and a noisy target."""
    random = np.random.default_rng(seed)
    features = random.normal(size=(count, 3))
    targets = features @ np.array(WEIGHT).T + random.normal(scale=0.3, size=(count, 1))
    return np.hstack([features, targets]).astype(np.float32)


def write_sample(folder, count=400, seed=1):
    folder.mkdir(parents=True)
    np.save(folder / "rows.npy", make_rows(count, seed))
    return folder


def write_graph(file, weight):
    from onnx import TensorProto, helper, numpy_helper, save

    weight = np.asarray(weight, np.float32).T
    x = helper.make_tensor_value_info("input", TensorProto.FLOAT, ["batch", 3])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["batch", weight.shape[1]])
    nodes = [helper.make_node("MatMul", ["input", "w"], ["y"])]
    graph = helper.make_graph(nodes, "line", [x], [y], [numpy_helper.from_array(weight, "w")])
    save(helper.make_model(graph, ir_version=10, opset_imports=[helper.make_opsetid("", 20)]), file)


def quantise(file, calibration):
    from onnxruntime import quantization

    class Reader(quantization.CalibrationDataReader):
        feeds = iter([{"input": calibration}])

        def get_next(self):
            return next(self.feeds, None)

    kinds = dict.fromkeys(("activation_type", "weight_type"), quantization.QuantType.QUInt8)
    quantization.quantize_static(file, file, Reader(), **kinds)


class Line(Task):
    class Parameters(BaseModel):
        file: str = "int8"
        """int8, zeros (its calibration), or tflite."""

    headline_metric, headline_direction = "mae", "min"

    def model(self):
        model = nn.Sequential(nn.Linear(3, 1, bias=False))
        model[0].weight.data = torch.tensor(WEIGHT)
        return model

    def rows(self, node):
        own = make_rows(500, 9) if node is None else np.load(node.data_directory / "rows.npy")
        return torch.from_numpy(own)

    def train_batches(self, node):
        return self.rows(node).split(32)

    def examples(self, node):
        return len(self.rows(node))

    def loss(self, model, batch):
        return (model(batch[:, :3]) - batch[:, 3:]).abs().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)

    def evaluate(self, model, node):
        rows = self.rows(node)
        return {"mae": self.loss(model, rows).item(), "examples": len(rows)}

    def inputs(self):
        return torch.zeros(2, 3)

    def export(self, model, directory):
        if self.parameters.file == "tflite":
            (directory / "model.tflite").write_bytes(b"TFL3")
            return
        write_graph(file := directory / "model.onnx", model[0].weight.detach())
        quantise(file, make_rows(2000, 5)[:, :3] * (self.parameters.file != "zeros"))
