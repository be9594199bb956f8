"""The default disagreement of two models' outputs, from 0 to 1.

Classes, class scores and masks give the share of classes that differ. Numbers give their mean
distance in standard deviations of the outputs, so that one limit suits any unit. A file does not
say whether its floats are class scores. In doubt they count as numbers, because the largest of
several measurements would stay the same however wrong they were.
"""

import re
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from hetertrain._inference.graph.interface import Arrays, Interface

VALUES_MAX, COLUMNS_MAX = 1024, 128
"""A larger output is sampled at the same places in both models."""
SPREAD_SHARE_MIN = 1e-4
"""The least spread, as a share of the mean. A constant output may differ by rounding."""
ASPECT_MAX = 8
"""A segmenter's two axes are pixels up to this ratio, and beyond it points and their classes."""
_CLASS_METRIC = re.compile(r"(?<![a-z])(acc|accuracy|f1|m?iou|dice|jaccard|precision|recall|auc)")
_MASK_METRIC = re.compile(r"(?<![a-z])(m?iou|dice|jaccard)")
_NUMBER_METRIC = re.compile(r"(?<![a-z])(r?mse|mae|mape|r2|psnr|ssim|epe)(?![a-z])")
_SCORES = re.compile("logit|prob|class|mask")
_BOXES = re.compile("(?<!gear)(?<!gear_)box|detections")


class OutputSample(NamedTuple):
    """What is compared of one output."""

    shape: tuple[int, ...]
    values: Any
    """Classes in one axis, or numbers by row and column."""


Samples = dict[str, OutputSample]


class Distances:
    """Compares some outputs of a graph with another graph's. It remembers their spread."""

    def __init__(self, graph: Interface, names: Collection[str], metrics: Collection[str]) -> None:
        """``metrics`` names the release's metrics, which show what kind of model it is."""
        self._shapes = {name: graph.outputs[name][1] for name in names}
        self.unfit = [n for n in names if n in graph.lists or _BOXES.search(n.lower())]
        """The outputs that list objects, whose order means nothing."""
        said = " ".join(metrics).lower()
        self._has_numbers = bool(_NUMBER_METRIC.search(said))
        self._is_classifier = bool(_CLASS_METRIC.search(said)) and not self._has_numbers
        self._is_segmenter = bool(_MASK_METRIC.search(said))
        self._readings: dict[str, tuple[int | None, float | None]] = {}
        self._spreads: dict[tuple[str, int], _Spread] = {}

    def sample(self, outputs: Arrays) -> Samples:
        """Copy what is needed of the outputs. The first call must give those of the own graph."""
        found = {}
        for name, shape in self._shapes.items():
            if isinstance(array := outputs.get(name), np.ndarray):
                if name not in self._readings:
                    self._readings[name] = self._reading(name, array)
                found[name] = self._sampled(array, shape, *self._readings[name])
        return found

    def measure(self, pairs: Sequence[tuple[Samples, Samples]]) -> list[float | None]:
        """Return the largest disagreement among each pair's outputs; None if they do not match."""
        found: list[float | None] = [0.0 if _match(*pair) else None for pair in pairs]
        groups: dict[tuple[str, tuple[int, ...]], list[int]] = {}
        for index, (ours, theirs) in enumerate(pairs):
            for name in ours.keys() & theirs.keys() if found[index] is not None else ():
                groups.setdefault((name, ours[name].values.shape), []).append(index)
        for (name, shape), indices in groups.items():
            both = np.array([[pairs[i][side][name].values for i in indices] for side in (0, 1)])
            if not both.size:
                continue
            if len(shape) == 1:
                distances = (both[0] != both[1]).mean(1)
            else:
                spread = self._spreads.setdefault((name, shape[1]), _Spread()).after(both)
                distances = (np.minimum(np.abs(both[0] - both[1]), spread) / spread).mean((1, 2))
            for index, distance in zip(indices, distances.tolist(), strict=True):
                found[index] = max(found[index] or 0.0, distance)
        return found

    def _reading(self, name: str, array: Any) -> tuple[int | None, float | None]:
        """Return the axis of an output's class scores, and the threshold of each single score."""
        shape = self._shapes[name] or array.shape
        if array.dtype.kind != "f" or not array.size:
            return None, None
        is_image = len(shape) > 3
        # Exporters often declare the number of channels as dynamic, so the real sizes decide.
        is_channels_last = is_image and array.shape[-1] < min(array.shape[1 - len(shape) : -1])
        axis = 1 - len(shape) if is_image and not is_channels_last else -1
        is_named = bool(_SCORES.search(name.lower()))
        is_alone = self._is_classifier and len(self._shapes) == 1
        is_bounded = array.min() >= 0 and array.max() <= 1
        is_probability = is_bounded and "logit" not in name.lower()
        is_single = len(shape) < 2 or array.ndim < -axis or array.shape[axis] == 1
        is_mask = "mask" in name.lower() or (is_alone and self._is_segmenter)
        if is_mask and len(shape) == 3 and array.ndim > 1:
            short, long = sorted(sides := array.shape[-2:])
            axis, is_single = sides.index(short) - 2, short == 1 or long <= ASPECT_MAX * short
        if is_single:
            return None, (0.5 * is_probability if is_named or is_alone else None)
        is_normalised = is_bounded and np.allclose(array.sum(axis), 1, atol=0.02)
        if is_probability and not is_normalised and (is_named or is_alone):
            return axis, 0.5  # Several labels can apply at once.
        is_scores = is_named or is_alone or is_normalised or (is_image and not self._has_numbers)
        return (axis if is_scores else None), None

    def _sampled(
        self, array: Any, shape: Sequence[int | None], axis: int | None, threshold: float | None
    ) -> OutputSample:
        if axis is not None and array.ndim >= -axis and array.size:
            cut = array.ndim + axis
            scores = array.reshape(int(np.prod(array.shape[:cut])), array.shape[cut], -1)
            rows, pixels = np.divmod(_places(array.size // array.shape[cut]), scores.shape[2])
            rest = array.shape[:cut] + array.shape[cut + 1 :]
            chosen = scores[rows, :, pixels]
            return OutputSample(
                rest, chosen.argmax(1) if threshold is None else _sets(chosen > threshold)
            )
        kind = array.dtype.kind
        if threshold is not None or not (kind == "f" or (kind in "iu" and self._has_numbers)):
            values = array.reshape(-1)[_places(array.size)]
            is_cut = threshold is not None and kind == "f"
            return OutputSample(array.shape, values > threshold if is_cut else values)
        # Columns can have different units, but the pixels of an image have one.
        has_columns = len(shape) in (2, 3) and shape[-1] and array.ndim and array.size
        table = array.reshape(-1, array.shape[-1] if has_columns else 1)
        if table.size > COLUMNS_MAX:
            columns = _places(table.shape[1], COLUMNS_MAX)
            table = table[_places(len(table), VALUES_MAX // len(columns))[:, None], columns]
        return OutputSample(array.shape, table.astype(np.float64))


class _Spread:
    """The running standard deviation of each column of one output, in both models."""

    def __init__(self) -> None:
        self._num, self._origin = 0, np.zeros(0)
        self._sums = self._squares = np.zeros(())

    def after(self, both: Any) -> Any:
        """Add values by model, input, row and column, and return the smaller model's spread.

        The larger one would let a model hide its distance behind its own wild outputs.
        """
        values = both.reshape(2, -1, both.shape[-1])
        if not self._num:
            self._origin = values[:, :1].copy()
        values = values - self._origin
        self._num += values.shape[1]
        self._sums = self._sums + values.sum(1)
        self._squares = self._squares + (values * values).sum(1)
        variance = (self._squares / self._num - (self._sums / self._num) ** 2).min(0)
        least = (SPREAD_SHARE_MIN * self._origin[0, 0]) ** 2 + 1e-60
        return np.sqrt(np.maximum(variance, least))


def _sets(has_label: Any) -> Any:
    """Return one value for each row, which is equal for rows with the same labels."""
    packed = np.ascontiguousarray(np.packbits(has_label, axis=1))
    return packed.view(f"S{packed.shape[1]}")[:, 0]


def _match(ours: Samples, theirs: Samples) -> bool:
    pairs = [(ours[name], theirs[name]) for name in ours.keys() & theirs.keys()]
    return bool(pairs) and all(
        a.shape == b.shape and a.values.shape == b.values.shape for a, b in pairs
    )


@lru_cache(maxsize=32)
def _places(size: int, most: int = VALUES_MAX) -> Any:
    """Choose indices by the golden ratio, since a stride could stay in one column of an image."""
    if size <= most:
        return np.arange(size)
    return np.sort((np.arange(most) * 0.6180339887498949 % 1 * size).astype(np.intp))
