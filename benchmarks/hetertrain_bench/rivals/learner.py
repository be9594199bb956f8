"""The learner of all sides: a perceptron with one hidden layer, and plain SGD. It imports only
numpy, so that it runs in Flower's environment too.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

HIDDEN_UNITS, NUM_LABELS, BATCH_EXAMPLES = 128, 10, 32

Floats = NDArray[np.float32]
Examples = tuple[NDArray[np.uint8], NDArray[np.int64]]
"""Pixels of shape ``(images, pixels)``, and labels."""


def initial_weights(num_pixels: int, seed: int) -> Floats:
    """Draw a model as one vector, with He's initialisation: 101,770 weights for 784 pixels."""
    rng = np.random.default_rng(seed)
    size = (num_pixels + 1) * HIDDEN_UNITS + (HIDDEN_UNITS + 1) * NUM_LABELS
    weights = np.zeros(size, np.float32)
    for layer in _layers(weights):
        layer[:-1] = rng.normal(0, (2 / (len(layer) - 1)) ** 0.5, layer[:-1].shape)
    return weights


def is_right(weights: Floats, pixels: Floats, labels: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Tell for each image, with pixels from 0 to 1, whether it gets the right label."""
    with np.errstate(all="ignore"):
        _, logits = _forward(weights, pixels)
    return np.asarray((logits.argmax(axis=1) == labels) & np.isfinite(logits).all(axis=1))


def tensors(weights: Floats) -> dict[str, Floats]:
    """Return views of the weight matrices and biases, by name and in the vector's order."""
    first, second = _layers(weights)
    return {
        "0.kernel": first[:-1],
        "0.offset": first[-1],
        "1.kernel": second[:-1],
        "1.offset": second[-1],
    }


def _layers(weights: Floats) -> tuple[Floats, Floats]:
    """Return views of both layers; the last row of each is its bias."""
    border = weights.size - (HIDDEN_UNITS + 1) * NUM_LABELS
    return weights[:border].reshape(-1, HIDDEN_UNITS), weights[border:].reshape(-1, NUM_LABELS)


def _forward(weights: Floats, pixels: Floats) -> tuple[Floats, Floats]:
    first, second = _layers(weights)
    hidden = np.maximum(pixels @ first[:-1] + first[-1], 0)
    return hidden, hidden @ second[:-1] + second[-1]


class Learner:
    """One node's data and order of batches."""

    def __init__(self, examples: Examples, learning_rate: float, seed: tuple[int, int]) -> None:
        """``seed``: the run's, and the node's index."""
        self.pixels, self.labels = examples
        self._learning_rate = learning_rate
        self._rng = np.random.default_rng(seed)

    def step(self, weights: Floats) -> None:
        """Descend the cross-entropy of one batch, in place."""
        batch = self._rng.integers(len(self.labels), size=BATCH_EXAMPLES)
        pixels = self.pixels[batch].astype(np.float32) / np.float32(255)
        first, second = _layers(weights)
        hidden, logits = _forward(weights, pixels)
        error = np.exp(logits - logits.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(BATCH_EXAMPLES), self.labels[batch]] -= 1
        error *= self._learning_rate / BATCH_EXAMPLES
        back = (error @ second[:-1].T) * (hidden > 0)
        for layer, inputs, outputs in ((first, pixels, back), (second, hidden, error)):
            layer[:-1] -= inputs.T @ outputs
            layer[-1] -= outputs.sum(axis=0)
