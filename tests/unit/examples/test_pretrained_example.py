"""The pretrained example, with a small stand-in for timm and generated images."""

import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch import nn

from hetertrain._task import Node, write_tensors
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet
from tests.support.tasks.inspected import warnings_of
from tests.support.tasks.stripes import write_stripes

EXAMPLE = Path(__file__).parents[3] / "examples" / "pretrained"
make_data = runpy.run_path(str(EXAMPLE / "make_data.py"))["main"]


def create_model(name, *, pretrained, num_classes):
    assert (name, pretrained) == ("resnet18.a1_in1k", True)
    features = nn.Conv2d(3, 4, 4, 4), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(256, num_classes))


@pytest.mark.slow
def test_three_vehicles_train_it_to_an_onnx_file_that_scores_well(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "timm", SimpleNamespace(create_model=create_model))
    make_data([str(write_stripes(tmp_path)), str(data := tmp_path / "data")])
    for index in range(3):
        (data / f"car-{index + 1}").rename(data / f"vehicle-{index:03d}")
    task = {"task": str(EXAMPLE / "perception.py"), "data_directory": data}
    plain = {"name": "example", "steps": 240, "evaluation_seconds": 60, "vehicles": [{"count": 3}]}
    scenario = parse_scenario(plain | {"learning": task | {"measures_on_nodes": True}})

    fleet = SimulatedFleet(scenario, 1, tmp_path, is_checked=False)
    result, last = fleet.run(), fleet.cloud.driver.machine.checkpoint
    model = fleet.lesson.task.model(None).eval()
    write_tensors(model, fleet.layout.unflatten(last.vector, last.integers))
    fleet.lesson.task.export(model, tmp_path)

    accuracy = runpy.run_path(str(EXAMPLE / "score.py"))["accuracy"]
    assert result.final(1) > 0.85
    assert accuracy(tmp_path / "model.onnx", data / "test.npz") > 0.85
    assert warnings_of(fleet.lesson.task, Node(id="car", data_directory=data / "vehicle-000")) == []


def test_a_folder_without_the_data_set_is_refused(tmp_path, capsys):
    with pytest.raises(SystemExit):
        make_data([str(tmp_path), str(tmp_path / "data")])
    assert "cannot read Fashion-MNIST" in capsys.readouterr().err
