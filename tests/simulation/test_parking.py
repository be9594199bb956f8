"""The parked vehicles of a large simulated fleet cost disk, not memory."""

import gc
import weakref
from dataclasses import replace

import pytest
import torch
from torch import nn

from hetertrain import Task
from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.sim import garage
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, simulate
from hetertrain_vehicle.worker.local_model import LocalModel

MODELS = weakref.WeakSet()


class Personal(Task):
    """Depends on a personal tensor, its position in the data, and the global generator."""

    local = ("1.bias",)

    def model(self):
        MODELS.add(model := nn.Sequential(nn.Dropout(), nn.Linear(8, 1)))
        return model

    def examples(self, node):
        return int(100 * float(node.labels.get("arrived", 1)))

    def train_batches(self, _node):
        return torch.utils.data.DataLoader(torch.eye(8)[:7])

    def loss(self, model, batch):
        return (model(batch) - 1).square().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)

    def evaluate(self, model, _node):
        return {"loss": self.loss(model, torch.eye(8)).item()}


def scenario(cars=None, **learning):
    schedule = {"minutes_a_day": 1, "trips_a_day": 3, "hours": (0, 0.1)}
    group = {"count": 3, "step_seconds": (1, 2), "schedule": schedule} | (cars or {})
    learning = {"task": f"{__name__}:Personal", "measures_on_nodes": True} | learning
    plain = {"name": "parking", "seconds": 400, "evaluation_seconds": 70, "pacing": "fixed"}
    return parse_scenario(plain | {"vehicles": [group], "learning": learning})


def make_large(monkeypatch, disk):
    monkeypatch.setattr(garage, "MEMORY_BYTES", 0)
    monkeypatch.setattr(garage, "DISK", disk)
    monkeypatch.setattr(garage.Garage, "count_dropped", lambda _: None)  # It takes long.
    monkeypatch.delenv("TMPDIR", raising=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [
        scenario(),
        scenario(arrives=True),
        scenario({"crash_seconds": 20, "disk_loss": 0.3, "disk_seconds": (0.01, 1)}, task=None),
    ],
    ids=["personal", "arriving", "troubles"],
)
@pytest.mark.usefixtures("settles_soon")
def test_parking_changes_no_result_and_leaves_no_file(plan, monkeypatch, tmp_path):
    usual = simulate(plan, 1)
    make_large(monkeypatch, tmp_path)
    parked = simulate(plan, 1)
    assert usual.updates
    # The first run's writes may include Python's own caches.
    assert replace(parked, vehicles=usual.vehicles, bytes_written=usual.bytes_written) == usual
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_parked_car_has_no_model_and_no_file_in_memory(monkeypatch, tmp_path):
    def count():
        gc.collect()
        return len(MODELS), sum(type(each) is LocalModel for each in gc.get_objects())

    make_large(monkeypatch, tmp_path)
    fleet = SimulatedFleet(scenario(), 1, tmp_path, is_checked=False)
    before = count()
    assert fleet.run().updates
    assert count() == before
    assert not any(car.directory.exists() for car in fleet.vehicles)
    assert all(car.driver.uplink.state.node == car.name for car in fleet.vehicles)


def test_an_unusable_disk_is_named(monkeypatch, tmp_path):
    (file := tmp_path / "file").touch()
    make_large(monkeypatch, file)
    with pytest.raises(SettingsError, match="Set TMPDIR"):
        simulate(scenario(task=None), 1)
