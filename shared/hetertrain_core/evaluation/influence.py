"""Limits each node's influence on a decision, and pools F1, IoU, mAP, AUC and R² that way.

These scores relate a model's errors to what there was to find. A node without events has no useful
score of its own: its F1 is 0 for one false alarm and for 200. So the nodes' statistics are pooled,
each with a weight that is the same for all models compared. The weight is 1 unless the node stands
out in its examples, its events, the errors that all models make, or the difference between the
models. Each class or column has weights of its own.

Where events are rare, every node that has some stands out from the fleet. Each limit is therefore
taken over the fleet and over the *witnesses*, the nodes with events, and the higher one applies. A
lone witness is believed, since nobody can contradict it.

RMSE and quantiles are not pooled here. Each node has a value of its own that shows its false
alarms, and their statistics cannot tell an event from a broken sensor.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from math import nan
from statistics import median_low

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.evaluation.average_precision import CLASS, FEW_OBJECTS, Ranking
from hetertrain_core.evaluation.pooling import Floats, Kind, Statistic, hit_weight, sizes_of

Flags = NDArray[np.bool_]
SCORES = frozenset(Kind) - {Kind.RMSE, Kind.QUANTILE}
WEIGHT_MEDIANS_MAX = 4
"""In a comparison, a node counts up to this many times the median node."""
NODES_PER_TRIMMED = 50
"""One node may be an exception, and one more for each this many nodes."""
CROWD_NODES = 10
"""From this many nodes on, a single one is an exception, and no longer a part of the fleet."""
WITNESSES_PER_TRIMMED = 5
"""The fleet's exceptions may all claim events, as long as they are one in this many witnesses."""
EXCEPTION_FACTOR = 1.5
"""An exception has more than this multiple of any ordinary node's load. Beyond that limit, its
weight falls with the square, so a gross fault has almost no influence."""
EXPLAINED_SHARE_MIN = 0.1
"""A node is a witness of an R² if a model explains this share of its targets' deviations."""


class BoundedPool:
    """One or more models' statistics of one form, each from the same nodes in the same order."""

    def __init__(self, *models: Sequence[Statistic]) -> None:
        tables: dict[Kind, type[_Table]] = {Kind.AUC: _Auc, Kind.R2: _R2, Kind.MAP: _Map}
        tables[Kind.LABEL_AUC] = _LabelAuc
        self._table = table = tables.get(models[0][0].kind, _F1)(models)
        examples, witnesses = table.counts.max(0), table.witnesses
        weights = _within(examples, WEIGHT_MEDIANS_MAX * _median(examples[:, 0]))
        share = self._bound(weights * table.events, witnesses)
        # A node with implausibly many events sets no limit for the others.
        weights, witnesses = weights * share, witnesses & (share * WEIGHT_MEDIANS_MAX > 1)
        weights *= self._bound(weights * table.errors(weights).min(0), witnesses)
        # In an AUC, one node's garbage also moves the others' errors, until it has lost its weight.
        cleaned = weights * self._trim(weights * table.change(weights), witnesses)
        self._weights = weights * self._trim(weights * table.change(cleaned), witnesses)

    @property
    def has_only_witnesses(self) -> bool:
        """Whether every node has events, so that its own score has a meaning."""
        return bool((self._table.witnesses.sum(1) >= self._table.columns_min).all())

    @property
    def weights(self) -> Floats:
        """Each node's weight in each class or column, with the shape (nodes, columns)."""
        return self._weights

    def values(self) -> list[float]:
        """Return each model's score; NaN: there are no events by which to judge it."""
        return [float(each) for each in self._table.values(self._weights)]

    def stands_out(self, index: int) -> bool:
        """Tell whether a node has lost more than half of its weight in some class or column. A
        lone witness is judged where it is one, since its misses are errors of other classes too.
        """
        witnesses, weights = self._table.witnesses, self._weights[index]
        is_alone = witnesses[index] & (witnesses.sum(0) == 1)
        return bool(2 * (weights[is_alone] if is_alone.any() else weights).min() < 1)

    def _bound(self, loads: Floats, witnesses: Flags) -> Floats:
        """Return weights that trim exceptions, and cap any minority at a few medians."""
        limits = WEIGHT_MEDIANS_MAX * self._usual(_median, loads, witnesses)
        return np.minimum(_within(loads, limits), self._trim(loads, witnesses))

    def _trim(self, loads: Floats, witnesses: Flags) -> Floats:
        usual = self._usual(partial(_ordinary_max, num_nodes=len(loads)), loads, witnesses)
        return _within(loads, EXCEPTION_FACTOR * usual) ** 2

    def _usual(self, pick: Callable[[Floats], float], loads: Floats, witnesses: Flags) -> Floats:
        """Return for each column the fleet's load or the witnesses', whichever is higher."""
        return np.array(
            [
                max(pick(column), pick(column[among]) if among.any() else 0.0, self._table.unit)
                for column, among in zip(loads.T, witnesses.T, strict=True)
            ]
        )


def num_trimmed(num_nodes: int) -> int:
    """Return how many of so many nodes may be exceptions."""
    return 1 + num_nodes // NODES_PER_TRIMMED


def speak_for(num: int, num_nodes: int) -> bool:
    """Tell whether ``num`` of so many nodes are more than exceptions, whose word changes nothing
    for the others.
    """
    return num > max(num_nodes >= CROWD_NODES, num_nodes // NODES_PER_TRIMMED)


def capped[Load: (int, float)](loads: Sequence[Load]) -> list[Load]:
    """Limit the largest magnitude in a crowd to ``WEIGHT_MEDIANS_MAX`` times the next one.

    A limit in medians would also change the sums of sound fleets, whose nodes differ widely.
    """
    if len(loads) < CROWD_NODES:
        return list(loads)
    limit = WEIGHT_MEDIANS_MAX * sorted(abs(each) for each in loads)[-2]
    return [min(max(each, -limit), limit) for each in loads]


def bounded_weights(examples: Mapping[str, int]) -> dict[str, int]:
    """Cap weights at ``WEIGHT_MEDIANS_MAX`` medians, and at those of all other nodes together."""
    cap = WEIGHT_MEDIANS_MAX * median_low(examples.values())
    within = {node: min(count, cap) for node, count in examples.items()}
    total = sum(within.values())
    return {node: min(count, total - count) or count for node, count in within.items()}


def _median(values: Floats) -> float:
    return float(np.sort(values)[(len(values) - 1) // 2])


def _ordinary_max(loads: Floats, num_nodes: int) -> float:
    trimmed = max(1, min(num_trimmed(num_nodes), len(loads) // WITNESSES_PER_TRIMMED))
    return float(np.sort(loads)[max(len(loads) - 1 - trimmed, 0)])


def _within(loads: Floats, limits: Floats | float) -> Floats:
    """Return the weights, up to 1, that keep loads within their limits."""
    weights: Floats = np.divide(limits, loads, out=np.ones_like(loads), where=loads > limits)
    return weights


class _Table(ABC):
    """One kind's statistics. Arrays have the shape (models, nodes, columns), or (nodes, columns) if
    they hold for all models, as weights do.
    """

    events: Floats
    """How much there is to find."""
    witnesses: Flags
    unit = 1.0
    """A load that is never unusual: one example."""
    columns_min = 1
    """A score needs events in this many columns."""

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        self.counts = np.array([[[part.count] for part in parts] for parts in models], np.float64)

    @abstractmethod
    def errors(self, weights: Floats) -> Floats:
        """Return the errors of each model on each node, before the node's own weight."""

    def change(self, weights: Floats) -> Floats:
        """Return how much the models differ on each node."""
        found: Floats = np.ptp(self.errors(weights), axis=0)
        return found

    @abstractmethod
    def values(self, weights: Floats) -> Floats:
        """Return each model's score."""


def _numbers(models: Sequence[Sequence[Statistic]]) -> Floats:
    width = max(len(part.numbers) for parts in models for part in parts)
    found = np.zeros((len(models), len(models[0]), width))
    for rows, parts in zip(found, models, strict=True):
        for row, part in zip(rows, parts, strict=True):
            row[: len(part.numbers)] = part.numbers
    return found


class _F1(_Table):
    """An F1 or IoU. Its statistics do not tell a miss from a false alarm, so only a hit proves an
    event.
    """

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        super().__init__(models)
        numbers = _numbers(models)
        self._hits, self._mistakes = numbers[..., ::2], numbers[..., 1::2]
        self.events = (self._hits + self._mistakes).min(0)
        self.witnesses = self._hits.max(0) > 0
        self.columns_min = 2 if models[0][0].kind is Kind.MACRO_F1 else 1
        self._hit_weight = hit_weight(models[0][0].kind)

    def errors(self, weights: Floats) -> Floats:  # noqa: ARG002  # an AUC needs them
        return self._mistakes

    def change(self, weights: Floats) -> Floats:
        found: Floats = np.maximum(super().change(weights), np.ptp(self._hits, axis=0))
        return found

    def values(self, weights: Floats) -> Floats:
        is_found = self.witnesses.any(0)
        if is_found.sum() < self.columns_min:
            return np.full(len(self.counts), nan)
        # All models are judged on the same classes, to which one node's garbage adds none.
        is_kept = is_found | ((self.events > 0).sum(0) > 1)
        hits, mistakes = ((weights * n).sum(1)[:, is_kept] for n in (self._hits, self._mistakes))
        totals = hits + mistakes / self._hit_weight
        scores = np.divide(hits, totals, out=np.zeros_like(hits), where=hits > 0)
        found: Floats = scores.mean(1)
        return found


class _Map(_Table):
    """An event is an object."""

    unit = FEW_OBJECTS  # Else the chance differences in rare classes would be trimmed.

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        super().__init__(models)
        tables = [[part.table for part in parts] for parts in models]
        # The class 0 gives a fleet without any boxes a column.
        classes = np.unique(np.concatenate([[0.0], *(t[:, CLASS] for own in tables for t in own)]))
        self._rankings = [Ranking(own, classes) for own in tables]
        objects = np.array([each.objects for each in self._rankings])
        self.events, self.witnesses = objects.max(0), objects.min(0) > 0

    def errors(self, weights: Floats) -> Floats:
        return np.array([each.errors(weights) for each in self._rankings])

    def change(self, weights: Floats) -> Floats:
        hits = np.ptp([each.hits for each in self._rankings], axis=0)
        found: Floats = np.maximum(super().change(weights), hits)
        return found

    def values(self, weights: Floats) -> Floats:
        # All models are judged on the same classes.
        weights = weights * self.witnesses.any(0)
        return np.array([each.value(weights, is_area=True) for each in self._rankings])


class _R2(_Table):
    """An event is a deviation of the target from the median node's mean."""

    unit = 0.0

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        super().__init__(models)
        numbers = _numbers(models)
        means, self._spreads, self._errors = (numbers[..., start::3] for start in range(3))
        self._means = means - np.median(means, axis=1, keepdims=True)
        deviations = self._spreads + self.counts * self._means**2
        self.events = deviations.max(0) + self._errors.min(0)
        self.witnesses = self._errors.min(0) < (1 - EXPLAINED_SHARE_MIN) * deviations.min(0)

    def errors(self, weights: Floats) -> Floats:  # noqa: ARG002  # an AUC needs them
        return self._errors

    def values(self, weights: Floats) -> Floats:
        counts = weights * self.counts
        with np.errstate(all="ignore"):
            centre = (counts * self._means).sum(1, keepdims=True) / counts.sum(1, keepdims=True)
            spreads = (weights * self._spreads + counts * (self._means - centre) ** 2).sum(1)
            # The targets are the same, so no model gains by a node that reports wider ones.
            scores = 1 - ((weights * self._errors).sum(1) / spreads.mean(0)).mean(1)
        return np.asarray(np.where(np.isfinite(scores), scores, nan))


class _Auc(_Table):
    """The columns are the negatives and the positives. An example's error is the share of the other
    class that is on its wrong side.
    """

    unit = 0.5  # The error of an example that is ranked by chance.
    columns_min = 2

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        super().__init__(models)
        positives = np.array([[[part.argument] for part in parts] for parts in models])
        self._classes = np.concatenate([self.counts - positives, positives], axis=2)
        self.events = self._classes.max(0)
        self.witnesses = self._classes.min(0) > 0
        self._groups = [self._ranked(parts) for parts in models]

    @staticmethod
    def _ranked(parts: Sequence[Statistic]) -> tuple[NDArray[np.intp], NDArray[np.intp], Floats]:
        """Return each group's rank, which ties share, its index in the weights, and its size."""
        cells = [
            2 * index + (sizes_of(part).cumsum() > part.count - part.argument)
            for index, part in enumerate(parts)
        ]
        ranks = np.unique(np.concatenate([p.numbers for p in parts]), return_inverse=True)[1]
        return ranks, np.concatenate(cells), np.concatenate(list(map(sizes_of, parts)))

    def errors(self, weights: Floats) -> Floats:
        found = []
        for ranks, cells, sizes in self._groups:
            is_positive, masses = cells % 2 == 1, weights.ravel()[cells] * sizes
            low, high = (np.bincount(ranks, masses * side) for side in (~is_positive, is_positive))
            above = (low[::-1].cumsum()[::-1] - low / 2) / (low.sum() or 1.0)
            below = (high.cumsum() - high / 2) / (high.sum() or 1.0)
            wrong = sizes * np.where(is_positive, above[ranks], below[ranks])
            found.append(np.bincount(cells, wrong, weights.size).reshape(weights.shape))
        return np.array(found)

    def values(self, weights: Floats) -> Floats:
        totals = (weights * self._classes).sum(1)
        if not totals.all():
            return np.full(len(totals), nan)
        found: Floats = 1 - (weights * self.errors(weights)).sum(1)[:, 1] / totals[:, 1]
        return found


class _LabelAuc(_Table):
    """Each label has the two columns of an AUC."""

    unit = _Auc.unit

    def __init__(self, models: Sequence[Sequence[Statistic]]) -> None:
        super().__init__(models)
        labels = range(len(models[0][0].labels))
        self._tables = [_Auc([[p.labels[n] for p in parts] for parts in models]) for n in labels]
        self.events = np.hstack([each.events for each in self._tables])
        self.witnesses = np.hstack([each.witnesses for each in self._tables])
        self.columns_min = self.events.shape[1]

    def _each(self, weights: Floats) -> Iterator[tuple[_Auc, Floats]]:
        return zip(self._tables, np.hsplit(weights, len(self._tables)), strict=True)

    def errors(self, weights: Floats) -> Floats:
        return np.concatenate([table.errors(own) for table, own in self._each(weights)], axis=2)

    def values(self, weights: Floats) -> Floats:
        found: Floats = np.mean([table.values(own) for table, own in self._each(weights)], axis=0)
        return found
