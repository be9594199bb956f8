"""The race's task in NumPy, which is fast enough to tune the baselines."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from hetertrain._task import build_model, make_task
from hetertrain_bench.fashion import NUM_LABELS
from hetertrain_bench.learning.race.course import Course
from hetertrain_bench.learning.race.task import (
    BATCH_EXAMPLES,
    HIDDEN,
    MOMENTUM,
    PIXELS,
    ImagesTask,
    small_images,
)
from hetertrain_core.learning.layout import Vector

ADAM_DECAY, ADAM_EPSILON = 0.999, 1e-8
FLUSH_STEPS, TINY, LOGIT_MIN = 100, 1e-20, -30.0
"""These keep values from becoming subnormal, which would be many times slower."""

Rows = NDArray[np.int64]


class Perceptron:
    """Trains and evaluates flat vectors, with the course's optimiser."""

    def __init__(self, course: Course) -> None:
        (pixels, labels), held_out = small_images(course.directory)
        self._pixels = pixels.numpy()
        self._targets = np.eye(NUM_LABELS, dtype=np.float32)[labels.numpy()]
        self._held_out = [each.numpy() for each in held_out]
        self._is_adam = course.optimizer == "adam"
        self._rng = np.random.default_rng(course.seed)
        model = build_model(make_task(ImagesTask, {}), None, course.seed)
        self.initial = np.concatenate([p.detach().numpy().T.ravel() for p in model.parameters()])

    def error(self, vector: Vector) -> float:
        """Return the share of wrong classes among the held-out images; 1 after a divergence."""
        pixels, labels = self._held_out
        _, logits = _forward(_tensors(vector), pixels)
        return float((logits.argmax(1) != labels).mean()) if np.isfinite(logits).all() else 1.0

    def train(self, vector: Vector, rows: Rows, *, steps: int, rate: float) -> Iterator[int]:
        """Train a vector in place with a new optimiser; yield the number of each finished step."""
        gradient, first, second = np.zeros((3, len(vector)), np.float32)
        tensors, gradients, needed = _tensors(vector), _tensors(gradient), steps * BATCH_EXAMPLES
        epochs = [self._rng.permutation(rows) for _ in range(math.ceil(needed / len(rows)))]
        for step, batch in enumerate(np.concatenate(epochs)[:needed].reshape(steps, -1), 1):
            self._differentiate(tensors, batch, gradients)
            first *= MOMENTUM
            first += gradient
            if self._is_adam:
                second *= ADAM_DECAY
                second += gradient * gradient
                scale = math.sqrt((1 - ADAM_DECAY**step) / (1 - ADAM_DECAY))
                length = rate * scale * (1 - MOMENTUM) / (1 - MOMENTUM**step)
                vector -= length * first / (np.sqrt(second) + ADAM_EPSILON * scale)
            else:
                vector -= rate * first
            if step % FLUSH_STEPS == 0:
                first[np.abs(first) < TINY] = 0
            yield step

    def _differentiate(self, tensors: list[Vector], batch: Rows, gradients: list[Vector]) -> None:
        pixels = self._pixels.take(batch, 0)
        hidden, logits = _forward(tensors, pixels)
        odds = np.exp(np.maximum(logits - logits.max(1, keepdims=True), LOGIT_MIN))
        outer = (odds / odds.sum(1, keepdims=True) - self._targets.take(batch, 0)) / len(batch)
        inner = (outer @ tensors[2].T) * (hidden > 0)
        np.dot(pixels.T, inner, out=gradients[0])
        inner.sum(0, out=gradients[1])
        np.dot(hidden.T, outer, out=gradients[2])
        outer.sum(0, out=gradients[3])


def _tensors(vector: Vector) -> list[Vector]:
    """Return views of each layer's weights, as (inputs, outputs), and of its biases."""
    lower = vector[: (PIXELS + 1) * HIDDEN].reshape(-1, HIDDEN)
    upper = vector[lower.size :].reshape(-1, NUM_LABELS)
    return [lower[:-1], lower[-1], upper[:-1], upper[-1]]


def _forward(tensors: list[Vector], pixels: Vector) -> tuple[Vector, Vector]:
    hidden = np.maximum(pixels @ tensors[0] + tensors[1], 0)
    return hidden, hidden @ tensors[2] + tensors[3]
