"""A model's BatchNorm layers, and how a version says that their statistics are fixed.

A fixed layer counts no batches, so its ``num_batches_tracked`` holds the mark ``FIXED``. The
decision thereby goes wherever the model goes: through gateways of any release, into checkpoints and
rollbacks, and into a job that starts from it. Counters merge by maximum and the mark is negative,
so no update can set it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hetertrain_core.codec import Tensor
from hetertrain_core.learning.layout import Integers, Role, TensorPlace, Vector

FIXED = -1_000_000_000
Decision = Mapping[str, Sequence[Sequence[float]]]
"""The means and the variances to fix, by layer. An empty decision unfixes all layers."""


@dataclass(frozen=True, slots=True)
class Layer:
    """Where a version has the shared statistics of one normalisation layer."""

    name: str
    mean: slice
    variance: slice
    counter: int
    """The index of its ``num_batches_tracked`` among the integers."""

    @property
    def channels(self) -> int:
        """The number of its means."""
        return int(self.mean.stop - self.mean.start)


def layers_of(places: Iterable[TensorPlace]) -> tuple[Layer, ...]:
    """Find the layers whose means, variances and counter are all shared; tied ones count once."""
    shared, layers = {p.name: p for p in places if p.role.travels and not p.tied_to}, []
    for variance in (each for each in shared.values() if each.is_variance and each.size):
        prefix = variance.name.removesuffix("running_var")
        mean, count = (shared.get(prefix + end) for end in ("running_mean", "num_batches_tracked"))
        has_counter = count and count.role is Role.INTEGER and count.size == 1
        if mean and count and has_counter and mean.is_statistic and mean.size == variance.size:
            means, variances = (slice(p.start, p.start + p.size) for p in (mean, variance))
            layers.append(Layer(prefix.removesuffix("."), means, variances, count.start))
    return tuple(layers)


def is_fixed(integers: Integers) -> bool:
    """Tell by a model's integers whether it has fixed statistics."""
    return FIXED in integers


def merge_integers(version: Integers, others: Integers) -> Integers:
    """Return the maximum of a version's integers and of nodes', but with the version's marks."""
    return np.where(version == FIXED, version, np.maximum(version, others))


def statistics_spans(tensors: Iterable[Tensor]) -> Iterator[slice]:
    """Yield where a vector has running statistics, for a node that knows only its ``tensors``."""
    end = 0
    for tensor in tensors:
        end += tensor.size
        if tensor.is_statistic:
            yield slice(end - tensor.size, end)


def settle(
    layers: Iterable[Layer],
    before: Vector,
    vector: Vector,
    integers: Integers,
    decision: Decision | None,
) -> Integers:
    """Undo a server step's changes to fixed statistics, and carry out a decision.

    Args:
        layers: those of the model.
        before: the version before the step, shape ``(size,)``.
        vector: the version after it, which is changed in place.
        integers: the merged integers, which are not written to.
        decision: what changes with this version, if anything.

    Returns:
        The new version's integers.
    """
    integers = integers.copy()
    for layer in layers:
        if decision and layer.name in decision:
            vector[layer.mean], vector[layer.variance] = decision[layer.name]
            integers[layer.counter] = FIXED
        elif integers[layer.counter] == FIXED:
            vector[layer.mean], vector[layer.variance] = before[layer.mean], before[layer.variance]
            integers[layer.counter] = FIXED if decision is None else 0
    return integers
