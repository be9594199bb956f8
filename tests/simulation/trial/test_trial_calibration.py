"""``try`` shows what a calibration would gain for each vehicle."""

import pytest
import torch
from torch import nn

import hetertrain
from hetertrain_lab.trial import run as trial
from tests.support.simulation.trials import no_forecast


class Sorted(hetertrain.Task):
    """Three overlapping classes. Car 0 meets all alike, and each other car mostly its own."""

    def rows(self, node, seed):
        index, random = int(node.labels["index"]), torch.Generator().manual_seed(seed)
        labels = torch.arange(300) % 3
        if index:
            labels[30:] = index - 1
        labels = labels.sort().values
        return torch.eye(3)[labels] + torch.randn(300, 3, generator=random), labels

    def model(self):
        return nn.Linear(3, 3)

    def train_batches(self, node):
        return [self.rows(node, 0)]

    def examples(self, _node):
        return 300

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, node):
        inputs, labels = self.rows(node, 1)
        return {"accuracy": (model(inputs).argmax(1) == labels).float().mean(), "examples": 300}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.3)


class Biased(Sorted):
    """A regression to which each car adds its own constant."""

    def model(self):
        return nn.Linear(3, 1)

    def loss(self, model, batch):
        return (model(batch[0])[:, 0] - batch[1]).abs().mean()

    def rows(self, node, seed):
        inputs = torch.randn(300, 3, generator=torch.Generator().manual_seed(seed))
        return inputs, inputs.sum(1) + int(node.labels["index"])

    def evaluate(self, model, node):
        return {"mae": self.loss(model, self.rows(node, 1))}


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(trial, "forecast", no_forecast)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])
    monkeypatch.setattr(trial, "_baselines", lambda *_, **__: {})
    options = {"vehicles": 4, "steps": 200, "step_seconds": 0.1, "output": tmp_path}
    return lambda task: hetertrain.try_task(task, **options)


@pytest.mark.slow
def test_skewed_cars_gain_and_data_that_is_sorted_by_class_flatters_no_other(run, capsys):
    found = (result := run(Sorted)).details["calibration"]
    equal, *skewed = found["by_vehicle"].values()
    assert (found["metric"], found["pairs"]) == ("error_rate", 1200)
    assert found["released"] == pytest.approx(1 - result.metrics["accuracy"])
    assert equal["calibrated"] == pytest.approx(equal["released"], rel=0.1)
    assert all(each["calibrated"] < 0.5 * each["released"] for each in skewed)
    result.show()
    assert "Calibration in 4 vehicles: share of wrong classes" in capsys.readouterr().out


@pytest.mark.slow
def test_a_regression_shows_its_gain_too(run):
    found = run(Biased).details["calibration"]
    assert (found["metric"], found["pairs"]) == ("mae", 400)
    assert found["calibrated"] < 0.5 * found["released"]
