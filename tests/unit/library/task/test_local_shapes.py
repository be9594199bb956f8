"""``local`` tensors have other shapes on each node, and may change them with its data."""

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Node, Task
from hetertrain._arrays import layout_of_arrays
from hetertrain._task import build_model, layout_of
from hetertrain._task.private import examine
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.report import POOLED
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_vehicle.trainer.trainer import start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState

DIGEST = "85a9a57bc1c37b65"
"""Of ``Sensors``, as 0.3.0 computes and stores it."""
X = torch.tensor([[-1.0], [1.0]])


class Net(nn.Module):
    def __init__(self, count):
        super().__init__()
        self.count = count
        self.slope = nn.Parameter(torch.zeros(1))
        self.offsets = nn.Parameter(torch.zeros(count))
        self.shift = nn.Parameter(torch.zeros(1))
        self.register_buffer("order", torch.arange(count))

    def forward(self, x):
        return self.slope * x + self.offsets[self.order].view(1, self.count) + self.shift


class Sensors(Task):
    """Sensor i measures 2x + i. A node's file says how many it has."""

    local = ("offsets", "shift", "order")

    class Parameters(BaseModel):
        spare: int = 0

    def count(self, node):
        return int((node.data_directory / "count").read_text())

    def model(self, node):
        return Net(1 if node is None else self.count(node) + self.parameters.spare)

    def train_batches(self, node):
        return [2 * X + torch.arange(self.count(node))]

    def examples(self, node):
        return self.count(node)

    def loss(self, model, batch):
        return (model(X).view(batch.shape) - batch).square().mean()

    def evaluate(self, model, node):
        return {"mse": self.loss(model, self.train_batches(node)[0])}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.2, momentum=0.3)


def node_with(count, folder):
    folder.mkdir(exist_ok=True)
    (folder / "count").write_text(str(count))
    return Node(id=folder.name, data_directory=folder)


def started(count, folder, task=Sensors, steps=0):
    state = TrainerState(folder / "state")
    trainer = start_trainer(task, node_with(count, folder), state, "")
    for _ in range(steps):
        trainer.step()
    state.save_personal(trainer.personal, is_last=True)
    return trainer


def test_every_node_announces_the_jobs_stored_digest_and_nothing_of_its_own_shapes(tmp_path):
    job = layout_of(Sensors(), build_model(Sensors(), None))

    said = [started(count, tmp_path / str(count)).ready() for count in (1, 3, 7)]

    assert {job.digest} == {each.layout for each in said} == {DIGEST}
    assert {each.description for each in said} == {ModelDescription(job).to_bytes()}


@pytest.mark.parametrize("shared", [("*",), ("slope",)])
def test_a_tensor_outside_local_must_have_the_jobs_shape(tmp_path, shared, monkeypatch):
    monkeypatch.setattr(Sensors, "local", ("shift", "order"))
    monkeypatch.setattr(Sensors, "shared", shared)

    with pytest.raises(TaskError, match=r"'offsets'.*\(3,\).*\(1,\)"):
        FleetTask(f"{__name__}:Sensors", {}, 0, {}).trainer(node_with(3, tmp_path))


def test_a_task_that_builds_no_model_without_a_node_still_starts(tmp_path):
    class NeedsNode(Sensors):
        def model(self, node):
            return Net(self.count(node))

    assert started(1, tmp_path, NeedsNode).ready().layout == DIGEST


def test_a_restart_keeps_the_trained_tensors_and_evaluates_with_them(tmp_path):
    vector, _ = started(3, tmp_path, steps=60).vector()

    found = started(3, tmp_path).evaluate(TrainCommand(steps=0, is_fresh=False), vector)

    assert found.metrics["mse"] < 1e-4


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("before", "after"), [(3, 4), (3, 1)])
def test_only_a_tensor_that_new_data_resizes_begins_again(tmp_path, restarts, before, after):
    old = started(before, tmp_path, steps=20)

    node_with(after, tmp_path)
    new = started(after, tmp_path) if restarts else old.with_new_data()

    assert new.model.offsets.tolist() == [0] * after
    assert new.model.shift == old.model.shift != 0
    assert new.ready().layout == DIGEST


def test_parameters_may_not_resize_a_nodes_tensors(tmp_path):
    """A trainer starts with the defaults, so each restart would lose what it has learnt."""
    with pytest.raises(TaskError, match="'local'"):
        started(3, tmp_path).with_parameters('{"spare": 1}')


def test_a_private_job_examines_the_task_with_the_samples_own_shapes(tmp_path):
    found = examine(Sensors(), node_with(3, tmp_path))

    assert (found.obstacles, found.warnings) == ((), ())


@pytest.mark.parametrize(("local", "fits"), [(("own",), True), ((), False)])
def test_a_loop_may_resize_the_arrays_that_it_declares_local(local, fits):
    job = layout_of_arrays({"w": np.zeros(2), "own": np.zeros(1)}, local=("own",))
    own = layout_of_arrays({"w": np.zeros(2), "own": np.zeros(5)}, local=local)

    assert (ModelDescription(job).mismatch(own, adapts=True) == "") is fits


@pytest.mark.slow
def test_the_fleet_and_the_references_of_try_train_each_nodes_own_tensors(tmp_path):
    nodes = tuple(node_with(2 + i, tmp_path / f"vehicle-00{i}") for i in range(2))
    task = f"{__name__}:Sensors"
    learning = {"task": task, "data_directory": tmp_path, "measures_on_nodes": True}
    plain = {"name": "sensors", "seconds": 6, "vehicles": [{"count": 2}], "learning": learning}
    references = References(
        task=task, nodes=nodes, on_nodes=True, seed=1, alone_steps=60, pooled_steps=150
    )

    fleet = simulate(parse_scenario(plain), 1)
    found = references.pooled() | references.alone(nodes[:1])

    assert fleet.final(1) < 1e-3
    assert [each.metrics["mse"] < 1e-3 for each in found[POOLED].best] == [True, True]
    own, other = (each.metrics["mse"] for each in found[nodes[0].id].best)
    assert (own, other) == pytest.approx((0, (0 + 1 + 4) / 3), abs=1e-3)
