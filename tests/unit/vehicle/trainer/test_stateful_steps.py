"""A bad example costs one batch, also if a step has many batches or keeps state of its own."""

from math import nan
from types import SimpleNamespace

import pytest
import torch
from structlog.testing import capture_logs
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from hetertrain import Node, Task
from hetertrain._task.buffer_copy import BufferCopy
from hetertrain_core.base.errors import TrainError
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.exported import torch_script
from tests.support.tasks.scripts.image_classifier import ImageClassifier

ROWS = torch.rand(1600, 3, generator=torch.Generator().manual_seed(0))
GOOD = list(ROWS.split(4))
RAISES, BAD_LOSS, BAD_GRADIENT = -1.0, -2.0, -3.0
FAULTS = [(0, nan), (2, RAISES), (2, BAD_LOSS), (2, BAD_GRADIENT)]


class Plain(Task):
    def __init__(self, data, **attributes):
        vars(self).update(attributes, data=data)

    def model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))

    def train_batches(self, _node):
        return self.data

    def examples(self, _node):
        return 1

    def predict(self, model, inputs):
        return model(inputs)

    def loss(self, model, batch):
        loss = (self.predict(model, batch[:, :2]) - batch[:, 2:]).square().mean()
        if RAISES in batch:
            raise IndexError("no such class")
        loss = loss * nan if BAD_LOSS in batch else loss
        return loss + (loss * 0).sqrt() if BAD_GRADIENT in batch else loss

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 0.01)

    def evaluate(self, _model, _node):
        return {}


class Accumulating(Plain):
    count = 32

    def draw(self, batches):
        return (next(batches) for _ in range(self.count))

    def local_step(self, model, optimizer, batches, _step):
        for batch in self.draw(batches):
            batch[:, :2] -= 0.5
            (loss := self.loss(model, batch)).backward()
        optimizer.step()
        return loss


class DrawingFirst(Accumulating):
    def draw(self, batches):
        return list(super().draw(batches))


class Summing(Plain):
    def local_step(self, model, optimizer, batches, _step):
        (loss := sum(self.loss(model, next(batches)) for _ in range(8))).backward()
        optimizer.step()
        return loss


class Scaled(Plain):
    count, scale, fused = 1, 256.0, False

    def optimizer(self, model):
        self.tools = {"scaler": torch.amp.GradScaler("cpu", self.scale)}
        return torch.optim.AdamW(model.parameters(), 0.01, fused=self.fused)

    def local_step(self, model, optimizer, batches, _step):
        scaler = self.tools["scaler"]
        for _ in range(self.count):
            scaler.scale(loss := self.loss(model, next(batches))).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        return loss

    def predict(self, model, inputs):
        return model(inputs).half().float()


class FusedAndAccumulating(Scaled):
    count, fused = 4, True


class Accelerated(Plain):
    def optimizer(self, model):
        from accelerate import Accelerator

        self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
        return self.accelerator.prepare(super().optimizer(model))

    def local_step(self, model, optimizer, batches, _step):
        for _ in range(4):
            with self.accelerator.accumulate(model):
                self.accelerator.backward(loss := self.loss(model, next(batches)))
                optimizer.step()
                optimizer.zero_grad()
        return loss


class Recurrent(Plain):
    def model(self):
        return nn.LSTM(2, 1)

    def memory(self, model):
        return vars(model)

    def predict(self, model, inputs):
        outputs, hidden = model(inputs, self.memory(model).get("hidden"))
        self.memory(model)["hidden"] = tuple(each.detach() for each in hidden)
        return outputs


class HiddenInTask(Recurrent):
    def memory(self, _model):
        return vars(self)


class HiddenInDict(Recurrent):
    def memory(self, _model):
        return vars(self).setdefault("states", {})


def data_with(places=(), fault=None):
    data = [each.clone() for each in GOOD]
    for place in places:
        data.insert(place, GOOD[0].clone())
        data[place][0, fault[0]] = fault[1]
    return data


def trained(task, steps, step=Trainer.step_skipping):
    trainer = Trainer(task, Node(id="car"))
    for _ in range(steps):
        step(trainer)
    return trainer


def assert_same(car, twin):
    torch.testing.assert_close(car.model.state_dict(), twin.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("task", "steps"),
    [
        *((each, 2) for each in (Accumulating, DrawingFirst, Summing)),
        *((each, 12) for each in (Scaled, FusedAndAccumulating, Recurrent)),
        pytest.param(Accelerated, 4, marks=pytest.mark.slow),
    ],
)
def test_the_model_is_exactly_as_if_the_bad_batches_were_not_there(task, steps, fault):
    car = trained(task(data_with([0, 6, 7, 12], fault)), steps)
    assert_same(car, trained(task(data_with()), steps, Trainer.step))
    assert car.pop_skipped()[0] == 4


@pytest.mark.parametrize("task", [HiddenInTask, HiddenInDict])
@pytest.mark.parametrize("place", [0, 3])
def test_a_hidden_state_in_the_task_does_not_keep_its_nan(task, place):
    assert_same(trained(task(data_with([place], FAULTS[0])), 6), trained(task(GOOD), 6))


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("count", "every"), [(32, 20), (64, 3)])
def test_a_long_step_trains_on_all_good_batches_among_many_bad_ones(count, every, fault):
    car = trained(Accumulating(data_with(range(1, 400, every), fault), count=count), 2)
    assert_same(car, trained(Accumulating(data_with(), count=count), 2))


def test_a_long_step_with_mostly_bad_batches_fails():
    places = [each for each in range(40, 900) if each % 4]
    with pytest.raises(TrainError, match="the latest: IndexError"):
        trained(Accumulating(data_with(places, (2, RAISES))), 4)


def test_the_example_that_a_scaler_would_hide_is_left_out_and_the_scale_stays():
    rows = ROWS[:128].clone()
    rows[50, 2] = BAD_GRADIENT
    trainer = trained(Scaled(DataLoader(rows, 32, shuffle=True)), 80)
    assert 0 < trainer.pop_skipped()[0] < 10
    assert trainer.task.tools["scaler"].get_scale() == Scaled.scale


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("task", [Scaled, FusedAndAccumulating])
@pytest.mark.parametrize("target", [1.0, 1e6])
def test_overflows_are_left_to_the_scaler_even_below_a_scale_of_one(task, target):
    data = [GOOD[0] * torch.tensor([1, 1, target])]
    car = trained(task(data, scale=2.0**20), 30)
    assert_same(car, trained(task(data, scale=2.0**20), 30, Trainer.step))
    assert car.task.tools["scaler"].get_scale() < 2.0**20 / target
    assert car.pop_skipped() == (0, "")


def test_a_private_job_keeps_a_usable_scale():
    task = Scaled(data_with(range(1, 100, 4), FAULTS[3]))
    trained(task, 60, lambda trainer: trainer.step_skipping(is_private=True))
    assert task.tools["scaler"].get_scale() == 1


def test_a_trial_names_the_batch_that_a_scaler_would_hide():
    with pytest.raises(TrainError, match=r"gradient.*finite"):
        trained(Scaled(data_with([2], FAULTS[3])), 3, Trainer.step_strictly)


def test_the_check_of_buffers_reads_no_single_value():
    class Reads(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
            self.count += operation is torch.ops.aten._local_scalar_dense.default
            return operation(*args, **(kwargs or {}))

    model = nn.Sequential(*(nn.BatchNorm1d(2) for _ in range(53)))
    model.register_buffer("mask", torch.tensor([0, -torch.inf], dtype=torch.float16))
    buffers = BufferCopy(model)
    with Reads() as reads, torch.autocast("cpu"):
        assert not buffers.spoiled()
    assert reads.count == 0
    model[30].running_var[1] = nan
    assert buffers.spoiled() == "running_var"


def test_a_meter_whose_average_is_the_steps_loss_does_not_keep_its_nan():
    (task := ImageClassifier()).train_set.tensors[0][7] = nan
    assert trained(task, 62).pop_skipped()[0] == 1


class Prefetching(Plain):
    def local_step(self, model, optimizer, batches, _step):
        self.batch = next(batches) if self.batch is None else self.batch
        loss, self.batch = self.loss(model, self.batch), next(batches)
        loss.backward()
        optimizer.step()
        return loss


@pytest.mark.variations
@pytest.mark.parametrize("fault", FAULTS)
def test_a_step_that_prefetches_gets_past_a_bad_batch_and_blames_no_sound_example(fault):
    rows = ROWS[:40].clone()
    rows[10, fault[0]] = fault[1]
    with capture_logs() as logs:
        trainer = trained(Prefetching(DataLoader(rows, 4), batch=None), 60)
    assert 0 < trainer.pop_skipped()[0] <= 7
    assert not [each for each in logs if each["event"] == "example_left_out"]


class Prepared(Accelerated):
    """Has one accelerator, and epochs that end within a step."""

    def __init__(self):
        from accelerate import Accelerator

        self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
        self.data = self.accelerator.prepare(DataLoader(ROWS[:40], 4))

    def optimizer(self, model):
        optimizer = Plain.optimizer(self, model)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        return self.accelerator.prepare(optimizer, scheduler)[0]


@pytest.mark.slow
def test_accelerate_accumulates_as_in_a_plain_loop_also_beside_another_trainer():
    twin = trained(task := Prepared(), 0)
    optimizer, batches = task.optimizer(twin.model), (b for _ in range(3) for b in task.data)
    for _ in range(6):
        task.local_step(twin.model, optimizer, batches, None)
    car, other = trained(Prepared(), 0), trained(Prepared(), 1)
    for _ in range(6):
        car.step_skipping()
        other.step_skipping()
    assert_same(car, twin)


@pytest.mark.slow
def test_an_accelerator_forgets_the_optimisers_that_were_replaced():
    trainer = trained(task := Prepared(), 1)
    for _ in range(3):
        trainer.reset_optimizer()
    assert len(task.accelerator._optimizers) == len(task.accelerator._schedulers) == 1


def test_arrays_and_records_are_repeated_as_they_were_before_the_task_changed_them():
    class Converting(Accumulating):
        def draw(self, batches):
            for batch in super().draw(batches):
                batch.rows = torch.from_numpy(batch.rows)
                yield batch.rows

    def run(data):
        return trained(Converting([SimpleNamespace(rows=each.numpy()) for each in data]), 1)

    assert_same(run(data_with([9], FAULTS[2])), run(data_with()))


class Paired(Scaled):
    """Its loss has no gradient for two equal batches, and its step freezes a layer for a while."""

    def local_step(self, model, optimizer, batches, step):
        was_trained = model[0].weight.requires_grad
        model[0].requires_grad_(False)
        loss = super().local_step(model, optimizer, zip(batches, batches, strict=True), step)
        model[0].requires_grad_(was_trained)
        return loss

    def loss(self, model, pair):
        first, second = (Plain.loss(self, model, each) for each in pair)
        return first + (first - second).square().sqrt()


def test_a_pair_of_batches_is_skipped_together_and_may_overflow():
    car = trained(Paired(data_with([4], FAULTS[1]), scale=2.0**22), 12)
    assert_same(car, trained(Paired(GOOD[:4] + GOOD[5:], scale=2.0**22), 12, Trainer.step))
    assert car.model[0].weight.requires_grad
    assert car.pop_skipped()[0] == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_scripted_layer_and_a_tasks_tensor_that_changes_in_place_are_rolled_back():
    class Centred(Plain):
        def model(self):
            self.centre = torch.zeros(2)
            return nn.Sequential(torch_script.script(nn.BatchNorm1d(2)), nn.Linear(2, 1))

        def predict(self, model, inputs):
            return model(inputs - self.centre.lerp_(inputs.mean(0), 0.1))

    assert_same(trained(Centred(data_with([2], FAULTS[0])), 4), trained(Centred(GOOD), 4))


def _replace_buffer(model):
    model[0].running_mean = torch.ones(2)


def _add_layer(model):
    model.append(nn.BatchNorm1d(2))


def _change_attribute(model):
    model.state["hidden"][0] = torch.ones(2)


@pytest.mark.parametrize("change", [_replace_buffer, _add_layer, _change_attribute, nn.Module.eval])
def test_a_renewed_copy_restores_what_has_changed_since_the_first(change):
    model = nn.Sequential(nn.BatchNorm1d(2))
    model.state = {"hidden": [torch.zeros(2)]}
    buffers = BufferCopy(model)
    change(model)
    model[0].running_var.add_(1)

    def state():
        tensors = [*model.buffers(), *model.state["hidden"]]
        return model.training, [each.tolist() for each in tensors]

    buffers.renew()
    before = state()
    for each in (*model.train().buffers(), *model.state["hidden"]):
        each.add_(7)
    buffers.restore()

    assert state() == before
