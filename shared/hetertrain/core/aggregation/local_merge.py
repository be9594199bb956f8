"""The model that a cell's own work gives while the cloud is out of reach.

Sums by base version are what the cloud needs, 8 bytes a parameter for each. A model of the cell's
own needs only what they come to, one vector: so its memory does not grow with what waits for the
cloud.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from hetertrain import codec
from hetertrain.core.aggregation.server_step import server_step
from hetertrain.core.aggregation.update import (
    RUN_VALUES,
    Checkpoint,
    Mass,
    Partial,
    blocks,
    slots_for,
)
from hetertrain.core.batch_norm.layers import is_fixed, merge_integers, statistics_spans
from hetertrain.core.messages import Update
from hetertrain.core.policy import Statistics, WeightPolicy
from hetertrain.core.recipe import RECIPE, Recipe

BASES_MAX = 4
"""Sums of more base versions are brought together."""


@dataclass(slots=True)
class LocalMerge:
    """All work that the cloud is not known to have, on its way into a model of ``version``."""

    version: int
    weights: WeightPolicy
    max_lag: int
    moves: NDArray[np.float64]
    """Σ w·delta, in examples, of the updates before ``_newest``; shape (layout.size,)."""
    is_whole: bool = False
    """All that there was at the beginning has been added."""
    recipe: Recipe = RECIPE
    _integers: NDArray[np.int64] | None = None
    _mass: Mass = field(default_factory=Mass)
    _newest: Partial = field(default_factory=Partial)

    def add(self, update: Update, statistics: Mapping[int, Statistics]) -> None:
        """Add an admitted update."""
        delta = codec.parse(update.payload, self.moves.size)
        has_room = self._newest.has_room(slots_for(delta.peak()))
        if len(self._newest.groups | {update.base_version: None}) > BASES_MAX or not has_room:
            self._move()
        usual = statistics.get(update.base_version, Statistics())
        self._newest.add(update, delta, usual, self.recipe)

    def _move(self) -> None:
        partial, self._newest = self._newest, Partial()
        for base, group in sorted(partial.groups.items()):
            lag = min(max(self.version - base, 0), self.max_lag)
            factor = self.weights.discount(lag) * group.examples_cap * 2.0**-codec.FRACTION_BITS
            for start in range(0, self.moves.size, RUN_VALUES):
                run = slice(start, start + RUN_VALUES)
                self.moves[run] += group.sums[run] * factor
        if partial.integers is not None:
            known = partial.integers if self._integers is None else self._integers
            self._integers = np.maximum(known, partial.integers)
        for item in partial.contributions.values():
            self._mass.count(item.node, item.mass, item.covers)

    def cut(self, checkpoint: Checkpoint, tensors: Iterable[codec.Tensor] = ()) -> Checkpoint:
        """Return the cloud's newest checkpoint with all the work in it, as a cut would merge it; a
        fresh update counts in full.

        Each node's mass counts once, so the sum of all rounds' means comes out. The number stays
        the checkpoint's: what starts from this model is to the cloud as what starts from that one,
        since deltas add. A gateway knows no layout, so a variance may come out negative: nodes
        clamp it in ``ParameterLayout.unflatten``. Fixed statistics among the ``tensors`` are kept.

        No server optimiser takes part: its state is in the cloud, which applies it to this work.
        """
        self._move()
        pieces = blocks(self.moves.size, (1.0, self._mass), recipe=self.recipe)
        mean = ((run, self.moves[run] / divisor) for run, divisor in pieces)
        vector = server_step(checkpoint.vector, mean, self.weights.server_rate)
        integers = checkpoint.integers
        if self._integers is not None and self._integers.size:
            integers = merge_integers(integers, self._integers)
        for span in statistics_spans(tensors) if is_fixed(integers) else ():
            vector[span] = checkpoint.vector[span]
        return Checkpoint(checkpoint.version, vector, integers)
