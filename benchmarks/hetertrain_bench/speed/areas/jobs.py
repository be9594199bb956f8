"""``job package``, and a job that the API creates from a package, with or without a grown model.

The model is a perceptron with 50 signals, 20 classes, and one or ten million weights. Each baseline
is a script that imports PyTorch, as the task's process does.
"""

from __future__ import annotations

import math
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from hetertrain._task.names import Names
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import HETERTRAIN, cost_of_command, cpu_with_children
from hetertrain_bench.speed.plane import admin_of, new_publisher
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.releases.packages.package_outline import Libraries
from hetertrain_core.releases.packages.packages import write_package
from hetertrain_core.storage.files import sha256_of

SIGNALS, CLASSES, UNITS = 50, 20, 1_000

_NETWORK = """
import torch
from torch import nn

def network():
    layers = nn.Linear({signals}, {units}), nn.Linear({units}, {units})
    return nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), nn.Linear({units}, {classes}))

def batch():
    return torch.randn(32, {signals}), torch.randint({classes}, (32,))
"""
_TASK = """
from hetertrain import Task

class Perceptron(Task):
    headline_metric = "loss"
    input_signals = [f"signal{{number}}" for number in range({signals})]
    output_classes = [f"class{{number}}" for number in range({classes})]

    def model(self):
        return network()

    def inputs(self):
        return torch.ones(2, {signals})

    def train_batches(self, node):
        return [batch() for _ in range(10)]

    def examples(self, node):
        return 320

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)

    def evaluate(self, model, node):
        return dict(loss=self.loss(model, batch()).item(), examples=32)
"""
_SAVE = """
import hashlib
from safetensors.torch import load_file, save_file

model = network()
{work}
save_file(model.state_dict(), "plain.safetensors")
hashlib.file_digest(open("plain.safetensors", "rb"), "sha256")
"""
_GROW = """
old, new = load_file("old.safetensors"), model.state_dict()
new["0.weight"].zero_()
for name, tensor in old.items():
    new[name][tuple(map(slice, tensor.shape))] = tensor
model(batch()[0])
"""
_EXPORT = """
import onnxruntime, zipfile

inputs = batch()[0]
axes = ({0: torch.export.Dim("batch")},)
torch.onnx.export(model.eval(), (inputs,), "plain.onnx", dynamic_shapes=axes, input_names=["x"])
found = onnxruntime.InferenceSession("plain.onnx").run(None, {"x": inputs.numpy()})[0]
torch.testing.assert_close(torch.tensor(found), model(inputs), atol=1e-4, rtol=0)
with zipfile.ZipFile("plain.zip", "w") as archive:
    archive.write("task.py")
"""


def _package(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    """Both sides build the model, export it, and compare the file's outputs with the model's."""
    folder = bench.directory
    _write_programs(bench, factor, _EXPORT)
    new_publisher(folder)
    words = HETERTRAIN, "job", "package", "fleet", "--task", "task.py", "--output", "dist"
    ours = cost_of_command(*words, directory=folder, environment={"XDG_CONFIG_HOME": str(folder)})
    return ours, cost_of_command(sys.executable, "plain.py", directory=folder)


def _create(bench: Bench, factor: int, *, grows: bool) -> tuple[Cost, Cost]:
    """A grown model has one more signal and one more class than the uploaded one."""
    folder, units = bench.directory, _write_programs(bench, factor, _GROW * grows)
    files = {"package": folder / "package"}
    code = {"task.py": folder / "task.py"}
    write_package(files["package"], code, Libraries(), new_publisher(folder))
    if grows:
        files["initial_model"] = _write_old_model(folder / "old.safetensors", units)
    digests = {key: sha256_of(path) for key, path in files.items()}
    with admin_of(folder, 0) as (client, _):

        def create() -> None:
            for key, path in files.items():
                address = url_path("files", digests[key])
                client.put(address, content=path.read_bytes()).raise_for_status()
            body = {"name": "fleet", "specification": digests}
            job = client.post("/jobs", json=body).raise_for_status().json()
            assert not grows or job["conversion"]["is_verified"], "else it would cost less"

        ours = cpu_with_children(create)
    return ours, cost_of_command(sys.executable, "plain.py", directory=folder)


def _write_programs(bench: Bench, factor: int, work: str) -> int:
    """Write ``task.py`` and ``plain.py``; return the width of the model's layers."""
    units = round(bench.choose(UNITS, 30) * math.sqrt(factor))
    sizes = {"signals": SIGNALS, "classes": CLASSES, "units": units}
    network = _NETWORK.format(**sizes)
    (bench.directory / "task.py").write_text(network + _TASK.format(**sizes), "utf-8")
    (bench.directory / "plain.py").write_text(network + _SAVE.format(work=work), "utf-8")
    return units


def _write_old_model(path: Path, units: int) -> Path:
    random, tensors = np.random.default_rng(0), {}
    shapes = {0: (units, SIGNALS - 1), 2: (units, units), 4: (CLASSES - 1, units)}
    for layer, shape in shapes.items():
        tensors[f"{layer}.weight"] = random.standard_normal(shape, np.float32) / shape[1] ** 0.5
        tensors[f"{layer}.bias"] = np.zeros(shape[0], np.float32)
    signals = tuple(f"signal{number}" for number in range(SIGNALS - 1))
    classes = tuple(f"class{number}" for number in range(CLASSES - 1))
    save_file(tensors, path, Names(signals, ("",) * len(signals), classes).metadata())
    return path


CASES = (
    *with_tenfold("package", _package),
    *with_tenfold("create", lambda bench, factor: _create(bench, factor, grows=False)),
    *with_tenfold("grow", lambda bench, factor: _create(bench, factor, grows=True)),
)
