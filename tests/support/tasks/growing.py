"""Models whose signals, classes and widths can change between two months."""

from __future__ import annotations

import torch
from torch import nn

from hetertrain import Task

WINDOW = 8
SCALES = {"a": (0, 0.5), "b": (3, 2), "c": (900, 20), "d": (-1, 1), "e": (5, 3), "x": (40, 7)}
"""The mean and the standard deviation of each signal."""


class Scaled(nn.Module):
    """Normalises a window of shape (batch, time, signals) with buffers."""

    def __init__(self, signals, *, persistent=True):
        super().__init__()
        mean, std = torch.tensor([SCALES[name] for name in signals], dtype=torch.float32).T
        self.register_buffer("mean", mean.clone(), persistent=persistent)
        self.register_buffer("std", std.clone()[None], persistent=persistent)

    def forward(self, x):
        return (torch.nan_to_num(x) - self.mean) / self.std


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def swap():
    return Apply(lambda x: x.transpose(1, 2))


def last_step():
    return Apply(lambda x: x[0][:, -1])


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Joined(nn.Module):
    """Two branches, and each signal's mean and spread, go into one head."""

    def __init__(self, s, c, w):
        super().__init__()
        self.head = nn.Linear(w + 2 * s + 3, c)  # Before the layers that feed it.
        self.one, self.two = nn.Linear(s, w), nn.Parameter(torch.randn(s, 3))

    def forward(self, x):
        parts = self.one(x).relu().mean(1), x.mean(1), x.std(1), (x[:, 0] @ self.two).tanh()
        return self.head(torch.cat(parts, 1))


class Detector(nn.Module):
    """Gives each of three anchors a box, and then a score for each class."""

    def __init__(self, s, c, w):
        super().__init__()
        self.classes, self.body, self.head = c, nn.Conv2d(s, w, 1), nn.Conv2d(w, 3 * (4 + c), 1)

    def forward(self, x):
        cells = self.head(self.body(x.transpose(1, 2).unflatten(2, (2, 4))).relu())
        return cells.view(len(x), 3, 4 + self.classes, -1).transpose(2, 3).flatten(1, 2)


def _conv(s, w, **more):
    return nn.Conv1d(s, w, 5, padding=2, **more), nn.BatchNorm1d(w), nn.ReLU()


def _pooled(w, c):
    return nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(w, c)


def _perceptron(s, c, w):
    return nn.Flatten(), nn.Linear(WINDOW * s, w), nn.Tanh(), nn.Linear(w, c)


LAYERS = {
    "cnn": lambda s, c, w: (swap(), *_conv(s, w), *_conv(w, w), *_pooled(w, c)),
    "input_norm": lambda s, c, w: (swap(), nn.BatchNorm1d(s), *_conv(s, w), *_pooled(w, c)),
    "depthwise": lambda s, c, w: (
        swap(),
        *_conv(s, 2 * s, groups=s),
        *_conv(2 * s, w),
        *_pooled(w, c),
    ),
    "time_first": _perceptron,
    "signals_first": lambda s, c, w: (swap(), *_perceptron(s, c, w), nn.LogSoftmax(1)),
    "flat_cnn": lambda s, c, w: (swap(), *_conv(s, w), swap(), *_perceptron(w, c, 7)),
    "lstm": lambda s, c, w: (
        nn.LSTM(s, w, 2, batch_first=True, bidirectional=True),
        last_step(),
        nn.Linear(2 * w, c),
    ),
    "gru": lambda s, c, w: (nn.GRU(s, w, batch_first=True), last_step(), nn.Linear(w, c, False)),
    "transformer": lambda s, c, w: (
        nn.Linear(s, 8),
        nn.TransformerEncoderLayer(8, 2, w, batch_first=True),
        swap(),
        *_pooled(8, c),
    ),
    "joined": lambda s, c, w: (Joined(s, c, w),),
    "detector": lambda s, c, w: (Detector(s, c, w),),
}
"""By kind, the layers for so many signals and classes, and for this width."""


def task_of(layers, signals="abcde", classes="pqr", width=6, *, is_named=True, **attributes):
    """Build a task that scales its signals and passes them through ``layers``."""

    class Growing(Task):
        input_signals = list(signals) if is_named else ()
        output_classes = list(classes) if is_named else ()
        train_batches = examples = loss = optimizer = evaluate = None

        def model(self):
            return nn.Sequential(Scaled(signals), *layers(len(signals), len(classes), width))

        def inputs(self):
            return torch.zeros(2, WINDOW, len(signals))

    return type("Growing", (Growing,), attributes)()


def windows(signals):
    """Draw windows in which each signal's values do not depend on the other signals."""
    columns = []
    for name in signals:
        noise = torch.randn(64, WINDOW, generator=torch.Generator().manual_seed(ord(name)))
        columns.append(SCALES[name][0] + SCALES[name][1] * noise)
    return torch.stack(columns, 2)
