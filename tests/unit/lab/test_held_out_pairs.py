"""``try`` finds the truths in a task's own ``evaluate``, or finds nothing."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from hetertrain import metrics
from hetertrain_lab.trial.analysis.held_out_pairs import HeldOutPairs

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
CLASSES, BITS, NUMBERS = torch.arange(12) % 3, torch.arange(12) % 2, torch.linspace(0, 1, 12)


def watch(width, evaluate):
    torch.manual_seed(0)
    model, seen = nn.Linear(3, width), HeldOutPairs()
    with seen.watching(model):
        evaluate(model)
    return seen, model(X).detach().numpy()


@pytest.mark.parametrize(
    ("width", "truths", "evaluate"),
    [
        (3, CLASSES, lambda m: m(X).argmax(1) == CLASSES),
        (3, CLASSES, lambda m: CLASSES.ne(m(X).softmax(1).max(1).indices)),
        (3, CLASSES, lambda m: torch.cat([m(x) for x in X.split(5)]).argmax(1) == CLASSES),
        (
            3,
            CLASSES,
            lambda m: [m(X[at]).argmax(1) == CLASSES[at] for at in (range(5), range(5, 12))],
        ),
        (3, CLASSES, lambda m: (nn.CrossEntropyLoss()(z := m(X), CLASSES), z.argmax(1) == CLASSES)),
        (3, CLASSES, lambda m: metrics.f1(m(X).argmax(1), CLASSES.numpy(), "macro")),
        (1, BITS, lambda m: (m(X).sigmoid()[:, 0] > 0.5) == BITS),
        (1, BITS, lambda m: functional.binary_cross_entropy_with_logits(m(X)[:, 0], BITS.float())),
        (1, NUMBERS, lambda m: NUMBERS - m(X).squeeze(1)),
        (1, NUMBERS, lambda m: metrics.rmse(m(X), NUMBERS[:, None])),
    ],
)
def test_each_output_is_paired_once_with_its_truth(width, truths, evaluate):
    seen, outputs = watch(width, evaluate)
    assert np.concatenate(seen.outputs) == pytest.approx(outputs, abs=1e-6)
    assert np.concatenate(seen.truths) == pytest.approx(truths.numpy())


@pytest.mark.parametrize(
    ("width", "evaluate"),
    [
        (3, lambda m: m(X).argmax(1) == 1),
        (3, lambda m: (m(X), CLASSES == BITS)),
        (3, lambda m: (z := m(X)) - z.amax(1, keepdim=True)),
        (3, lambda m: functional.mse_loss(m(X), X)),
        (3, lambda m: m(X[None]).argmax(2) == CLASSES),
        (1, lambda m: 10 * m(X)[:, 0] - NUMBERS),
    ],
)
def test_other_operations_give_no_pairs(width, evaluate):
    assert watch(width, evaluate)[0].truths == []
