"""The pooled baseline mixes vehicles within a batch, or says why it cannot."""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter, UserDict, namedtuple
from dataclasses import replace
from itertools import islice

import pytest
import torch
from pydantic import BaseModel
from torch import nn
from torch.utils.data import DataLoader

from hetertrain import Node, Task
from hetertrain_core.base.errors import TrainError
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.report import POOLED, Run, RunReport, _advice
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.learning.pooling import pool_data

NODES = tuple(Node(id=f"car-{i}", labels={"index": str(i)}, seed=i) for i in range(3))
Pair = namedtuple("Pair", "x y")
FORMS = {
    "tuples": lambda rows: [(b[:, :1], b[:, 1:]) for b in rows.split(16)],
    "named": lambda rows: [Pair(b[:, :1], b[:, 1:]) for b in rows.split(16)],
    "dicts": lambda rows: [UserDict(x=b[:, :1], y=b[:, 1:], z=None) for b in rows.split(16)],
    "loader": lambda rows: DataLoader([(r[:1], r[1:], "name") for r in rows], 16, shuffle=True),
    "collated": lambda rows: DataLoader(rows, 16, collate_fn=lambda items: {"rows": items}),
    "constant": lambda rows: [(b[:, :1], b[:, 1:], torch.eye(3)) for b in rows.split(16)],
    "ragged": lambda rows: [(b[:, :1], b[:, 1:], b.repeat(1, len(rows))) for b in rows.split(16)],
}


def columns(batch):
    if isinstance(batch, dict):
        return torch.stack(batch["rows"]).split(1, 1)
    return (batch["x"], batch["y"]) if isinstance(batch, UserDict) else batch[:2]


class Ranges(Task):
    """Each car sees its own step of a staircase, and car 2 has twice as many rows as the others."""

    class Parameters(BaseModel):
        form: str = "tuples"

    headline_metric, headline_direction = "error", "min"

    def rows(self, node):
        index = int(node.labels["index"])
        x = torch.rand(128 if index == 2 else 64, 1, generator=torch.Generator().manual_seed(index))
        return torch.cat([x + index, (x + index).floor()], 1)

    def model(self, _node):
        return nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1))

    def train_batches(self, node):
        self.index = int(node.labels["index"])
        return FORMS[self.parameters.form](self.rows(node))

    def examples(self, node):
        return len(self.rows(node))

    def loss(self, model, batch):
        x, y = columns(batch)
        return nn.functional.mse_loss(model(x), y)

    def evaluate(self, model, node):
        return {"error": Ranges.loss(self, model, self.rows(node).split(1, 1))}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05)


class Noisy(Ranges):
    def loss(self, model, batch):
        return super().loss(model, (batch[0] + 0.1 * torch.randn_like(batch[0]), batch[1]))


class Dropped(Ranges):
    def model(self, node):
        return super().model(node).append(nn.Dropout(0.5))


class Lazy(Ranges):
    def train_batches(self, node):
        self.factor = 1.0
        while True:
            yield from super().train_batches(node)

    def loss(self, model, batch):
        return self.factor * super().loss(model, batch)


class Personal(Ranges):
    local = ("1.bias",)


class Calibrated(Dropped):
    def loss(self, model, batch):
        return super().loss(model, (batch[0], batch[1] + self.index))


class TimeFirst(Dropped):
    def loss(self, model, batch):
        return super().loss(model, (batch[0].cumsum(0) / 16, batch[1]))


class OwnStep(Ranges):
    def loss(self, model, batch):
        raise NotImplementedError

    def local_step(self, model, _optimizer, batches, _step):
        return super().loss(model, next(batches))


def pool(task, form="tuples"):
    fleet = FleetTask(f"{__name__}:{task.__name__}", {"form": form}, 0, {})
    return pool_data(fleet, [fleet.trainer(node) for node in NODES], 0)


def references(task):
    return References(
        task=f"{__name__}:{task.__name__}", nodes=NODES, on_nodes=True, seed=0, pooled_steps=200
    )


@pytest.mark.variations
@pytest.mark.parametrize(
    ("task", "form"),
    [*((Ranges, form) for form in list(FORMS)[:5]), (Noisy, "loader"), (Dropped, "tuples")],
)
def test_a_batch_has_rows_of_several_vehicles_in_proportion_to_their_examples(task, form):
    found = pool(task, form)
    batches = [columns(batch) for batch in islice(found.batches, 64)]
    owners = [x.flatten().int().tolist() for x, _ in batches]

    assert found.obstacle == ""
    assert all(len(each) == 16 and len(set(each)) > 1 for each in owners)
    assert all(x.floor().equal(y) for x, y in batches)
    assert Counter(owner for each in owners for owner in each) == {0: 256, 1: 256, 2: 512}


@pytest.mark.parametrize(
    ("task", "form", "reason", "has_batches"),
    [
        (Personal, "tuples", "local tensors", False),
        (Calibrated, "tuples", "depends on more than its batch", False),
        (OwnStep, "tuples", "NotImplementedError", False),
        (TimeFirst, "tuples", "order along a batch's first axis", True),
        (Ranges, "constant", "one row for each example", True),
        (Ranges, "ragged", "different shapes", True),
    ],
)
def test_batches_whose_meaning_would_change_stay_whole(task, form, reason, has_batches):
    found = pool(task, form)
    assert reason in found.obstacle
    assert (found.batches is not None) is has_batches


@pytest.mark.slow
def test_batch_norm_does_not_harm_the_pooled_model():
    mixed, whole = (references(Ranges).pooled(mixes=each)[POOLED] for each in (True, False))
    assert max(each.metrics["error"] for each in mixed.best) < 0.15
    assert max(each.metrics["error"] for each in whole.best) > 0.6


def test_a_generator_still_prepares_the_pooled_models_task():
    found = references(Lazy).pooled()[POOLED]
    assert (found.obstacle, found.stopped) == ("", "")


def test_the_report_says_beside_the_figure_that_batches_were_not_mixed():
    baseline = references(Personal)
    run = Run(label="the fleet", final={"error": 1.0})
    empty = RunReport(title="", settings={}, runs=(run,), dense_bytes_per_update=1)
    report = baseline.add_to(empty, baseline.pooled())

    assert report.figures("error")[POOLED][1].endswith("batches not mixed")
    assert "the task has local tensors" in _advice(report)[0]


class Killed(Ranges):
    def model(self, _node):
        os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
def test_a_killed_baseline_is_a_typed_error():
    with pytest.raises(TrainError, match="baselines was killed"):
        references(Killed).measure(None, threading.Event())


class WithWorkers(Ranges):
    def train_batches(self, node):
        rows = self.rows(node)
        return DataLoader(rows, 16, num_workers=1, collate_fn=lambda x: torch.stack(x).split(1, 1))


@pytest.mark.slow
def test_baselines_fork_a_loaders_workers_so_that_it_may_have_a_lambda():
    baselines = replace(references(WithWorkers), nodes=NODES[:2], pooled_steps=6, alone_steps=6)
    found = baselines.measure(None, threading.Event())
    assert [each.stopped for each in found.values()] == [""] * 3
