"""What a fleet does with any task also applies to a ``LightningTask``."""

import logging
import os
import signal
import warnings
from multiprocessing import active_children

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanSquaredError

from hetertrain import Node, metrics
from hetertrain._task import build_model, evaluate
from hetertrain._task.private import examine
from hetertrain_core.learning.batch_norm.layers import FIXED
from hetertrain_core.learning.moments import encode_summary, plan_summary, summary_size
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer, start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState
from tests.support.tasks.lightning_modules import (
    EPOCH,
    NODE,
    ROWS,
    loaders,
    scheduled,
    task_of,
    trained,
)

HALVING = scheduled(lambda optimizer, _: StepLR(optimizer, 1, 0.5))


def plateau(monitor="val/loss"):
    return scheduled(lambda o, _: ReduceLROnPlateau(o, "min", 0.5, 0, 0.9), monitor=monitor)


def order(trainer, steps, anchor=None, **fields):
    command = TrainCommand(steps=steps, **{"is_fresh": True} | fields)
    return carry_out_command(trainer, command, trainer.vector()[0], anchor, skips=True)


@pytest.mark.variations
@pytest.mark.parametrize("configure", [HALVING, plateau()])
def test_epochs_and_schedules_continue_over_ignitions_and_synchronisations(configure, tmp_path):
    hooks = {
        "configure_optimizers": configure,
        "on_train_epoch_start": lambda self: setattr(self, "outputs", []),
        "on_train_batch_end": lambda self, output, *_: self.outputs.append(output),
    }
    whole, seen = trained(16, **hooks), []
    for _ in range(4):
        trainer = start_trainer(type(whole.task), NODE, state := TrainerState(tmp_path), "")
        order(trainer, 2)
        order(trainer, 2)
        state.save_progress(trainer.progress, is_last=True)
        seen += trainer.model.seen
    assert seen == whole.model.seen
    assert trainer.schedules.rates == whole.schedules.rates < [0.05]
    assert len(whole.model.outputs) == 1


@pytest.mark.parametrize("is_replayed", [False, True])
def test_a_schedule_may_read_the_trainer_and_is_built_as_at_the_start(is_replayed):
    epochs = []

    def configure(self):
        epochs.append(self.current_epoch)
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        scheduler = LambdaLR(optimizer, lambda _: 0.5**self.trainer.current_epoch)
        scheduler.built = len(epochs) * is_replayed  # Changed settings lead to a replay.
        return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 2}]

    trainer = trained(2 * EPOCH + 2, configure_optimizers=configure)
    order(trainer, 1)
    assert (trainer.schedules.rates, epochs) == ([0.025], [0, 0])
    assert trainer.model.seen[-1] == (2, 2, 12)


def test_no_loader_keeps_its_workers_after_an_evaluation():
    pair = loaders()[0], loaders(num_workers=1, persistent_workers=True)[1]
    before = set(active_children())
    trained(data=lambda: pair).measure()
    assert set(active_children()) <= before


def test_the_extra_steps_of_a_long_turn_are_rewound():
    trainer = trained(8, configure_optimizers=HALVING)
    order(trainer, 12, is_fresh=False, is_extra=True)
    order(trainer, 1)
    assert (trainer.model.seen[-1], trainer.schedules.rates) == ((1, 3, 8), [0.05])


def test_training_outlasts_the_stated_length():
    configure = scheduled(lambda o, t: OneCycleLR(o, 0.1, t.max_steps), interval="step")
    trainer = trained(configure_optimizers=configure, options={"max_steps": 6})
    assert order(trainer, 12).skipped_batches == 0


def test_adam_starts_from_the_moment_of_the_fleet():
    distances = []
    for moment in (1e2, 1e4):
        trainer = trained(configure_optimizers=lambda self: torch.optim.Adam(self.parameters()))
        size, before = summary_size(plan_summary(trainer.layout.places)), trainer.vector()[0]
        summary = encode_summary(np.full(size, moment, np.float32))
        assert order(trainer, 8, version=1, moments=summary, moment_gain=1.0).moments
        distances.append(np.linalg.norm(trainer.vector()[0] - before))
    assert distances[0] > 2 * distances[1]


def test_fedprox_pulls_towards_the_anchor():
    trainer = trained()
    order(trainer, 1, trainer.vector()[0] + 1, proximal_mu=2.0)
    assert trainer.vector()[0] - trained(1).vector()[0] == pytest.approx(0.2, abs=1e-5)


def test_fixed_batch_norm_statistics_outlast_the_validation_after_an_epoch():
    layer = nn.BatchNorm1d(3)
    trainer = trained(build=lambda self: self.net.insert(0, layer), configure_optimizers=plateau())
    layer.num_batches_tracked.fill_(FIXED)
    order(trainer, EPOCH + 2)
    assert not layer.running_mean.any()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("configure", [HALVING, plateau()])
def test_a_private_job_trains_with_plain_sgd(configure):
    assert not examine(task_of(configure_optimizers=configure), NODE).obstacles
    base, integers = (trainer := trained(configure_optimizers=configure)).vector()
    delta, failure = private_delta(trainer, base, integers, steps=12, learning_rate=0.1)
    assert failure is None
    assert delta == pytest.approx(trained(12).vector()[0] - base)


@pytest.mark.parametrize("accumulated", [1, 2])
def test_a_bad_batch_leaves_no_trace_in_counters_or_logged_means(accumulated):
    rows = torch.cat([ROWS[:4], ROWS[:4] * torch.nan, ROWS[4:]])
    options, configure = {"accumulate_grad_batches": accumulated}, plateau("train_loss")
    trainer = trained(
        data=lambda: DataLoader(rows, 4), options=options, configure_optimizers=configure
    )
    assert order(trainer, 9).skipped_batches
    assert [index for _, index, _ in trainer.model.seen[:9]] == list(range(9))
    assert [each.best < 10 for each in trainer.schedules.found.values()] == [True]


@pytest.mark.parametrize("held_out", [None, DataLoader([]), DataLoader(ROWS[:, :2])])
def test_a_node_trains_on_without_usable_held_out_data(held_out):
    trainer = trained(11, data=lambda: (loaders()[0], held_out), configure_optimizers=plateau())
    assert (trainer.pop_skipped()[0], trainer.schedules.rates) == (0, [0.1])
    assert held_out or evaluate(trainer.task, trainer.model, NODE) == ({}, 0)


def test_data_is_read_once_for_each_node_and_again_when_it_has_changed():
    sizes = iter((8, 12, 20))
    trainer = trained(3, data=lambda: (DataLoader(ROWS[: next(sizes)], 4),) * 2)
    nodes = (NODE, Node(id="van")) * 2
    assert [evaluate(trainer.task, trainer.model, node)[1] for node in nodes] == [8, 12, 8, 12]
    order(grown := trainer.with_new_data(), 2)
    assert (grown.examples, grown.model.seen) == (20, [(1, 1, 3), (1, 2, 4)])


def test_rmse_has_the_statistics_that_the_fleet_pools():
    def validation_step(self, batch):
        self.rmse(self(batch[:, :3]), batch[:, 3])
        self.log("val/loss", self.rmse, on_step=True, on_epoch=True)

    trainer = trained(
        build=lambda self: self.add_module("rmse", MeanSquaredError(squared=False)),
        validation_step=validation_step,
    )
    trainer.measure()
    order(other := trainer.with_new_data(), 3)
    found = evaluate(trainer.task, other.model, NODE)[0]["val/loss"]
    expected = metrics.rmse(other.model(ROWS[18:, :3]), ROWS[18:, 3]).reading()
    assert found == pytest.approx(expected)
    assert found.statistic[:-8] == expected.statistic[:-8]


def test_loss_has_no_side_effects():
    trainer = trained()
    assert trainer.task.loss(trainer.model, ROWS) == trainer.model.error(ROWS)
    assert not trainer.model.seen


def test_nothing_is_printed_written_or_left_changed(tmp_path, monkeypatch, capfd, caplog):
    def state():
        handlers = [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)]
        flags = torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark
        return dict(os.environ), list(warnings.filters), handlers, flags, logger.level

    def report(self):
        self.logger.experiment.add_image("wear", ROWS)
        self.print(self.device)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        logger := logging.getLogger("lightning.pytorch"), "handlers", [caplog.handler]
    )
    torch.optim.SGD([torch.zeros(1)])  # The first optimiser makes PyTorch set a variable.
    before, trainer = state(), trained(2, on_validation_end=report)
    generator = torch.get_rng_state()
    trainer.measure()
    assert state() == before
    assert torch.equal(generator, torch.get_rng_state())
    assert (capfd.readouterr(), caplog.text, list(tmp_path.iterdir())) == (("cpu\n", ""), "", [])


@pytest.mark.parametrize("arrange", [lambda x: x, lambda x: (x,), lambda x: {"x": x}])
def test_an_uninitialised_example_input_is_usable_and_no_frozen_tensor(arrange):
    example = arrange(torch.full((1, 3), torch.nan))
    trainer = trained(build=lambda self: setattr(self, "example_input_array", example))
    torch.testing.assert_close(type(trainer.task)().inputs(), arrange(torch.zeros(1, 3)))
    assert not trainer.frozen


@pytest.mark.filterwarnings("ignore:.*pin_memory")
def test_a_model_from_the_cloud_is_set_up_when_it_meets_data():
    task = task_of(
        data=lambda: pl.LightningDataModule.from_datasets(*[TensorDataset(ROWS)] * 2),
        setup=lambda self, **_: setattr(
            self, "size", len(self.trainer.datamodule.val_dataloader())
        ),
        validation_step=lambda self, _: self.log("size", self.size),
    )
    assert evaluate(task, build_model(task, None), NODE) == ({"size": 29}, 29)


def test_the_module_may_come_from_a_checkpoint(tmp_path):
    source, task = (
        trained(3, on_load_checkpoint=lambda self, _: self.seen.append("loaded")),
        task_of(),
    )
    content = {"state_dict": source.model.state_dict(), "pytorch-lightning_version": pl.__version__}
    torch.save(content, file := tmp_path / "wear.ckpt")
    task.model = lambda: type(source.model).load_from_checkpoint(file)
    trainer = Trainer(task, NODE)
    assert (trainer.measure(), trainer.model.seen) == (source.measure(), ["loaded"])
