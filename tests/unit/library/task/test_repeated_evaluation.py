"""An evaluation does not depend on the one before, or else the dry run says so."""

import io
from itertools import cycle
from statistics import fmean

import numpy as np
import pytest
import torch
import torchmetrics as tm
from torch import nn

from hetertrain import Node, Task
from hetertrain._task import evaluate
from hetertrain_vehicle.dry_run import task_steps
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.inspected import findings_of, warnings_of

pytestmark = pytest.mark.filterwarnings("ignore:Metric `Spearman")

X = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
Y = X.sum(1)
METRICS = {
    "sums": lambda: tm.MeanSquaredError(squared=False),
    "wrapper": lambda: tm.wrappers.Running(tm.MeanSquaredError(), 9),
    "lists": tm.SpearmanCorrCoef,
    "collection": lambda: tm.MetricCollection(
        {"mse": tm.MeanSquaredError(), "rmse": tm.MeanSquaredError(squared=False)}
    ),
}


class Regression(Task):
    def model(self):
        return nn.Linear(3, 1)

    def train_batches(self, _node):
        return [X[:20]]

    def examples(self, _node):
        return 20

    def loss(self, model, batch):
        return (model(batch)[:, 0] - batch.sum(1)).square().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05)

    def evaluate(self, model, _node):
        return {"mse": self.loss(model, X)}


def curve(task):
    trainer, found = Trainer(task, Node(id="car")), []
    for _ in range(3):
        trainer.step_skipping()
        found.append(evaluate(task, trainer.model, trainer.node)[0])
    return found


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("method", ["update", "__call__"])
@pytest.mark.parametrize("use", ["in the model", "also for training", "in the task"])
@pytest.mark.parametrize("kind", METRICS)
def test_a_torchmetrics_object_needs_no_reset(kind, use, method):
    class Measuring(Regression):
        def model(self):
            model = super().model()
            self.owner = self if use == "in the task" else model
            self.owner.metric = METRICS[kind]()
            return model

        def loss(self, model, batch):
            if use == "also for training":
                getattr(model.metric, method)(model(batch)[:, 0].detach(), batch.sum(1))
            return super().loss(model, batch)

        def evaluate(self, model, _node):
            torch.save(model, io.BytesIO())
            for x, y in zip(X.split(50), Y.split(50), strict=True):
                getattr(self.owner.metric, method)(model(x)[:, 0].detach(), y)
            result = self.owner.metric.compute()
            return result if isinstance(result, dict) else {"error": result}

    class Resetting(Measuring):
        def evaluate(self, model, node):
            self.owner.metric.reset()
            return super().evaluate(model, node)

    assert curve(Measuring()) == curve(Resetting())
    assert warnings_of(Measuring()) == []


def test_a_metric_that_an_evaluation_only_reads_keeps_its_value():
    class Reading(Regression):
        def model(self):
            (model := super().model()).seen = tm.SumMetric()
            return model

        def loss(self, model, batch):
            model.seen.update(1)
            return super().loss(model, batch)

        def evaluate(self, model, _node):
            return {"steps": model.seen.compute()}

    assert curve(Reading()) == [{"steps": 1}, {"steps": 2}, {"steps": 3}]


def test_a_models_plain_attributes_are_restored():
    class Summing(Regression):
        def model(self):
            model = super().model()
            model.outputs, model.total, model.count = {"losses": []}, torch.zeros(()), 0
            model.register_buffer("kept", torch.zeros(()), persistent=False)
            return model

        @torch.no_grad()
        def evaluate(self, model, _node):
            model.outputs["losses"].append(loss := self.loss(model, X))
            model.total += loss
            model.count, model.kept = model.count + 1, model.kept + loss
            model.later = getattr(model, "later", 0) + loss
            values = sum(model.outputs["losses"]), model.total, model.kept, model.later
            return {"mse": max(values) * model.count}

    assert curve(Summing()) == curve(Regression())


@pytest.mark.parametrize(
    "combine", [fmean, sum, lambda seen: max(seen) + min(seen), lambda seen: fmean(seen[-2:])]
)
def test_the_dry_run_names_a_metric_that_remembers_other_weights(combine):
    seen = []

    class Remembering(Regression):
        def evaluate(self, model, _node):
            seen.append(self.loss(model, X).item())
            return {"mse": seen[-1], "second": combine(seen)}

    (finding,) = findings_of(Remembering())
    assert (finding.code, "second" in finding.text) == ("evaluation_remembers", True)


@pytest.mark.parametrize("seed", range(10))
def test_a_random_evaluation_gets_no_warning(seed):
    random, parts = np.random.default_rng(seed), cycle(X.chunk(2 + seed))

    class Sampling(Regression):
        def evaluate(self, model, _node):
            rows = X[random.choice(len(X), 4)]
            return {
                "mse": self.loss(model, rows),
                "accuracy": (model(rows)[:, 0] * rows.sum(1) > 0).float().mean(),
                "noisy": self.loss(model, X + torch.randn_like(X)),
                "in_rotation": self.loss(model, next(parts)),
            }

    assert warnings_of(Sampling()) == []


def test_an_evaluation_may_leave_gradients_switched_off():
    class Switching(Regression):
        def evaluate(self, model, node):
            torch.set_grad_enabled(False)
            return super().evaluate(model, node)

    with torch.enable_grad():
        assert curve(Switching()) == curve(Regression())


def test_the_search_for_outliers_steps_no_scheduler():
    class Stepping(Regression):
        def optimizer(self, model):
            self.scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(super().optimizer(model))
            return self.scheduler.optimizer

        def evaluate(self, model, node):
            self.scheduler.step(self.loss(model, X).item())
            return super().evaluate(model, node)

    trainer = Trainer(Stepping(), Node(id="car"))
    trainer.step()
    for _ in range(2):
        task_steps.evaluate(trainer)
    trainer.step()
    assert trainer.task.scheduler.last_epoch == 2


def test_averaged_weights_that_are_swapped_in_are_noticed_despite_batch_norm():
    class Swapping(Regression):
        def model(self):
            model = nn.Sequential(nn.BatchNorm1d(3), super().model())
            self.average = {name: each.detach().clone() for name, each in model.named_parameters()}
            return model

        def evaluate(self, model, node):
            model.load_state_dict(self.average, strict=False)
            return super().evaluate(model, node)

    (finding,) = findings_of(Swapping())
    assert (finding.code, "mse" in finding.text) == ("evaluation_ignores_model", True)


@pytest.mark.parametrize(
    "prepare",
    [
        lambda model: model.register_forward_hook(lambda _model, _inputs, output: output + 1),
        lambda model: model.bias.data.add_(1),
    ],
    ids=["hook", "merged adapter"],
)
def test_a_change_that_cannot_be_undone_is_not_made_twice(prepare):
    class Preparing(Regression):
        def evaluate(self, model, node):
            if not hasattr(model, "is_prepared"):
                model.is_prepared = True
                prepare(model)
            return super().evaluate(model, node)

    model = nn.Linear(3, 1).requires_grad_(False)
    assert evaluate(Preparing(), model, None) == evaluate(Preparing(), model, None)
