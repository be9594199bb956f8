"""Linear regression on made-up data: a task whose optimum is known.

A node nearly solves it within one update, and all nodes find about the same solution. Work that
counts twice therefore overshoots at once, which makes this the hardest test of stability.
"""

from collections.abc import Iterator
from functools import cache

import torch
from torch import nn

from hetertrain._task import Node
from hetertrain_lab.built_in import BuiltInTask
from hetertrain_lab.driving import Batch, read_share, shuffled_batches

NUM_INPUTS, NODE_ROWS, CLOUD_ROWS, BATCH_ROWS = 40, 256, 1024, 32
NOISE = 0.05
"""The standard deviation of the targets' noise; no model has an error below its square."""
NODES_MAX = 10_000


class LeastSquaresTask(BuiltInTask):
    """Fits 40 weights with plain SGD; the headline is the mean squared error, about 1 untrained."""

    headline_metric = "mse"
    headline_direction = "min"

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a linear map: (rows, 40) to (rows, 1)."""
        del node
        return nn.Linear(NUM_INPUTS, 1, bias=False)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (inputs, targets) of the node's own rows without end."""
        index, _ = read_share(node, NODES_MAX)
        return shuffled_batches(*_rows(index + 2, NODE_ROWS), BATCH_ROWS, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the node's rows."""
        del node
        return NODE_ROWS

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean squared error."""
        return nn.functional.mse_loss(model(batch[0]).squeeze(1), batch[1])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the error on rows that no node holds."""
        del node
        return {"mse": self.loss(model, _rows(1, CLOUD_ROWS)).item(), "examples": CLOUD_ROWS}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build plain stochastic gradient descent."""
        return torch.optim.SGD(model.parameters(), lr=0.05)


@cache
def _rows(seed: int, count: int) -> Batch:
    truth = torch.randn(NUM_INPUTS, generator=torch.Generator().manual_seed(0)) / NUM_INPUTS**0.5
    rng = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, NUM_INPUTS, generator=rng)
    return inputs, inputs @ truth + NOISE * torch.randn(count, generator=rng)
