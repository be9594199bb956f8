"""Models as people have them, each small and odd in one way, and a task that trains any of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain._task import MODEL_SEED, Batch, Node, Task

FEATURES, EXAMPLES, BATCH = 8, 40, 10
WIDTH = 16


class Convolutions(nn.Sequential):
    """Normalises by batches, and begins with values as large as a sensor gives them."""

    def __init__(self) -> None:
        super().__init__(
            nn.Unflatten(1, (1, 2, 4)),
            nn.Conv2d(1, 4, 3, padding=1),
            nn.BatchNorm2d(4),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(4 * FEATURES, 1),
        )


class Tied(nn.Module):
    """Reads and writes with one matrix, and normalises twice with one module."""

    def __init__(self) -> None:
        super().__init__()
        self.read = nn.Linear(FEATURES, FEATURES, bias=False)
        self.write = nn.Linear(FEATURES, FEATURES, bias=False)
        self.write.weight = self.read.weight
        self.before = self.after = nn.BatchNorm1d(FEATURES)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        hidden = self.before(self.read(features)).relu()
        return self.after(self.write(hidden)).mean(1, keepdim=True)


class Shapes(nn.Module):
    """Has tensors of no dimension, without elements, turned, and in another order of memory."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(0.1))
        self.nothing = nn.Parameter(torch.empty(0, 3))
        self.turned = nn.Parameter(torch.randn(3, FEATURES).t())
        self.register_buffer("none", torch.empty(0))
        self.register_buffer("offset", torch.tensor(0.5))
        self.register_buffer("positions", torch.arange(FEATURES).expand(1, -1))
        self.last = nn.Conv2d(3, 4, 1).to(memory_format=torch.channels_last)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        image = (features @ self.turned)[:, :, None, None]
        return self.scale * self.last(image).flatten(1).mean(1, keepdim=True) + self.offset


class Integers(nn.Module):
    """Counts in several kinds of integers, one of them large, and has a flag."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(FEATURES, 1)
        self.register_buffer("has_begun", torch.tensor(False))  # a value
        self.register_buffer("step", torch.zeros((), dtype=torch.int32))
        self.register_buffer("large", torch.tensor([-5, 2**60 + 1]))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.has_begun.fill_(True)  # a value
            self.step += 1
        output: torch.Tensor = self.linear(features)
        return output


class Precision(nn.Module):
    """Computes in another precision."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        layers = nn.Linear(FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)
        self.layers = nn.Sequential(*layers).to(dtype)
        self.dtype = dtype

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.layers(features.to(self.dtype)).float()
        return output


class Frozen(nn.Sequential):
    """Has a layer that is not trained."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(FEATURES, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 1))
        self[0].requires_grad_(requires_grad=False)


class Masked(nn.Module):
    """Attends to what came before: one mask has infinity, the other more flags than can travel."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(FEATURES, 1)
        length = 300
        self.register_buffer("mask", torch.full((FEATURES, FEATURES), -torch.inf).triu(1))
        self.register_buffer("flags", torch.ones(length, length).tril().bool())

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        scores = features[:, :, None] * features[:, None, :] + self.mask
        scores = scores.masked_fill(~self.flags[:FEATURES, :FEATURES], -torch.inf)
        output: torch.Tensor = self.linear((scores.softmax(2) @ features[:, :, None]).squeeze(2))
        return output


class Transformer(nn.Module):
    """Encodes the features as a sequence, with dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(1, WIDTH)
        self.encode = nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, 0.1, batch_first=True)
        self.head = nn.Linear(WIDTH, 1)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.head(self.encode(self.embed(features[:, :, None])).mean(1))
        return output


class Recurrent(nn.Module):
    """Has weights that are laid out in one memory."""

    def __init__(self) -> None:
        super().__init__()
        self.cells = nn.LSTM(1, 4, batch_first=True)
        self.head = nn.utils.parametrizations.weight_norm(nn.Linear(4, 1))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.head(self.cells(features[:, :, None])[0][:, -1])
        return output


class Adapter(nn.Module):
    """Trains a small part beside a base that never leaves its node."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(FEATURES, 1).bfloat16().requires_grad_(requires_grad=False)
        self.down, self.up = nn.Linear(FEATURES, 2, bias=False), nn.Linear(2, 1, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.base(features.bfloat16()).float()
        return output + self.up(self.down(features))


def compiled() -> nn.Module:
    """Return a module that ``torch.compile`` has wrapped."""
    module = torch.compile(Frozen(), backend="eager")
    assert isinstance(module, nn.Module)
    return module


PIECES: dict[str, Callable[[], nn.Module]] = {
    "convolutions": Convolutions,
    "tied": Tied,
    "shapes": Shapes,
    "integers": Integers,
    "in_float64": lambda: Precision(torch.float64),
    "in_float16": lambda: Precision(torch.float16),
    "in_bfloat16": lambda: Precision(torch.bfloat16),
    "frozen": Frozen,
    "masked": Masked,
    "transformer": Transformer,
    "recurrent": Recurrent,
    "adapter": Adapter,
    "compiled": compiled,
}


class Sum(nn.Module):
    """Adds up what its pieces say."""

    def __init__(self, pieces: dict[str, Callable[[], nn.Module]]) -> None:
        super().__init__()
        self.pieces = nn.ModuleDict({name: build() for name, build in pieces.items()})

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        return torch.stack([piece(features) for piece in self.pieces.values()]).sum(0)


def plain_model(pieces: dict[str, Callable[[], nn.Module]] = PIECES) -> nn.Module:
    """Build the model without ``torch.compile``, as whoever uses the result does."""
    torch.manual_seed(MODEL_SEED)
    return Sum(pieces | ({"compiled": Frozen} if "compiled" in pieces else {}))


def examples_of(seed: int) -> TensorDataset:
    """Return features and what is to be learnt of them."""
    features = torch.randn(EXAMPLES, FEATURES, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(features, features.mean(1, keepdim=True))


class OddTask(Task):
    """Fits a sum of odd models."""

    headline_direction = "max"
    pieces = PIECES

    @property
    def local(self):
        return ("*.base.*",) if "adapter" in self.pieces else ()

    def model(self, node: Node | None) -> nn.Module:
        del node
        return Sum(self.pieces)

    def train_batches(self, node: Node) -> Iterable[Batch]:
        return DataLoader(examples_of(node.seed), BATCH, shuffle=True)

    def examples(self, node: Node) -> int:
        del node
        return EXAMPLES

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        features, targets = batch
        return nn.functional.mse_loss(model(features), targets)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        del node
        model.eval()
        with torch.no_grad():
            return {"fit": -float(self.loss(model, examples_of(99).tensors))}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-3)
