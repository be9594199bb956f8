"""A ``LightningTask`` trains and validates as Lightning's own trainer does."""

import inspect

import lightning.pytorch as pl
import pytest
import pytorch_lightning
import torch
from torch import nn
from torch.optim import LBFGS, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, IterableDataset
from torchmetrics import MeanAbsoluteError, MeanSquaredError, MetricCollection, R2Score

from hetertrain._task.lightning.refusals import REFUSED_HOOKS
from hetertrain_core.base.errors import TaskError
from tests.support.plugins.marks import with_soak
from tests.support.tasks.dry_runs import dry_run
from tests.support.tasks.lightning_modules import (
    EPOCH,
    ROWS,
    Regression,
    by_lightning,
    loaders,
    scheduled,
    task_of,
    trained,
)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS[:18])


class Rows(pl.LightningDataModule):
    def setup(self, stage):
        self.stage, self.pair = stage, loaders()

    def train_dataloader(self):
        return self.pair[0]

    def val_dataloader(self):
        return self.pair[1]

    def on_after_batch_transfer(self, batch, _index):
        return batch * (2 if self.trainer.training else 3)


def plateau(optimizer, _trainer):
    return ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.5)


def halving(optimizer, _trainer=None):
    return StepLR(optimizer, 1, 0.5)


def form(arrange):
    return {"configure_optimizers": lambda self: arrange(Adam(self.parameters(), 0.05))}


def schedule(make, **config):
    return {"configure_optimizers": scheduled(make, **config)}


def add_layer(self, **_stage):
    if len(self.net) == 3:
        self.net.append(nn.Linear(1, 1))


def add_frozen_block(self):
    block = nn.Sequential(nn.BatchNorm1d(3), nn.Dropout())
    self.net.insert(0, block.requires_grad_(False).eval())


def add_block(self):
    self.net.insert(0, nn.Sequential(nn.BatchNorm1d(3)))


def add_metrics(self):
    self.scores = MetricCollection([MeanAbsoluteError(), MeanSquaredError(False), R2Score()])


def log_metrics(self, batch):
    self.scores.update(self(batch[:, :3]), batch[:, 3])
    self.log_dict(self.scores)
    self.log("worst", self.error(batch), reduce_fx="max")


def warm_up(self, _epoch, _index, optimizer, closure):
    self.optimizers().param_groups[0]["lr"] = 0.01 * (self.trainer.global_step + 1)
    optimizer.step(closure=closure)


def follow_validation(self):
    self.optimizers().param_groups[0]["lr"] = float(self.trainer.callback_metrics["val/loss"]) / 50


def add_shared_metrics(self):
    self.scores = MetricCollection({"a": MeanSquaredError(), "b": MeanSquaredError(False)})


def train_with_metrics(self, batch):
    self.log_dict(self.scores(self(batch[:, :3]), batch[:, 3]))
    return self.error(batch)


def log_at_end(self):
    self.log_dict(self.scores.compute())
    self.scores.reset()


CASES = {
    "metrics at the end": {
        "build": add_shared_metrics,
        "training_step": train_with_metrics,
        "validation_step": lambda self, rows: self.scores.update(self(rows[:, :3]), rows[:, 3]),
        "on_validation_epoch_end": log_at_end,
    },
    "old package": {"library": pytorch_lightning, **schedule(plateau, monitor="val/loss")},
    "list": form(lambda o: [o]),
    "two lists": form(lambda o: ([o], [halving(o), StepLR(o, 2)])),
    "tuple of a dict": form(lambda o: ({"optimizer": o, "lr_scheduler": halving(o)},)),
    "closure": {"configure_optimizers": lambda self: LBFGS(self.parameters(), 0.1, max_iter=2)},
    "every other step": schedule(halving, interval="step", frequency=2),
    "one cycle": schedule(
        lambda o, t: OneCycleLR(o, 0.1, t.estimated_stepping_batches), interval="step"
    )
    | {"options": {"accumulate_grad_batches": 2, "gradient_clip_val": 0.2}},
    "cosine": schedule(lambda o, t: CosineAnnealingLR(o, t.max_epochs)),
    "plateau of training": schedule(plateau, monitor="train_loss_epoch"),
    "plateau by step": schedule(plateau, monitor="train_loss", interval="step"),
    "rare validation": schedule(plateau, monitor="val/loss", frequency=2)
    | {"options": {"check_val_every_n_epoch": 2, "max_epochs": 5, "limit_val_batches": 2}},
    "scheduler hook": schedule(halving)
    | {"lr_scheduler_step": lambda self, *_: self.current_epoch and self.lr_schedulers().step()},
    "optimiser hook": {"optimizer_step": warm_up},
    "hook reads validation": {"on_train_epoch_end": follow_validation},
    "dict without index": {"training_step": lambda self, batch: {"loss": self.error(batch)}},
    "no loss": {"training_step": lambda self, batch, index: self.error(batch) if index else None},
    "epoch cut short": {"on_train_batch_start": lambda _, _batch, index: -(index == 4)},
    "setup": {"setup": add_layer},
    "configure_model": {"configure_model": add_layer},
    "frozen block": {"build": add_frozen_block},
    "block in eval mode": {"build": lambda self: add_block(self) or self.net[0].eval()},
    "eval mode from a hook": {
        "build": add_block,
        "on_train_start": lambda self: self.net[0].eval(),
    },
    "batch norm": {"build": lambda self: self.net.insert(0, nn.BatchNorm1d(3))},
    "metric objects": {"build": add_metrics, "validation_step": log_metrics},
    "bfloat16": {"options": {"precision": "bf16-mixed"}},
    "data module": {"data": Rows}
    | schedule(lambda o, t: StepLR(o, len(t.datamodule.train_dataloader())), interval="step"),
    "data sets": {
        "data": lambda: pl.LightningDataModule.from_datasets(Stream(), Stream(), batch_size=4)
    },
    "own loaders": {
        "data": lambda: None,
        "train_dataloader": lambda _: loaders()[0],
        "val_dataloader": lambda _: loaders()[1],
    },
    "stream": {"data": lambda: (DataLoader(Stream(), 4),) * 2} | schedule(halving),
    "several loaders": {
        "data": lambda: (dict(enumerate(loaders())), list(loaders())),
        "training_step": lambda self, batch: self.error(batch[0]) + self.error(batch[1]),
    },
}


@pytest.mark.variations
@pytest.mark.filterwarnings("error", "ignore:.*pin_memory")
@pytest.mark.parametrize("name", CASES)
def test_weights_and_metrics_equal_those_of_lightning(name):
    case = CASES[name] | {"options": {"max_epochs": 3} | CASES[name].get("options", {})}
    module, steps, metrics = by_lightning(task_of(**case), case.get("library", pl))
    trainer = trained(**case)
    while trainer.task.state_dict()["global_step"] < steps:
        trainer.step_skipping()
        if trainer.num_steps == 7:  # The fleet evaluates at any time.
            trainer.measure()
    torch.testing.assert_close(trainer.model.state_dict(), module.state_dict(), rtol=0, atol=0)
    assert trainer.model.seen == module.seen
    assert trainer.measure() == pytest.approx(metrics)


DRY = {
    *("metrics at the end", "old package", "plateau of training", "hook reads validation"),
    *("setup", "frozen block", "batch norm", "bfloat16", "data module", "several loaders"),
}
"""The cases that CI also takes through the dry run."""


@pytest.mark.variations
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", with_soak(CASES, *CASES.keys() - DRY))
def test_the_dry_run_warns_of_a_release_only_if_a_hook_scales_the_inputs(name, tmp_path, capsys):
    case = CASES[name] | {"options": {"max_epochs": 3} | CASES[name].get("options", {})}
    members = {"headline_metric": None, "inputs": lambda _: torch.zeros(2, 3)}
    members["headline_direction"] = "min"
    warnings = dry_run(type("Any", (type(task_of(**case)),), members), tmp_path)
    assert len(warnings) == (name == "data module")
    assert all("Rows.on_after_batch_transfer changes the model's inputs" in w for w in warnings)
    assert "release" not in capsys.readouterr().err


NOT_HOOKS = {
    *("all_gather", "clip_gradients", "freeze", "log", "log_dict", "lr_schedulers", "optimizers"),
    *("manual_backward", "print", "remove_ignored_hparams", "save_hyperparameters", "unfreeze"),
    *("toggle_optimizer", "toggled_optimizer", "untoggle_optimizer"),
    *("to_onnx", "to_tensorrt", "to_torchscript", "load_from_checkpoint", "from_datasets"),
}


def hooks_of(kind):
    names = {name for name, _ in inspect.getmembers(kind, callable) if name[0] != "_"}
    return names - NOT_HOOKS - set(dir(nn.Module) if kind is pl.LightningModule else ())


def spies(kind, own, calls):
    def spy(name):
        original = getattr(own, name, None) or getattr(kind, name)

        def hook(*arguments, **options):
            calls.append(name)
            return original(*arguments, **options)

        hook.__signature__ = inspect.signature(original)
        return hook

    names = hooks_of(kind) - {*REFUSED_HOOKS, "configure_sharded_model"}
    return {name: spy(name) for name in names}


class Complete(Regression):
    configure_optimizers = scheduled(halving)
    train_dataloader, val_dataloader, setup = Rows.train_dataloader, Rows.val_dataloader, Rows.setup


def outside_fit(names):
    return {n for n in names if "test" in n or "predict" in n or n == "on_load_checkpoint"}


def test_each_hook_of_a_module_runs_in_the_order_of_lightning():
    ours, theirs = [], []
    common = {"data": lambda: None, "options": {"max_epochs": 2}}
    by_lightning(task_of(**common, **spies(pl.LightningModule, Complete, theirs)))
    trained(2 * EPOCH, **common, **(hooks := spies(pl.LightningModule, Complete, ours)))
    assert set(ours) == set(theirs) == hooks.keys() - outside_fit(hooks)
    first, end = theirs.index("on_train_start"), theirs.index("prepare_data", 1)
    assert ours[ours.index("on_train_start") :] == theirs[first:end]


def test_the_former_name_of_configure_model_takes_effect():
    assert len(trained(configure_sharded_model=add_layer).model.net) == 4


def test_each_hook_of_a_data_module_runs():
    class Stateful(Rows):
        def state_dict(self):
            return {"fold": 1}

    hooks = spies(pl.LightningDataModule, Stateful, calls := [])
    trained(1, data=type("Spied", (Rows,), hooks))
    assert set(calls) == hooks.keys() - outside_fit(hooks)


@pytest.mark.variations
@pytest.mark.parametrize("name", REFUSED_HOOKS)
def test_each_other_hook_is_refused_by_name_unless_it_is_empty_or_ignored(name):
    hook = {name: lambda *_: pytest.fail("it has run")}
    for case in (hook, {"data": type("Wear", (Rows,), hook)}):
        with pytest.raises(TaskError, match=rf"Wear.{name} would never run.*ignored_hooks"):
            trained(**case)
    trained(EPOCH, ignored=(name,), **hook).measure()
    trained(**{name: lambda *_: None})
