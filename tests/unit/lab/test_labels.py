"""A trial fails if its vehicles number their classes differently, whatever code has done that."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from hetertrain import Task
from hetertrain_lab.trial.checks import labels
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.process_state import importable, restored_state
from hetertrain_lab.trial.settings import TrialSettings
from tests.support.plugins.marks import with_soak

CENTRES = {"a": (2, 0, 0), "b": (-1, 2, 0), "c": (-1, -2, 0), "d": (0, 0, 3)}
ON_A_LINE = {"a": (0, 0, 0), "b": (2, 0, 0), "c": (4, 0, 0)}
LOSSES = {
    "cross-entropy": functional.cross_entropy,
    "log-likelihood": lambda scores, y: functional.nll_loss(scores.log_softmax(1), y),
    "soft targets": lambda scores, y: functional.cross_entropy(scores, 0.1 + 0.8 * torch.eye(2)[y]),
    "one logit": lambda scores, y: nn.BCEWithLogitsLoss()(scores[:, 0], y.float()),
    "probabilities": lambda scores, y: nn.BCELoss()(scores.sigmoid(), torch.eye(2)[y]),
    "pixels": lambda scores, y: functional.cross_entropy(scores.T[None], y[None]),
}


@pytest.fixture(autouse=True)
def _few_steps(monkeypatch):
    monkeypatch.setattr(labels, "STEPS", 60)


def by_appearance(names):
    return list(dict.fromkeys(names))


def fixed(_names):
    return list(CENTRES)


def codes_of(cars, order, *, outputs=3, centres=CENTRES, offset=(0, 0, 0), **attributes):
    """Probe cars that meet these classes in this order. Each further car adds the ``offset``."""
    loss_of, is_sorted = attributes.pop("loss_of", None), attributes.pop("is_sorted", False)
    has_signs = attributes.pop("has_signs", False)  # The inputs of all classes then average 0.

    class Roads(Task):
        def model(self):
            return nn.Sequential(
                nn.Linear(3, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, outputs)
            )

        def train_batches(self, node):
            car = int(node.labels["index"])
            names = sorted(cars[car] * 60) if is_sorted else list(cars[car] * 60)
            means = np.array([centres[each] for each in names]) + car * np.array(offset)
            rng = np.random.default_rng(car)
            signs = rng.choice([-1, 1], (len(names), 1)) if has_signs else 1
            x = torch.tensor(signs * rng.normal(means, 0.5)).float()
            y = torch.tensor(list(map(order(names).index, names)))
            return list(zip(x.split(30), y.split(30), strict=True))

        def examples(self, node):
            return 60 * len(cars[int(node.labels["index"])])

        def loss(self, model, batch):
            return (loss_of or functional.cross_entropy)(model(batch[0]), batch[1])

        def optimizer(self, model):
            return torch.optim.Adam(model.parameters(), 0.01)

        def evaluate(self, _model, _node):
            return {"loss": 1.0}

    task = type("Roads", (Roads,), {"__module__": __name__, **attributes})
    with restored_state(), importable(task) as reference:
        settings = TrialSettings(task=reference, directory=Path())
        return [
            each.code for each in probe_task(settings, TrialData(num_vehicles=len(cars))).findings
        ]


NUMBERED = {
    "a set": (["ab", "ac", "bc"], lambda names: list(set(names)), {}),
    "a sorted list": (["ab", "ac", "bc"], lambda names: sorted({*names}), {}),
    "a car lacks the middle class": (["abc", "abc", "ac"], by_appearance, {}),
    "all classes in another order": (["abc", "bca"], by_appearance, {}),
    "two classes change places": (["ab", "ba"], by_appearance, {"outputs": 2}),
    "one car of many": (["abc"] * 7 + ["acb"], by_appearance, {}),
    "no class in common": (["ab", "cd"], by_appearance, {"outputs": 4}),
    "one class each": (["a", "b", "c"], by_appearance, {}),
    "codes from 1": (["ab", "bc"], lambda names: [None, *by_appearance(names)], {"outputs": 4}),
    "levels on a line": (["abc", "bc"], by_appearance, {"centres": ON_A_LINE}),
    "sensors differ too": (["abc", "bca", "cab"], by_appearance, {"offset": (0, 0, 2)}),
    "classes are declared": (
        ["ab", "ac", "bc"],
        by_appearance,
        {"output_classes": ("a", "b", "c")},
    ),
    "only a model tells them apart": (["abd", "dab"], by_appearance, {"has_signs": True}),
    "sorted batches": (["ab", "ac", "bc"], by_appearance, {"is_sorted": True}),
}
HONEST = {
    "each car lacks a class": (["ab", "ac", "bc"], fixed, {}),
    "most cars lack the last class": (["ab", "ab", "abc"], fixed, {}),
    "no car has the last class": (["ab", "ab", "a"], fixed, {}),
    "one class each": (["a", "b", "c"], fixed, {}),
    "the same order everywhere": (["abc", "abc"], by_appearance, {}),
    "sensors differ": (["abc", "abc", "ab"], fixed, {"offset": (-1.5, 1, 0)}),
    "levels shift": (["abc", "abc"], fixed, {"centres": ON_A_LINE, "offset": (2, 0, 0)}),
    "declared levels shift": (
        ["abc", "ab"],
        fixed,
        {"centres": ON_A_LINE, "offset": (2, 0, 0), "output_classes": ("a", "b", "c")},
    ),
    "only a model tells them apart": (["abc", "ab", "a"], fixed, {"has_signs": True}),
    "classes look alike": (["ab", "bc"], fixed, {"centres": dict.fromkeys("abc", (0, 0, 0))}),
    "each car has its own last layer": (["abc", "bca"], by_appearance, {"local": ("3.*",)}),
}


@pytest.mark.variations
@pytest.mark.parametrize(
    "case",
    with_soak(
        NUMBERED, "a sorted list", "two classes change places", "no class in common", "codes from 1"
    ),
)
def test_vehicles_that_number_their_classes_differently_fail_the_trial(case):
    cars, order, options = NUMBERED[case]
    assert codes_of(cars, order, **options) == ["encoder_differs"]


@pytest.mark.variations
@pytest.mark.parametrize("loss", LOSSES)
def test_the_labels_of_each_kind_of_cross_entropy_are_compared(loss):
    found = [
        codes_of(["ab", "ba"], order, outputs=2, loss_of=LOSSES[loss])
        for order in (by_appearance, fixed)
    ]
    assert found == [["encoder_differs"], []]


@pytest.mark.variations
@pytest.mark.parametrize(
    "case", with_soak(HONEST, "no car has the last class", "the same order everywhere")
)
def test_vehicles_that_only_have_different_data_pass(case):
    cars, order, options = HONEST[case]
    assert codes_of(cars, order, **options) == []
