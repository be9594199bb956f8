"""The dry run names what a vehicle's evaluation rests on and a release lacks, and nothing else."""

import copy
import re
import time
from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pandas as pd
import pytest
import torch
import torchmetrics
from sklearn.ensemble import BaggingRegressor
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain import LightningTask, Task
from hetertrain_vehicle.dry_run.inspection import rebuilt
from tests.support.plugins.marks import with_soak
from tests.support.tasks.dry_runs import dry_run

pytestmark = pytest.mark.filterwarnings("ignore")

Z = torch.randn(400, 3, generator=torch.Generator().manual_seed(1))
X, Y = 300 + 20 * Z, Z[:, 0] - Z[:, 1]
OTHER_MODEL = f"{rebuilt.OTHER_MODEL}: "


def scaled(x):
    return (x - 300) / 20


def loaders(x=Z, collate=None):
    parts = TensorDataset(x[:320], Y[:320]), TensorDataset(x[320:], Y[320:])
    return [DataLoader(part, 16, shuffle=len(part) > 99, collate_fn=collate) for part in parts]


class Plain(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.example_input_array = nn.Linear(3, 1), torch.zeros(2, 3)

    def forward(self, x):
        return self.net(x)[:, 0]

    def training_step(self, batch, _index):
        return nn.functional.mse_loss(self(batch[0]), batch[1])

    def validation_step(self, batch, _index):
        self.log("mae", nn.functional.l1_loss(self(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.1)


@pytest.fixture
def warned(tmp_path):
    def warned(module=Plain, data=loaders, headline="mae", **members):
        module = type("Mine", (module,), members)

        class Mine(LightningTask):
            headline_metric, headline_direction = headline, "min"

            def model(self):
                return module()

            def data(self, _node):
                return data()

        return dry_run(Mine, tmp_path)

    return warned


def figures_in(text):
    return [float(each) for each in re.search(r" is (\S+) .*?, and (\S+) ", text).groups()]


def scaling(_self, batch, *_):
    return [scaled(batch[0]), batch[1]]


def scaling_in_place(_self, batch, *_):
    batch[0].sub_(300).div_(20)
    return batch


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("change", [scaling, scaling_in_place])
@pytest.mark.parametrize(
    "hook", ["on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer"]
)
def test_scaling_in_a_transfer_hook_is_named_with_both_figures(warned, hook, change):
    def method(self, batch, *more):
        return batch if isinstance(batch, torch.Tensor) else change(self, batch, *more)

    (text,) = warned(data=lambda: loaders(X), **{hook: method})
    assert text.startswith(f"{OTHER_MODEL}Mine.{hook} changes the model's inputs")
    stated, released = figures_in(text)
    assert stated < 2 < 10 < released
    assert "Move that change into forward" in text


def test_a_data_module_s_hook_is_named(warned):
    class Rows(pl.LightningDataModule):
        on_after_batch_transfer = scaling

        def train_dataloader(self):
            return loaders(X)[0]

        def val_dataloader(self):
            return loaders(X)[1]

    (text,) = warned(data=Rows)
    assert text.startswith(f"{OTHER_MODEL}Rows.on_after_batch_transfer")


@dataclass
class Pair:
    x: torch.Tensor
    y: torch.Tensor


def pairs(rows):
    return Pair(*torch.utils.data.default_collate(rows))


def dicts(rows):
    return dict(zip("xy", torch.utils.data.default_collate(rows), strict=True))


CHANGING = {
    "a batch of the user's class": (X, pairs, lambda b: [scaled(b.x), b.y]),
    "a dict": (X, dicts, lambda b: [scaled(b["x"]), b["y"]]),
    "features of another shape": (Z.repeat(1, 2), None, lambda b: [b[0][:, :3].tanh(), b[1]]),
    "another order of channels": (Z, None, lambda b: [b[0].flip(1), b[1]]),
    "missing values": (Z.where(Z < 2, torch.nan), None, lambda b: [b[0].nan_to_num(), b[1]]),
}
HARMLESS = {
    "a conversion": (Z.double(), None, lambda b: [b[0].float(), b[1]]),
    "a dict": (Z, dicts, lambda b: [b["x"], b["y"]]),
    "a choice of columns": (Z.repeat(1, 2), None, lambda b: [b[0][:, :3], b[1]]),
    "scaled targets": (Z, None, lambda b: [b[0], b[1] / 2]),
    "a further target": (Z, None, lambda b: [*b, b[1].exp()]),
}


def with_hook(warned, x, collate, change):
    def on_after_batch_transfer(_self, batch, _index):
        return batch if isinstance(batch, torch.Tensor) else change(batch)

    return warned(data=lambda: loaders(x, collate), on_after_batch_transfer=on_after_batch_transfer)


@pytest.mark.variations
@pytest.mark.parametrize("case", CHANGING)
def test_any_change_of_the_inputs_in_a_hook_is_named(warned, case):
    (text,) = with_hook(warned, *CHANGING[case])
    assert text.startswith(f"{OTHER_MODEL}Mine.on_after_batch_transfer")


@pytest.mark.variations
@pytest.mark.parametrize("case", HARMLESS)
def test_a_hook_that_leaves_the_inputs_values_alone_gets_no_warning(warned, case):
    assert with_hook(warned, *HARMLESS[case]) == []


def test_augmentation_in_training_gets_no_warning(warned):
    def augment(self, batch, _index):
        noise = torch.randn(3, device=self.device) / 9
        return [batch[0] + noise, batch[1]] if self.trainer.training else batch

    assert warned(on_after_batch_transfer=augment) == []


class Alarm(Plain):
    """Counts the rows whose error exceeds a limit, which ``forward`` does not use."""

    def __init__(self):
        super().__init__()
        self.errors = []
        self.keep(0.0)

    def keep(self, limit):
        self.limit = limit

    def read(self):
        return self.limit

    def training_step(self, batch, _index):
        self.errors.append((errors := (self(batch[0]) - batch[1]).abs()).detach())
        return errors.square().mean()

    def on_train_epoch_end(self):
        self.keep(float(torch.cat(self.errors).quantile(0.8)))
        self.errors.clear()

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.log("alarms", ((self(batch[0]) - batch[1]).abs() > self.read()).float().mean())


def buffer(*, persistent):
    return lambda self, limit: self.register_buffer("limit", torch.tensor(limit), persistent)


def held_in(make, read):
    return {
        "keep": lambda self, limit: setattr(self, "limit", make(limit)),
        "read": lambda self: float(read(self.limit)),
    }


def fitted(make):
    return held_in(lambda limit: make().fit([[0]] * 9, [limit] * 9), lambda e: e.predict([[0]])[0])


KEPT = {
    "a deque": held_in(lambda limit: deque([limit]), max),
    "a long list": held_in(lambda limit: [limit] * 2000, max),
    "a series": held_in(lambda limit: pd.Series([limit]), max),
    "a pipeline": fitted(lambda: make_pipeline(StandardScaler(), Ridge())),
    "an ensemble": fitted(lambda: BaggingRegressor(Ridge(), 2, random_state=0)),
    "a float": {},
    "a tensor": {"keep": lambda self, limit: setattr(self, "limit", torch.tensor(limit))},
    "a NumPy number": {"keep": lambda self, limit: setattr(self, "limit", np.float32(limit))},
    "a buffer outside state_dict": {"keep": buffer(persistent=False)},
    "a dict": {
        "keep": lambda self, limit: vars(self).setdefault("limit", {}).update(high=limit),
        "read": lambda self: self.limit["high"],
    },
    "an object": {
        "keep": lambda self, limit: setattr(self, "limit", SimpleNamespace(high=limit)),
        "read": lambda self: self.limit.high,
    },
    "a submodule": {
        "keep": lambda self, limit: setattr(self.net, "limit", limit),
        "read": lambda self: self.net.limit,
    },
    "an attribute that is missing at first": {
        "keep": lambda self, limit: limit and setattr(self, "limit", limit),
        "read": lambda self: getattr(self, "limit", 0),
    },
}


@pytest.mark.variations
@pytest.mark.parametrize(
    "case", with_soak(KEPT, "a series", "an ensemble", "a NumPy number", "a dict")
)
def test_a_threshold_from_an_epoch_s_end_is_named_with_both_figures(warned, case):
    (text,) = warned(Alarm, **KEPT[case])
    assert text.startswith(f"{OTHER_MODEL}alarms is ")
    stated, released = figures_in(text)
    assert stated < 0.5 < released == 1
    assert re.search(r"the attribute (net\.)?limit, because .* \(register_buffer\)", text)


def test_a_threshold_from_the_validation_after_an_epoch_is_named(warned):
    hooks = {"on_validation_end": lambda self: self.keep(0.7), "on_train_epoch_end": lambda _: None}
    (text,) = warned(Alarm, **hooks)
    assert "the attribute limit" in text


def test_a_threshold_in_forward_is_named_even_if_no_metric_shows_it(warned):
    def forward(self, x):
        return self.net(x)[:, 0] - self.limit

    def validation_step(self, batch, _index):
        self.log("mae", (self.net(batch[0])[:, 0] - batch[1]).abs().mean())

    (text,) = warned(Alarm, forward=forward, validation_step=validation_step)
    assert text.startswith(f"{OTHER_MODEL}its output differs by up to")
    assert "the attribute limit," in text


@pytest.mark.variations
@pytest.mark.parametrize("headline", ["mae", "alarms"])
def test_a_threshold_in_a_buffer_gets_no_warning(warned, headline):
    assert warned(Alarm, headline=headline, keep=buffer(persistent=True)) == []


def test_a_hook_that_fails_at_an_epoch_s_end_is_named_before_any_vehicle_gets_there(warned):
    (text,) = warned(on_train_epoch_end=lambda self: self.logger.log_dir + "/plot.png")
    assert re.search("epoch.*TypeError", text)


class Annealed(Plain):
    beta = 0.0

    def on_train_batch_end(self, *_):
        self.beta += 0.1

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.log("val_loss", self.training_step(batch, index) + self.beta * self(batch[0]).std())
        self.log("beta", self.beta)
        self.log("latency", time.perf_counter() % 1e-3)


class Collecting(Plain):
    def on_fit_start(self):
        self.outputs, self.best, self.class_weights = [], torchmetrics.MinMetric(), torch.ones(1)

    def validation_step(self, batch, _index):
        self.outputs.append(self.class_weights * (self(batch[0]) - batch[1]).abs())

    def on_train_batch_end(self, outputs, *_):
        self.last = outputs["loss"]

    def on_validation_epoch_end(self):
        self.log("mae", mae := torch.cat(self.outputs).mean())
        self.log("best", self.best(mae))
        self.outputs.clear()


@pytest.mark.parametrize(("module", "headline"), [(Annealed, "val_loss"), (Collecting, "mae")])
def test_values_that_only_serve_the_scoring_get_no_warning(warned, module, headline):
    assert warned(module, headline=headline) == []


def test_scaling_by_a_learnt_attribute_before_forward_is_named_for_a_loss_too(warned):
    def validation_step(self, batch, _index):
        self.log("val_loss", (self(batch[0] - self.limit) - batch[1]).square().mean())

    (text,) = warned(Alarm, headline="val_loss", validation_step=validation_step)
    assert "the attribute limit," in text


@pytest.mark.parametrize(
    "hooks", [{}, {"on_train_epoch_start": lambda self: setattr(self, "beta", 0.5)}]
)
def test_an_annealed_weight_gets_no_warning_whatever_the_loss_is_called(warned, hooks):
    def training_step(self, batch, index):
        return Plain.training_step(self, batch, index) + self.beta * self(batch[0]).std()

    def validation_step(self, batch, index):
        self.log("elbo", self.training_step(batch, index))

    steps = {"training_step": training_step, "validation_step": validation_step}
    assert warned(Annealed, headline="elbo", **steps, **hooks) == []


def test_a_learnt_offset_of_the_targets_is_no_weight_of_the_loss(warned):
    def training_step(self, batch, _index):
        return (self(batch[0]) + self.beta - batch[1]).abs().mean()

    def validation_step(self, batch, index):
        self.log("mae", self.training_step(batch, index))

    (text,) = warned(Annealed, training_step=training_step, validation_step=validation_step)
    assert "the attribute beta," in text


class Measured(pl.LightningDataModule):
    def setup(self, **_):
        self.mean, self.scaler = X.mean(0), StandardScaler().fit(X.numpy())

    def train_dataloader(self):
        return loaders(X)[0]

    def val_dataloader(self):
        return loaders(X)[1]


FROM_SETUP = {
    "a tensor": ({}, lambda data: data.mean, lambda mean, x: x - mean),
    "a default": ({"fit": 0.0}, lambda data: data.mean, lambda mean, x: x - mean),
    "a scaler": ({}, lambda data: data.scaler, lambda fit, x: torch.tensor(fit.transform(x)).to(x)),
}


@pytest.mark.variations
@pytest.mark.parametrize("case", FROM_SETUP)
def test_scaling_that_setup_takes_from_the_data_module_is_named(warned, case):
    default, read, apply = FROM_SETUP[case]

    def setup(self, **_):
        self.fit = read(self.trainer.datamodule)

    def validation_step(self, batch, index):
        Plain.validation_step(self, [apply(self.fit, batch[0]), batch[1]], index)

    (text,) = warned(data=Measured, setup=setup, validation_step=validation_step, **default)
    assert text.startswith(OTHER_MODEL)
    assert "the attribute fit," in text


def test_sizes_names_and_weights_that_setup_takes_from_the_data_get_no_warning(warned):
    class Scoring(Plain):
        def __init__(self):
            super().__init__()
            self.names = []

        def setup(self, **_):
            self.alpha, self.count = 1 / self.trainer.datamodule.mean, 2
            self.names, self.error = ["first", "second"], torchmetrics.MeanAbsoluteError()

        def validation_step(self, batch, _index):
            self.log("mae", self.error(found := self(batch[0]), batch[1]))
            self.log("val_loss", self.alpha.sum() * found.abs().mean())
            self.log_dict({self.names[each]: found[each] for each in range(self.count)})

    assert warned(Scoring, data=Measured) == []


@pytest.mark.variations
@pytest.mark.parametrize("counter", ["current_epoch", "global_step"])
def test_a_forward_that_reads_the_trainer_s_progress_is_named(warned, counter):
    def forward(self, x):
        return self.net(x)[:, 0] * (1 + getattr(self, counter))

    (text,) = warned(Collecting, forward=forward)
    assert text.startswith(f"{OTHER_MODEL}its output differs")
    assert "also a step or an epoch" in text


class Averaged(Plain):
    def __init__(self):
        super().__init__()
        self.average = copy.deepcopy(self.net).requires_grad_(False)

    def on_train_batch_end(self, *_):
        for mean, own in zip(self.average.parameters(), self.net.parameters(), strict=True):
            mean.lerp_(own.detach(), 0.1)

    def validation_step(self, batch, _index):
        self.log("mae", (self.average(batch[0])[:, 0] - batch[1]).abs().mean())


def test_an_evaluated_copy_that_forward_does_not_use_is_named(warned):
    (text,) = warned(Averaged)
    assert re.match(rf"{OTHER_MODEL}.*\baverage\b.*\bnet\b", text)


@pytest.mark.slow
def test_an_evaluated_copy_that_forward_uses_gets_no_warning(warned):
    def forward(self, x):
        return (self.net if self.training else self.average)(x)[:, 0]

    assert warned(Averaged, forward=forward) == []


class OwnLoop(Task):
    headline_metric, headline_direction, limit = "alarms", "min", 0.0

    def model(self):
        model = nn.Linear(3, 1)
        model.limit = 0.0
        return model

    def train_batches(self, _node):
        return loaders()[0]

    def examples(self, _node):
        return 320

    def errors(self, model, x, y):
        return (model(x)[:, 0] - y).abs()

    def loss(self, model, batch):
        return self.errors(model, *batch).mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)

    def owner(self, model):
        return model

    def local_step(self, model, optimizer, batches, step):
        if step.total % 20 == 19:
            self.owner(model).limit = self.errors(model, Z, Y).median().item()
        return super().local_step(model, optimizer, batches, step)

    def evaluate(self, model, _node):
        return {"alarms": (self.errors(model, Z, Y) > self.owner(model).limit).float().mean()}


class InTask(OwnLoop):
    def owner(self, _model):
        return self


class Endless(OwnLoop):
    def train_batches(self, _node):
        while True:
            yield from loaders()[0]


@pytest.mark.parametrize(
    ("task", "name"), [(OwnLoop, "limit"), (InTask, "limit of the task"), (Endless, "limit")]
)
def test_a_plain_task_s_threshold_from_an_epoch_s_end_is_named(tmp_path, task, name):
    (text,) = dry_run(task, tmp_path)
    assert figures_in(text) == pytest.approx([0.5, 1], abs=0.1)
    assert f"the attribute {name}," in text
