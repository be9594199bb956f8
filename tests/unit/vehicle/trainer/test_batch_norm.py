"""A trainer measures its batches and holds fixed statistics, however its model is written."""

from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain import Node, Task
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormWatch
from hetertrain_core.learning.batch_norm.layers import FIXED, layers_of
from hetertrain_core.learning.batch_norm.reports import WHILE_FIXED, decode_report
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_vehicle.dry_run.inspection import inspect_optimizer, inspect_steps
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.ordinary_models import Loads

BATCH = Loads().rows(3.0, 0)


class Scaled(Loads):
    def model(self, _node):
        return nn.Sequential(type(self).norm(4), nn.Linear(4, 1))

    def train_batches(self, _node):
        return [BATCH]


class ChannelsLast(nn.BatchNorm1d):
    def __init__(self, channels):
        super().__init__(channels)
        self.drop = nn.Dropout(0.0)

    def forward(self, rows):
        assert self.drop.training
        return self.drop(super().forward(rows.T[None]))[0].T


def pretrained(channels, **options):
    layer = nn.BatchNorm1d(channels, **options)
    layer.num_batches_tracked.fill_(375_272)
    return layer


def switching(task, model, *more):
    model.eval().train()
    return Task.local_step(task, model, *more)


def twice(task, *given):
    return sum(Task.local_step(task, *given) for _ in range(2))


def compiled(task, node):
    return torch.compile(Scaled.model(task, node), backend="eager")


def start(**members):
    return Trainer(type("Mine", (Scaled,), members)(), Node(id="car"))


def train(trainer, steps=2, counter=None, *, reports=True):
    vector, integers = trainer.vector()
    before, counters = vector.copy(), tuple(int(counter or each) for each in integers)
    command = TrainCommand(
        steps=steps, is_fresh=False, has_start=True, integers=counters, reports_batch_norm=reports
    )
    return carry_out_command(trainer, command, vector, skips=True), vector - before


def measured(trainer, steps=2, counter=None):
    content = train(trainer, steps, counter)[0].batch_norm
    return decode_report(content, layers_of(trainer.layout.places))


COMPILES = (pytest.mark.slow,)
HABITS = {
    "plain": {},
    "pretrained": {"norm": pretrained},
    "cumulative": {"norm": partial(nn.BatchNorm1d, momentum=None)},
    "pretrained, cumulative": {"norm": partial(pretrained, momentum=None)},
    "slow": {"norm": partial(nn.BatchNorm1d, momentum=0.01)},
    "not affine": {"norm": partial(nn.BatchNorm1d, affine=False)},
    "synchronised": {"norm": nn.SyncBatchNorm},
    "subclass": {"norm": ChannelsLast, "local_step": switching},
    "calls train": {"local_step": switching},
    "two batches": {"local_step": twice},
    "local weights": {"local": ("0.weight", "0.bias")},
    "compiled": pytest.param({"model": compiled, "local_step": switching}, marks=COMPILES),
}
habits = pytest.mark.parametrize("members", HABITS.values(), ids=list(HABITS))


@habits
def test_a_report_has_the_batches_statistics_and_changes_no_step(members):
    found = measured(trainer := start(**members))["0"]
    train(silent := start(**members), reports=False)

    assert found.mean == pytest.approx(BATCH[0].mean(0).numpy(), abs=1e-3)
    assert found.variance == pytest.approx(BATCH[0].var(0).numpy(), abs=0.05)
    assert np.array_equal(trainer.vector()[0], silent.vector()[0])


@habits
def test_fixed_statistics_are_used_and_kept_until_a_version_unfixes_them(members):
    train(trainer := start(**members))
    is_statistic = trainer.layout.buffers() > 0

    report, delta = train(trainer, counter=FIXED)

    assert report.integers == (FIXED,)
    assert report.batch_norm.startswith(WHILE_FIXED)
    assert not delta[is_statistic].any()
    assert delta[~is_statistic].all()
    assert train(trainer, counter=1)[0].integers[0] > 1


@pytest.mark.parametrize(
    "members",
    [
        {"local": ("0.*",)},
        {"shared": ("1.*",)},
        {"norm": lambda channels: nn.BatchNorm1d(channels).eval()},
        {"norm": lambda channels: nn.BatchNorm1d(channels).requires_grad_(False)},
        {"norm": partial(nn.BatchNorm1d, track_running_stats=False)},
        {"norm": partial(nn.BatchNorm1d, momentum=0.0)},
    ],
)
def test_nothing_is_reported_of_a_layer_whose_statistics_the_fleet_does_not_train(members):
    assert measured(start(**members)) == {}


def test_a_local_layer_goes_on_beside_a_fixed_one():
    def model(*_):
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1), nn.BatchNorm1d(1))

    train(trainer := start(model=model, local=("0.*",)), counter=FIXED)
    assert [each.num_batches_tracked for each in trainer.model[::2]] == [2, FIXED]


def test_statistics_stay_fixed_when_new_data_arrives_during_a_turn():
    train(trainer := start(), counter=FIXED)
    command, vector = TrainCommand(steps=2, is_fresh=False), trainer.vector()[0]
    assert carry_out_command(trainer.with_new_data(), command, vector, skips=True).integers == (
        FIXED,
    )


def test_statistics_stay_fixed_when_a_bad_batch_is_rolled_back():
    batches = [BATCH] * 3 + [(BATCH[0] * torch.nan, BATCH[1])] + [BATCH] * 9
    report, _ = train(start(train_batches=lambda *_: batches, local_step=switching), 6, FIXED)
    assert (report.integers, report.skipped_batches) == ((FIXED,), 1)


def test_neither_a_model_from_eval_mode_nor_a_copy_stays_held():
    def step(task, model, *more):
        copies.append(deepcopy(model))
        return Task.local_step(task, model, *more)

    copies, trainer = [], start(model=lambda *given: Scaled.model(*given).eval(), local_step=step)
    train(trainer, counter=FIXED)
    assert trainer.model[0].training
    assert copies[0].train()[0].training


def test_a_small_variance_is_measured_in_a_model_of_low_precision():
    small = [(0.1 * BATCH[0].bfloat16(), BATCH[1])]
    trainer = start(
        model=lambda *given: Scaled.model(*given).bfloat16(), train_batches=lambda *_: small
    )
    assert measured(trainer)["0"].variance == pytest.approx(BATCH[0].var(0).numpy() / 100, rel=0.1)


def test_running_statistics_that_a_faulty_car_has_made_huge_do_not_change_a_report():
    (trainer := start()).model[0].running_var.fill_(1e12)
    assert measured(trainer)["0"].variance == pytest.approx(BATCH[0].var(0).numpy(), rel=0.01)


def test_a_batch_that_is_not_finite_is_not_reported():
    batches = [(BATCH[0] * torch.nan, BATCH[1])] + [BATCH] * 9
    assert measured(start(train_batches=lambda *_: batches))["0"].mean[0] == pytest.approx(3, 0.1)


def test_reports_are_rare():
    trainer = start()
    assert [len(measured(trainer, steps)) for steps in (1, 1, 60, 2)] == [0, 1, 0, 1]


def test_three_unlike_cars_are_found_to_differ_although_each_has_adapted_its_running_means():
    batches = [[Loads().rows(load, 0)] for load in (-0.5, 0.0, 0.5)]
    cars = [start(train_batches=lambda *_, own=own: own) for own in batches]
    for car in cars:
        train(car, 60, reports=False)
    version, watch = (
        Checkpoint(1, *start().vector()),
        BatchNormWatch(layers_of(cars[0].layout.places)),
    )
    watch.begin("auto", version)

    for index, car in list(enumerate(cars)) * 4:
        car.batch_norms.restart()
        watch.add(f"car-{index}", 1, train(car)[0].batch_norm, version)
        decision = watch.decide(version)

    assert decision["0"][0][0] == pytest.approx(0, abs=0.1)


@habits
def test_with_fixed_statistics_values_are_sent_only_where_those_do_not_fit(members):
    assert measured(start(**members), counter=FIXED) == {"0": None}

    poisoned = start(**members)
    poisoned.batch_norms.modules["0"].running_var[1] = 160_000
    found = measured(poisoned, counter=FIXED)["0"]
    assert found.is_raw
    assert found.variance == pytest.approx(BATCH[0].var(0).numpy(), rel=0.01)


def test_after_trained_weights_only_the_first_fixed_layer_is_checked():
    def model(*_):
        layers = nn.Linear(4, 4), nn.BatchNorm1d(4), nn.BatchNorm1d(4), nn.Linear(4, 1)
        return nn.Sequential(*layers)

    for layer in (trainer := start(model=model)).model[1:3]:
        layer.running_var.fill_(160_000)
    found = measured(trainer, counter=FIXED)
    assert {name: each.is_raw for name, each in found.items()} == {"1": False}


def with_closure(task, model, optimizer, batches, _step):
    return optimizer.step(lambda: task.loss(model, next(batches)).backward() or 1.0)


def with_scaler(task, model, optimizer, batches, _step):
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(task.loss(model, next(batches))).backward()
    scaler.step(optimizer)
    return 1.0


@pytest.mark.parametrize("step", [Task.local_step, with_closure, with_scaler])
@pytest.mark.parametrize(("momentum", "fused"), [(0.0, True), (0.9, False)])
def test_a_gradient_of_sgd_moves_fixed_weights_by_a_bounded_share(step, momentum, fused):
    def optimizer(_task, model):
        return torch.optim.SGD(model.parameters(), 10.0, momentum, fused=fused)

    trainer = start(optimizer=optimizer, local_step=step)
    trainer.model[0].weight.data.fill_(5.0)
    norm = nn.utils.parameters_to_vector(trainer.model.parameters()).norm().item()
    moved = np.linalg.norm(train(trainer, 1, FIXED)[1]) / (1 - momentum)
    assert moved == pytest.approx(RECIPE.batch_norm.step_share * norm, rel=0.01)
    assert np.linalg.norm(train(trainer, 1, 1)[1]) > norm


@pytest.mark.parametrize(("mean", "share"), [(-1, 1), (-10, 0.02)])
def test_weights_on_inputs_with_an_offset_take_shorter_steps(mean, share):
    trainer = start(model=Loads.model)
    trainer.model[1].running_mean.fill_(mean)
    steps = np.abs(train(trainer, 1, FIXED)[1]) / 5e-3
    assert [steps[:64].max(), steps[-1]] == pytest.approx([share, 1], rel=0.05)


@pytest.mark.parametrize("name", ["RMSprop", "Adagrad", "Adadelta", "Adamax", "Adam", "SGD"])
@pytest.mark.parametrize("step", [Task.local_step, switching])
def test_the_dry_run_warns_of_optimisers_that_keep_each_vehicles_scale(name, step):
    kind = type("Renamed", (getattr(torch.optim, name),), {})
    trainer = start(optimizer=lambda _, model: kind(model.parameters(), 0.01), local_step=step)
    for found in (inspect_steps(trainer), inspect_optimizer(trainer.task, trainer.model)):
        assert [each.text.split()[0] for each in found] == [name] * (name not in ("Adam", "SGD"))
        assert all("Use Adam" in each.remedy and not each.is_error for each in found)
    assert not inspect_steps(trainer, is_private=True)
