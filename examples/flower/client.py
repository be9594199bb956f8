"""An ordinary Flower client that fits a linear model. It knows nothing of Heter-Train.

Each partition records half of the inputs only, so none can learn the whole model alone.
"""

import numpy as np
from flwr.client import NumPyClient

TRUE_WEIGHTS, TRUE_BIAS = np.linspace(-2.0, 2.0, 8), 0.5


class LinearClient(NumPyClient):
    """Trains on partition 0 or 1, and evaluates on held-out rows with all inputs."""

    def __init__(self, partition):
        rng = np.random.default_rng(partition)
        self.inputs, self.held_out = rng.standard_normal((400, 8)), rng.standard_normal((100, 8))
        self.inputs[:, partition % 2 :: 2] = 0.0
        self.targets = self.inputs @ TRUE_WEIGHTS + TRUE_BIAS

    def get_parameters(self, config):  # noqa: ARG002
        """Return the initial weights and bias."""
        return [np.zeros(8), np.zeros(1)]

    def fit(self, parameters, config):
        """Train one epoch."""
        weights, bias = parameters
        rate, losses = config.get("learning_rate", 0.05), []
        for batch in np.split(np.arange(len(self.inputs)), 20):
            error = self.inputs[batch] @ weights + bias - self.targets[batch]
            weights = weights - rate * error @ self.inputs[batch] / len(batch)
            bias = bias - rate * error.mean()
            losses.append(np.mean(error**2))
        return [weights, bias], len(self.inputs), {"train_loss": float(np.mean(losses))}

    def evaluate(self, parameters, config):  # noqa: ARG002
        """Return the mean squared and absolute errors."""
        weights, bias = parameters
        error = self.held_out @ (weights - TRUE_WEIGHTS) + bias - TRUE_BIAS
        return float(np.mean(error**2)), len(error), {"mae": float(np.abs(error).mean())}
