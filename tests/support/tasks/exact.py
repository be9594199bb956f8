"""A task whose training gives the same bits on every processor.

PyTorch's matrix products and sums depend on the processor's vector width, so no result of this
task comes from them. Its gradient is a difference, and its learning rate is a power of two, so that
a fused multiply-add rounds like a separate one.
"""

import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import nn

from hetertrain._task import Node, Task

ROWS, COLUMNS, EXAMPLES = 12, 20, 64
LOSS_GRID = 2**20


def uniform(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).random(shape, np.float32) - np.float32(0.5)


class ExactTask(Task):
    """Pulls a matrix and a vector towards noisy targets, which differ a little between nodes.

    The matrix's target has one strong direction, so the server's orthogonal push acts on it.
    """

    def model(self, node: Node | None = None) -> nn.Module:
        del node
        start = {"matrix": uniform(0, ROWS, COLUMNS) / 4, "vector": uniform(1, ROWS) / 4}
        return nn.ParameterDict({name: torch.from_numpy(each) for name, each in start.items()})

    def train_batches(self, node: Node) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        rng = np.random.default_rng(node.order_seed)
        own = uniform(10 + int(node.labels["index"]), ROWS, COLUMNS) / 4
        target = 8 * uniform(2, ROWS, 1) * uniform(3, 1, COLUMNS) + own
        while True:
            matrix = target + uniform(int(rng.integers(1 << 30)), ROWS, COLUMNS)
            yield torch.from_numpy(matrix), torch.from_numpy(matrix[:, 0].copy())

    def examples(self, node: Node) -> int:
        return EXAMPLES * (1 + int(node.labels["index"]) % 3)

    def loss(self, model: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        errors = torch.cat([(model["matrix"] - batch[0]).ravel(), model["vector"] - batch[1]])
        known = errors.detach()
        value = round(math.fsum((known * known).tolist()) / len(known) * LOSS_GRID) / LOSS_GRID
        # The second term is zero, and has the errors as its gradient.
        return value + ((errors - known) * known).sum()

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        del node
        target = torch.from_numpy(8 * uniform(2, ROWS, 1) * uniform(3, 1, COLUMNS))
        return {"loss": self.loss(model, (target, target[:, 0])).item(), "examples": EXAMPLES}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=2**-6)
