"""The model that a cell's own work gives while the cloud is out of reach.

The gateway takes the cloud's server step for each update, so the cell's vehicles build on each
other. Such updates form a *chain*. Their sum means nothing without the steps between them, so the
gateway forwards how far they have moved the model. The cloud adds the cell's share of that move,
because all other cells have corrected the same error meanwhile.
"""

from dataclasses import replace

import numpy as np

from hetertrain_core import codec
from hetertrain_core.aggregation.fleet_step import Apart
from hetertrain_core.aggregation.momentum import TURNS, blocks_of
from hetertrain_core.aggregation.queue import LocalStep
from hetertrain_core.aggregation.server_step import AVERAGE_DECAY, ServerOptimizer
from hetertrain_core.aggregation.statistics import FleetStatistics
from hetertrain_core.aggregation.update import Contribution, Mass, Partial, aggregate
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.layout import VARIANCE, ParameterLayout, Vector
from hetertrain_core.learning.policy import Statistics
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from hetertrain_core.protocol.events import Attendance
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.model import Model

BYTES_PER_VALUE = 64
"""The most memory that local versions take for each value of the model, beside a gateway's own."""


class LocalMerge:
    """A version of the cloud, and the steps that a gateway has taken from it."""

    def __init__(
        self, base: Model, layout: ParameterLayout | None = None, recipe: Recipe = RECIPE
    ) -> None:
        """Start from ``base``. Without the model's ``layout``, steps have no momentum."""
        self.base, self._recipe = base, recipe
        self.checkpoint = base.checkpoint
        """The model after all steps. It keeps the base's number: to the cloud, an update of this
        model is one of the base."""
        self.usual = base.config.statistics.get(base.version, Statistics())
        """The base's statistics, which bound the chain in the cloud."""
        self.contributions: dict[tuple[str, int], Contribution] = {}
        self.is_whole = False
        """All updates that waited at the beginning have been added."""
        self._move = np.zeros_like(base.checkpoint.vector)
        self._fleet, self._lately = FleetStatistics(), self.usual
        self._layers = () if layout is None else layers_of(layout.places)
        self._optimizer, self._variances = None, None
        if layout is not None:
            buffers = layout.buffers()
            # The orthogonal push of an old job has faded in the cloud, and must not return here.
            age = {TURNS: np.array([float(base.version)])}
            blocks = blocks_of(layout.places)
            self._optimizer = ServerOptimizer(StrategyConfig(AUTO), buffers, age, blocks)
            self._variances = np.flatnonzero(buffers == VARIANCE)

    def add(self, update: Update, step: LocalStep) -> None:
        """Take one server step with an admitted update."""
        before, config, recipe = self.checkpoint, self.base.config, self._recipe
        partial, rules = Partial(), recipe.server_step
        partial.add(update, codec.parse(update.payload, before.vector.size), self._lately, recipe)
        heard = Mass(self._fleet.mass(self._lately.examples_cap).nodes | partial.mass.nodes)
        made = aggregate(
            replace(before, version=max(before.version, update.base_version)),
            partial,
            replace(config.weights, fleet_share=step.nodes / len(heard.nodes)),
            mean_discount=1.0,
            max_lag=config.policy.max_lag,
            fleet_mass=heard,
            variances=self._variances,
            optimizer=self._optimizer if step.span else None,
            phase=Apart(len(heard.nodes)),
            recipe=replace(recipe, server_step=replace(rules, turn_span=step.span)),
            layers=self._layers,
        )
        self.checkpoint = replace(made, version=before.version)
        # A version that ends with a clipped update has had no healthy one to correct it.
        trust = self._lately.clip(partial.in_order()[0].norm, recipe)
        self._learn(partial)
        # The last turn alone leans towards one node. Other cells average that out too, if any.
        decay = AVERAGE_DECAY * rules.turn_span / (step.span or rules.turn_span)
        change = made.vector - self.base.checkpoint.vector - self._move
        self._move += np.float32(trust * (1 + decay) / (len(self.contributions) + decay)) * change

    def _learn(self, partial: Partial) -> None:
        """Follow the cell's statistics, because its updates shrink while the base's stay."""
        config, usual = self.base.config, self.usual
        terms = config.weights, self._lately, len(self.contributions), config.policy.max_lag
        self._lately = self._fleet.learn(partial, *terms, Attendance(1, True), self._recipe)
        if usual.norm_median:  # Faulty nodes may be most of a small cell.
            self._lately = replace(
                usual, norm_median=min(usual.norm_median, self._lately.norm_median)
            )
        for key, item in partial.contributions.items():
            self.contributions[key] = replace(item, mass=min(item.examples, usual.examples_cap))

    def sums(self) -> Vector:
        """Return the averaged move as ``PartialSums.is_chain`` has it; shape ``(size,)``."""
        items = self.contributions.values()
        mean_mass = sum(item.mass for item in items) / len(items)
        return np.nan_to_num(self._move) * np.float32(mean_mass / self.usual.examples_cap)
