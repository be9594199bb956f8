"""The dry run refuses an integer count beside the floats that it belongs to, and no other."""

import pytest
import torch
from torch import nn

from hetertrain import Task
from hetertrain._task import Node, layout_of, make_task
from hetertrain_vehicle.dry_run import inspection
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.dry_runs import findings_of

X = torch.randn(8, 32, 3, generator=torch.Generator().manual_seed(1)) + 1


class Network(nn.Module):
    """``rule`` updates the buffers in training, and returns the input of the layers."""

    def __init__(self, rule, dtype):
        super().__init__()
        self.rule = rule
        for name in ("total", "squares", "mean"):
            self.register_buffer(name, torch.zeros(3))
        self.register_buffer("count", torch.zeros((), dtype=dtype))
        self.register_buffer("counts", torch.zeros(3, dtype=dtype))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int32))
        norm = nn.BatchNorm1d(4, momentum=None)
        self.layers = nn.Sequential(nn.Linear(3, 4), norm, nn.Dropout(0.1), nn.Linear(4, 1))

    def forward(self, x):
        self.steps += self.training
        return self.layers(self.rule(self, x)) * (self.steps / 500).clamp(0.1, 1)


def sum_and_count(m, x):
    if m.training:
        m.total += x.sum(0)
        m.count += len(x)
    return x - m.total / m.count.clamp(min=1)


def variance_with_a_python_count(m, x):
    if m.training:
        m.total, m.squares, m.count = m.total + x.sum(0), m.squares + (x * x).sum(0), m.count + 32
    count = max(m.count.item(), 1)
    return x / (m.squares / count - (m.total / count) ** 2 + 1e-3).sqrt()


def steps_as_the_count_in_evaluation(m, x):
    if not m.training:
        return x - m.total / m.count.clamp(min=1)
    m.total += x.mean(0)
    m.count += 1
    return x - x.mean(0)


def running_mean(m, x):
    if m.training:
        m.count += len(x)
        m.mean += (x - m.mean).sum(0) / m.count
    return x - m.mean


def count_of_each_class(m, x):
    if m.training:
        m.total.index_add_(0, x.argmax(1), x.amax(1))
        m.counts += x.argmax(1).bincount(minlength=3)
    return x - m.total / m.counts.clamp(min=1)


def counted_events_over_a_float_time(m, x):
    if m.training:
        m.counts += (x > 1).sum(0)
        m.total += 0.1 * len(x)
    return x * m.counts / (m.total + 1)


def moving_average_with_a_warm_up(m, x):
    if m.training:
        m.count += 1
        m.mean.lerp_(x.mean(0), max(9 / (10 + m.count.item()), 0.01))
    return x - m.mean / (1 - 0.99 ** m.count.clamp(min=1))


def sum_for_a_log(m, x):
    if m.training:
        m.total += x.sum(0)
        m.count += len(x)
    return x


def statistics_of_the_first_steps(m, x):
    if m.training:
        m.count += 1
        m.mean.lerp_(x.mean(0), 0.1 * (m.count.item() < 100))
    return x - m.mean


def float_pair_beside_a_long_schedule(m, x):
    if m.training:
        m.total += x.sum(0)
        m.squares += len(x)
        m.count += 1
    return (x - m.total / m.squares.clamp(min=1)) * (1 + m.count / 1e5)


REFUSED = {
    sum_and_count: "count",
    variance_with_a_python_count: "count",
    steps_as_the_count_in_evaluation: "count",
    running_mean: "count",
    count_of_each_class: "counts",
    counted_events_over_a_float_time: "counts",
}
SOUND = [
    moving_average_with_a_warm_up,
    sum_for_a_log,
    statistics_of_the_first_steps,
    float_pair_beside_a_long_schedule,
]


def task_of(rule, dtype=torch.int64, **attributes):
    class Counting(Task):
        headline_metric = "mae"

        def model(self):
            return Network(rule, dtype)

        def train_batches(self, _node):
            return [(x, x[:, :1]) for x in X]

        def examples(self, _node):
            return 256

        def loss(self, model, batch):
            return nn.functional.l1_loss(model(batch[0]), batch[1])

        def evaluate(self, model, _node):
            return {"mae": self.loss(model, (2 * X[0], X[0, :, :1])).item(), "examples": 32}

        def optimizer(self, model):
            return torch.optim.Adam(model.parameters(), 0.01)

        def inputs(self):
            return torch.zeros(4, 3)

    return type("Counting", (Counting,), attributes)


def named(kind, *, has_data):
    """Return the first name in each finding, and check that the model keeps its values."""
    task = make_task(kind, {})
    trainer = Trainer(task, Node(id="car"))
    for _ in range(4 * has_data):
        trainer.step()
    before = {name: each.clone() for name, each in trainer.model.state_dict().items()}
    if has_data:
        found = inspection.inspect_counts(trainer, [((X[0],), {})])
    else:
        model = trainer.model
        found = inspection.inspect_counts_without_data(task, model, layout_of(task, model))
    torch.testing.assert_close(dict(trainer.model.state_dict()), before, rtol=0, atol=0)
    return [each.text.split("'")[1] for each in found]


@pytest.mark.parametrize("has_data", [True, False])
@pytest.mark.parametrize("rule", [*REFUSED, *SOUND])
def test_an_integer_is_named_only_if_it_counts_for_floats(rule, has_data):
    assert named(task_of(rule), has_data=has_data) == ([REFUSED[rule]] if rule in REFUSED else [])


@pytest.mark.parametrize("rule", REFUSED)
def test_each_remedy_ends_the_refusal(rule):
    local = "total", "squares", "mean", "count", "counts"

    assert not named(task_of(rule, torch.float32), has_data=True)
    assert not named(task_of(rule, local=local), has_data=True)


@pytest.mark.slow
@pytest.mark.parametrize("node", [Node(id="car"), None], ids=["sample", "no sample"])
def test_the_dry_run_refuses_a_float_sum_with_an_integer_count(node, tmp_path):
    found = findings_of(task_of(sum_and_count), tmp_path, node=node)

    assert [each.code for each in found if each.is_error] == ["count_unmerged"]
