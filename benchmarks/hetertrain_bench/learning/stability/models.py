"""The models of the varied tasks in ``bench stability``."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import cache
from itertools import islice, pairwise

import torch
from torch import Tensor, nn

from hetertrain_bench.learning.stability.data import PIXELS, DataSet, emissions, small_digits
from hetertrain_lab.digits import NUM_DIGITS
from hetertrain_lab.driving import CLASS_NAMES, NUM_INPUTS, WINDOW_SECONDS, shuffled_batches

CHANNELS = 2 + len(CLASS_NAMES)
STRIPS, BINS, RANK = 4, 16, 6
PRETRAINING_STEPS = 150


def constant_linear(inputs: int, outputs: int, value: float) -> nn.Module:
    """Build a linear map whose weights all start at ``value``, and whose bias starts at zero."""
    layer = nn.Linear(inputs, outputs)
    nn.init.constant_(layer.weight, value)
    nn.init.zeros_(layer.bias)
    return layer


def perceptron(activation: Callable[[], nn.Module], *widths: int) -> nn.Sequential:
    """Build an MLP with these widths, from its inputs to its outputs."""
    model = nn.Sequential(nn.Linear(widths[0], widths[1]))
    for inputs, outputs in pairwise(widths[1:]):
        model.extend([activation(), nn.Linear(inputs, outputs)])
    return model


def convolutional() -> nn.Module:
    """Build two convolutions over the seconds of a driving window, each with BatchNorm."""
    return nn.Sequential(
        _Channels(),
        nn.Conv1d(CHANNELS, 16, 2, stride=2, bias=False),
        nn.BatchNorm1d(16),
        nn.ReLU(),
        nn.Conv1d(16, 16, 3, stride=2, bias=False),
        nn.BatchNorm1d(16),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32, 1),
    )


class Recurrent(nn.Module):
    """A GRU reads a digit in four strips, and its normalised last state is classified."""

    def __init__(self) -> None:
        super().__init__()
        self.gru = nn.GRU(PIXELS // STRIPS, 20, batch_first=True)
        self.head = nn.Sequential(nn.LayerNorm(20), nn.Linear(20, NUM_DIGITS))

    def forward(self, pixels: Tensor) -> Tensor:
        """Map pixels, (examples, 196), to logits, (examples, 10)."""
        logits: Tensor = self.head(self.gru(pixels.view(len(pixels), STRIPS, -1))[1][0])
        return logits


class Attention(nn.Module):
    """Four strips of a digit pass one residual head of self-attention, and then LayerNorm."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.project = nn.Linear(PIXELS // STRIPS, 24), nn.Linear(24, 3 * 24)
        self.positions = nn.Parameter(0.02 * torch.randn(STRIPS, 24))
        self.norm, self.head = nn.LayerNorm(24), nn.Linear(STRIPS * 24, NUM_DIGITS)

    def forward(self, pixels: Tensor) -> Tensor:
        """Map pixels, (examples, 196), to logits, (examples, 10)."""
        tokens = self.embed(pixels.view(len(pixels), STRIPS, -1)) + self.positions
        mixed = nn.functional.scaled_dot_product_attention(*self.project(tokens).chunk(3, -1))
        logits: Tensor = self.head(self.norm(tokens + mixed).flatten(1))
        return logits


class TiedDenoiser(nn.Module):
    """This autoencoder decodes with the transpose of its encoder's matrix."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.bias = nn.Linear(PIXELS, 24), nn.Parameter(torch.zeros(PIXELS))

    def forward(self, pixels: Tensor) -> Tensor:
        """Map noisy pixels, (examples, 196), to clean ones."""
        return torch.addmm(self.bias, nn.functional.elu(self.encoder(pixels)), self.encoder.weight)


class Embedded(nn.Module):
    """An MLP reads embeddings of a vehicle's class, and of its binned speed and acceleration."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(2 * BINS + len(CLASS_NAMES), 8)
        self.head = perceptron(nn.ReLU, 3 * 8, 32, 1)

    def forward(self, windows: Tensor) -> Tensor:
        """Map driving windows, (examples, 25), to CO2, (examples, 1)."""
        last = windows[:, WINDOW_SECONDS - 1 : 2 * WINDOW_SECONDS : WINDOW_SECONDS]
        bins = ((last + 2) * (BINS / 4)).long().clamp(0, BINS - 1)
        classes = windows[:, 2 * WINDOW_SECONDS :].argmax(1, keepdim=True)
        rows = torch.cat((bins, classes), 1) + BINS * torch.arange(3)
        co2: Tensor = self.head(self.table(rows).flatten(1))
        return co2


def partly_frozen() -> nn.Module:
    """Build an MLP that already knows the digits 0 to 6, and freeze its first layer."""
    model = deepcopy(_pretrained(small_digits, 7, (PIXELS, 40, 40, NUM_DIGITS)))
    model[0].requires_grad_(False)
    return model


def adapted() -> nn.Module:
    """Build a frozen MLP that knows the CO2 of cars and vans, with LoRA on its hidden layers."""
    model = deepcopy(_pretrained(emissions, 3, (NUM_INPUTS, 40, 40, 1))).requires_grad_(False)
    *hidden, head = model
    return nn.Sequential(*(_LowRank(m) if isinstance(m, nn.Linear) else m for m in hidden), head)


class _Channels(nn.Module):
    """This layer turns driving windows into time series, with the class as constant channels."""

    def forward(self, windows: Tensor) -> Tensor:
        motion = windows[:, : 2 * WINDOW_SECONDS].view(-1, 2, WINDOW_SECONDS)
        classes = windows[:, 2 * WINDOW_SECONDS :, None].expand(-1, -1, WINDOW_SECONDS)
        return torch.cat((motion, classes), 1)


class _LowRank(nn.Module):
    """This layer adds a trained product of low rank, at first zero, to a frozen matrix."""

    def __init__(self, frozen: nn.Linear) -> None:
        super().__init__()
        self.frozen = frozen
        self.down = nn.Parameter(torch.randn(frozen.in_features, RANK) / frozen.in_features**0.5)
        self.up = nn.Parameter(torch.zeros(RANK, frozen.out_features))

    def forward(self, inputs: Tensor) -> Tensor:
        return torch.addmm(self.frozen(inputs), inputs @ self.down, self.up)


@cache
def _pretrained(
    data: Callable[[], DataSet], num_classes: int, widths: tuple[int, ...]
) -> nn.Sequential:
    """Train an MLP on the first classes of a data set."""
    inputs, targets = (each[data().trait < num_classes] for each in data().training)
    loss = nn.MSELoss() if targets.is_floating_point() else nn.CrossEntropyLoss()
    # The caller's random numbers must not depend on whether the model was cached.
    with torch.random.fork_rng(devices=()):
        torch.manual_seed(0)
        model = perceptron(nn.SiLU, *widths)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3, fused=True)
    for batch in islice(shuffled_batches(inputs, targets, 64, 0), PRETRAINING_STEPS):
        loss(model(batch[0]), batch[1]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model
