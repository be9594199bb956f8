"""PyTorch as people write it: a trainer does what a plain loop would, or names the tensor."""

import copy
import itertools
from dataclasses import replace

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn
from torch.utils.data import DataLoader, Dataset

from hetertrain import Node, Task
from hetertrain._task import build_model, read_tensors
from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.learning.layout import WHOLE
from hetertrain_vehicle.trainer import changes, trainer_state
from hetertrain_vehicle.trainer.data import batches
from hetertrain_vehicle.trainer.trainer import Trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState

NODE = Node(id="car", labels={"weight": "7"}, start=1)
X = torch.linspace(-1, 1, 16).reshape(8, 2)


class Net(nn.Module):
    def __init__(self, order=("body", "head"), **parts):
        super().__init__()
        parts = {"body": nn.Linear(2, 4), "head": nn.Linear(4, 1)} | parts
        for name in (*order, *parts):
            setattr(self, name, parts[name])

    def forward(self, x):
        return self.head(self.body(x))


class Plain(Task):
    class Parameters(BaseModel):
        weight: float = 1.0

    def model(self, _node):
        return Net()

    def train_batches(self, _node):
        return [X]

    def examples(self, _node):
        return len(X)

    def loss(self, model, batch):
        return (model(batch) - 1).square().mean()

    def evaluate(self, _model, _node):
        return {}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05)


def task_with(base=Plain, **members):
    return type("Custom", (base,), members)()


def version_0(trainer):
    return trainer.layout.flatten(read_tensors(build_model(type(trainer.task)(), None)))


def order(trainer, steps=1, start=None):
    """Train as the agent orders it; return the vector."""
    if start is not None:
        trainer.load(*start)
    for _ in range(steps):
        trainer.step()
    trainer.write(vector := np.empty(trainer.layout.size, np.float32))
    return vector


def is_covered(trainer, name):
    (place,) = (each for each in trainer.layout.places if each.name == name)
    return trainer.covers[0] <= place.start < trainer.covers[1]


class Averaged(Plain):
    ORDER = ("body", "head", "teacher")

    def model(self, _node):
        return Net(self.ORDER, teacher=nn.Linear(4, 1).requires_grad_(False))

    def local_step(self, model, optimizer, data, step):
        loss = super().local_step(model, optimizer, data, step)
        model.teacher.weight.data.lerp_(model.head.weight.data, 0.5)
        return loss


@pytest.mark.parametrize("names", list(itertools.permutations(Averaged.ORDER)))
def test_a_teacher_is_sent_whatever_the_order_of_attributes(names):
    trainer = Trainer(task_with(Averaged, ORDER=names), NODE)
    order(trainer)
    assert is_covered(trainer, "teacher.weight")
    assert is_covered(trainer.with_new_data(), "teacher.weight")


class Unfreezing(Plain):
    def model(self, _node):
        body = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Dropout(0.1))
        return Net(body=body.requires_grad_(False).eval())

    def local_step(self, model, optimizer, data, step):
        model.body.requires_grad_(step.version >= 3)
        return super().local_step(model, optimizer, data, step)


def test_a_backbone_is_sent_and_in_training_mode_from_when_it_is_unfrozen():
    trainer = Trainer(Unfreezing(), NODE)
    vector, integers = version_0(trainer)
    order(trainer, 2, (vector + 0.01, integers))
    assert not is_covered(trainer, "body.0.weight")
    assert not any(each.training for each in trainer.model.body)
    trainer.version = 3
    order(trainer)
    order(trainer)
    assert trainer.covers == WHOLE
    assert all(each.training for each in trainer.model.body)


def test_training_a_tensor_that_is_not_shared_is_refused_by_name():
    trainer = Trainer(task_with(Averaged, shared=("body.*", "head.*")), NODE)
    with pytest.raises(TrainError, match=r"'teacher\.weight'.*'shared'"):
        order(trainer)


def test_a_frozen_backbone_is_read_only_each_time_the_steps_have_doubled(monkeypatch):
    def model(_self, _node):
        return Net(body=nn.Sequential(nn.Linear(2, 8192), nn.Linear(8192, 4)))

    trainer, sizes = Trainer(task_with(model=model, shared=("head.*",)), NODE), []
    checksum = changes._checksum
    monkeypatch.setattr(changes, "_checksum", lambda t: sizes.append(t.numel()) or checksum(t))
    for _ in range(32):
        order(trainer)
    assert sizes.count(4 * 8192) == 6


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("part", [(0, 0), (slice(1, 2), 1), 1, (slice(None), 1), ...])
def test_a_change_shows_in_any_kind_of_tensor(dtype, part):
    model = nn.Module()
    model.register_buffer("table", torch.zeros(3, 3, dtype=dtype)[part])
    found = changes.Changes(model, ["table"], ())
    model.table.data[(-1,) * model.table.dim()] = 1
    found.poll(1)
    assert found.names == {"table"}


def restarted(trainer, folder, parameters="{}"):
    """Return the trainer of the next trip."""
    state = TrainerState(folder)
    state.save_personal(trainer.personal, is_last=True)
    state.save_position(trainer.position, "files")
    node = replace(trainer.node, start=trainer.node.start + 1)
    after, state = Trainer(type(trainer.task)(), node), TrainerState(folder)
    after.restore(state.load_personal(after.task, after.model))
    after.position = state.load_position("files")
    return after.with_parameters(parameters)


def test_a_local_teacher_survives_a_restart(tmp_path):
    trainer = Trainer(task_with(Averaged, local=("teacher.*",)), NODE)
    order(trainer)
    assert torch.equal(
        restarted(trainer, tmp_path).model.teacher.weight, trainer.model.teacher.weight
    )


class FocalLoss(nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.register_buffer("pos", weight)


class Weighted(Plain):
    NAME = "criterion.pos_weight"

    def weight(self, _node):
        return self.parameters.weight

    def model(self, node):
        weight, model = torch.tensor([self.weight(node)]), Net()
        if "." not in self.NAME:
            model.register_buffer(self.NAME, weight)
        elif self.NAME.endswith("pos"):
            model.criterion = FocalLoss(weight)
        else:
            model.criterion = nn.BCEWithLogitsLoss(pos_weight=weight)
        return model


def from_label(_self, node):
    return 1.0 if node is None else float(node.labels["weight"])


LOSS_WEIGHTS = ["criterion.pos_weight", "criterion.pos", "class_weights"]


@pytest.mark.variations
@pytest.mark.parametrize(
    ("name", "is_local"), [*itertools.product(LOSS_WEIGHTS, (False, True)), ("costs", True)]
)
def test_a_changed_loss_weight_takes_effect_also_after_a_restart(name, is_local, tmp_path):
    task = task_with(Weighted, NAME=name, local=(name,) * is_local)
    trainer = Trainer(task, NODE).with_parameters('{"weight": 2}')
    start = trainer.vector()
    order(trainer, start=start)
    for after in (
        trainer.with_parameters('{"weight": 9}'),
        restarted(trainer, tmp_path, '{"weight": 9}'),
    ):
        order(after, start=start)
        assert after.model.get_buffer(name) == 9


@pytest.mark.parametrize("name", LOSS_WEIGHTS)
def test_a_vehicle_keeps_its_own_loss_weight_and_sends_nothing_of_it(name):
    trainer = Trainer(task_with(Weighted, NAME=name, weight=from_label), NODE)
    start = version_0(trainer)
    sent = trainer.layout.unflatten(order(trainer, start=start), start[1])
    assert (trainer.model.get_buffer(name), sent[name]) == (7, 1)


def test_a_loss_weight_that_a_release_saved_as_personal_is_built_anew(tmp_path):
    np.savez(tmp_path / trainer_state.PERSONAL, **{f"/{Weighted.NAME}": np.float32([2])})
    task = task_with(Weighted, local=("criterion.*",))
    assert TrainerState(tmp_path).load_personal(task, task.model(None)) == {}


@pytest.mark.parametrize(
    ("members", "parameters"), [({"weight": from_label}, "{}"), ({}, '{"weight": 9}')]
)
def test_another_buffer_that_a_version_would_overwrite_is_refused_by_name(members, parameters):
    trainer = Trainer(task_with(Weighted, NAME="scale", **members), NODE).with_parameters(
        parameters
    )
    with pytest.raises(TaskError, match=r"buffer 'scale'.*'local'"):
        order(trainer, start=version_0(trainer))


def test_a_buffer_of_the_initial_model_is_loaded():
    trainer = Trainer(task_with(Weighted, NAME="scale"), NODE)
    vector, integers = version_0(trainer)
    order(trainer, start=(vector + 0.5, integers))
    assert trainer.model.scale == 1.5


def test_a_buffer_of_a_loss_that_training_changes_is_merged():
    def loss(self, model, batch):
        model.criterion.pos += 1
        return Plain.loss(self, model, batch)

    trainer = Trainer(task_with(Weighted, NAME="criterion.pos", loss=loss), NODE)
    vector, integers = version_0(trainer)
    assert order(trainer, start=(vector, integers))[-1] == 2
    vector[-1] = 10
    assert order(trainer, start=(vector, integers))[-1] == 11


class Rows(Dataset):
    def __init__(self, count=10):
        self.count, self.read = count, []

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        self.read.append(index)
        return index


class Stream:
    def __iter__(self):
        return iter(range(10))


class Reading(Plain):
    """Trains nothing, and reports its batch as the loss."""

    def local_step(self, _model, _optimizer, data, _step):
        batch = next(data)
        return float(batch[-1] if isinstance(batch, tuple) else batch)


@pytest.mark.variations
@pytest.mark.parametrize(
    "data",
    [
        lambda: DataLoader(Rows()),
        lambda: DataLoader(Rows(), batch_size=None),
        Stream,
        lambda: itertools.cycle(range(10)),
        lambda: ((torch.rand(2), row) for row in itertools.cycle(range(10))),
    ],
)
def test_data_in_order_goes_on_over_restarts_and_reloads(data, tmp_path):
    trainer, seen = Trainer(task_with(Reading, train_batches=lambda *_: data()), NODE), []
    for trip in range(8):
        seen += [trainer.step() for _ in range(2 + trip % 2)]
        trainer = trainer.with_new_data() if trip % 3 == 2 else restarted(trainer, tmp_path)
    assert seen == [*range(10), *range(10)]


def test_a_loader_with_a_fixed_seed_reaches_all_its_rows(tmp_path):
    def loader(*_):
        return DataLoader(Rows(), shuffle=True, generator=torch.Generator().manual_seed(5))

    trainer, seen = Trainer(task_with(Reading, train_batches=loader), NODE), set()
    for _ in range(15):
        seen |= {trainer.step(), trainer.step()}
        trainer = restarted(trainer, tmp_path)
    assert len(seen) == 10


def test_a_loader_reads_no_row_that_it_skips():
    rows = Rows(10**6)
    trainer = Trainer(task_with(Reading, train_batches=lambda *_: DataLoader(rows)), NODE)
    trainer.position = batches.ReadPosition(900_000)
    trainer.step()
    assert rows.read == [900_000]


def test_a_generator_with_a_new_order_skips_nothing(tmp_path):
    def generator(_self, node):
        return itertools.count(100 * node.start)

    trainer = Trainer(task_with(Reading, train_batches=generator), NODE)
    trainer.step()
    assert restarted(trainer, tmp_path).step() == 200


def test_skipping_ends_at_its_deadline_and_the_next_start_begins_anew(monkeypatch, tmp_path):
    trainer = Trainer(task_with(Reading, train_batches=lambda *_: itertools.count()), NODE)
    trainer.position = batches.ReadPosition(10**15)
    monkeypatch.setattr(batches, "SKIP_SECONDS", -1)
    assert [trainer.step(), trainer.step()] == [1, 2]
    assert restarted(trainer, tmp_path).step() == 0


def test_a_trip_writes_its_position_about_once_a_minute(monkeypatch, tmp_path):
    writes, state = [], TrainerState(tmp_path)
    monkeypatch.setattr(trainer_state, "write_whole", lambda *_: writes.append(second))
    for second in range(2400):
        with monkeypatch.context() as patch:
            patch.setattr(trainer_state.time, "monotonic", lambda now=second: now)
            state.save_position(batches.ReadPosition(second + 1), "files")
    assert writes[:4] == [0, 1, 3, 7]
    assert len(writes) == 45


@pytest.mark.parametrize("content", [b"", b"\0\0", b"[1]", b'[Infinity, [], ""]', b'[-5, [], ""]'])
def test_a_damaged_position_is_the_beginning(content, tmp_path):
    (tmp_path / trainer_state.POSITION).write_bytes(content)
    assert TrainerState(tmp_path).load_position("") == batches.ReadPosition()


class Mastered(torch.optim.Optimizer):
    """Adam on copies of the weights."""

    def __init__(self, weights):
        self.weights = list(weights)
        self.copies = [each.detach().clone() for each in self.weights]
        super().__init__(self.weights, {})
        self.inner = torch.optim.Adam(self.copies, 0.01)

    @torch.no_grad()
    def step(self):
        for master, weight in zip(self.copies, self.weights, strict=True):
            master.grad = weight.grad
        self.inner.step()
        for master, weight in zip(self.copies, self.weights, strict=True):
            weight.copy_(master)


class Lookahead:
    def __init__(self, inner):
        self.inner, self.param_groups, self.zero_grad = inner, inner.param_groups, inner.zero_grad
        self.state = {w: {"slow": w.detach().clone()} for w in self.param_groups[0]["params"]}
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.inner.step()
        self.count += 1
        for weight, state in self.state.items() if self.count % 3 == 0 else ():
            weight.copy_(state["slow"].lerp_(weight, 0.5))


class Flattened(Plain):
    def optimizer(self, model):
        self.flat = nn.utils.parameters_to_vector(model.parameters()).detach()
        return torch.optim.SGD([self.flat], 0.01)

    def local_step(self, model, optimizer, data, _step):
        (loss := self.loss(model, next(data))).backward()
        self.flat.grad = torch.cat([each.grad.flatten() for each in model.parameters()])
        optimizer.step()
        nn.utils.vector_to_parameters(self.flat.clone(), model.parameters())
        return loss


class OwnAdam(torch.optim.Adam):
    pass


def with_optimizer(build):
    return task_with(optimizer=lambda _self, model: build(model.parameters()))


@pytest.mark.parametrize("build", [Mastered, lambda weights: OwnAdam(weights, 0.01)])
def test_an_optimiser_of_ones_own_trains_as_plain_adam_over_versions(build):
    plain = with_optimizer(lambda weights: torch.optim.Adam(weights, 0.01))
    results = []
    for trainer in (Trainer(plain, NODE), Trainer(with_optimizer(build), NODE)):
        vector, integers = version_0(trainer)
        results.append([order(trainer, 3, (vector + 0.2 * n, integers)) for n in range(4)])
    assert np.array_equal(*results)


@pytest.mark.parametrize(
    "task", [with_optimizer(lambda w: Lookahead(torch.optim.Adam(w, 0.001))), Flattened()]
)
def test_an_optimisers_copy_of_the_weights_does_not_undo_a_version(task):
    trainer = Trainer(task, NODE)
    _, integers = version_0(trainer)
    version = order(trainer, 4) + 0.3
    assert np.abs(order(trainer, 2, (version, integers)) - version).max() < 0.1


def test_the_gradients_of_a_second_optimiser_are_cleared():
    def optimizer(_self, model):
        return torch.optim.SGD(model.body.parameters(), 0.0)

    trainer = Trainer(task_with(optimizer=optimizer), NODE)
    trainer.step()
    first = trainer.model.head.bias.grad.clone()
    trainer.step()
    assert torch.equal(trainer.model.head.bias.grad, first)


def test_a_backbone_in_eval_mode_trains_and_what_is_fixed_on_purpose_stays():
    def model(_self, _node):
        body = nn.Sequential(nn.Linear(2, 4), nn.Dropout(0.1)).eval()
        teacher = copy.deepcopy(body).requires_grad_(False)
        return Net(body=body, teacher=teacher, norm=nn.BatchNorm1d(4).eval())

    trainer = Trainer(task_with(model=model), NODE)
    trainer.step()
    net = trainer.model
    assert (net.body[1].training, net.teacher[1].training, net.norm.training) == (
        True,
        False,
        False,
    )
