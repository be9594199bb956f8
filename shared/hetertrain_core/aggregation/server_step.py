"""The step from a model and a mean delta to the next model, in the cloud and in gateways."""

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.aggregation.fleet_step import Phase, agreement, fleet_step, without_momentum
from hetertrain_core.aggregation.momentum import MatrixBlock, blocks_of, unnormalised
from hetertrain_core.base.errors import StrategyError
from hetertrain_core.learning.layout import Marks, Role, TensorPlace, Vector
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import AUTO, FEDAVG, State, StrategyConfig

TRIAL_SIZE = 16
AVERAGE_DECAY = 8
"""Model n has the weight (1 + this) / (n + this) in an average of about the last tenth."""
MeanDelta = Iterable[tuple[slice, NDArray[np.float64]]]
"""Blocks that together cover a model."""


@dataclass(slots=True)
class ServerOptimizer:
    """A job's strategy and its state."""

    config: StrategyConfig = FEDAVG
    buffers: Marks | None = None
    """Marks what is no parameter; None: all are."""
    state: State = field(default_factory=dict)
    """Replaced by each step and never written to, so another thread may save it."""
    blocks: tuple[MatrixBlock, ...] | None = None
    """The parameters as ``auto`` pushes them; None: the model is one vector."""
    has_fixed_statistics: bool = False
    """Whether the model is pushed like one without BatchNorm; each cut sets it."""
    measures_agreement: bool = False
    """Whether a step sets ``agreement``, which costs a pass over the model."""
    agreement: float | None = None
    """The cosine of the last step's delta and the velocity before it; None: it was not measured, as
    under every strategy but ``auto``."""

    def adopt(self, config: StrategyConfig) -> None:
        """Change the strategy; the state is kept if only options change."""
        if config.name != self.config.name:
            self.state, self.agreement = {}, None
        self.config = config

    def replaces_plain_step(self, phase: Phase) -> bool:
        """Tell whether ``step`` writes every parameter in this phase; otherwise it writes none."""
        return phase is not None if self.config.name == AUTO else self.config.has_optimizer

    def step(
        self,
        before: Vector,
        delta: Vector,
        into: Vector,
        phase: Phase = None,
        recipe: Recipe = RECIPE,
    ) -> None:
        """Write the next parameters ``into`` a model, and leave its buffers alone. Only the
        strategy ``auto`` reads ``phase`` and ``recipe``; without a phase, it keeps the plain step.
        With one, it takes ``delta`` for its state.

        Raises:
            StrategyError: the strategy failed, or its result is unusable; nothing has changed.
        """
        if self.config.name == AUTO:
            self._fleet_step(before, delta, into, phase, recipe)
            return
        where = np.ones(before.size, np.bool_) if self.buffers is None else self.buffers == 0
        weights = before[where]
        # Sorted, so that the order is the same after a restart.
        state = {name: self.state[name].copy() for name in sorted(self.state)}
        try:
            with np.errstate(all="ignore"):
                result = self.config.build().step(weights, delta[where], state)
                result = np.asarray(result, np.float32)
            state = {name: np.asarray(array, order="C") for name, array in state.items()}
            _check(result, weights.size, state)
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            raise _failed(self.config, error) from error
        into[where], self.state = result, state

    def _fleet_step(
        self, before: Vector, delta: Vector, into: Vector, phase: Phase, recipe: Recipe
    ) -> None:
        """Work in ``into`` and ``delta`` themselves: every job runs this, with the largest models
        too. Buffers stand there as zeros meanwhile, so that no norm has them.
        """
        if phase is None:
            self.state, self.agreement = without_momentum(self.state), None
            return
        buffers = np.flatnonzero(() if self.buffers is None else self.buffers)
        moved = into[buffers]
        into[:] = before
        into[buffers] = delta[buffers] = 0
        if self.blocks is None:
            self.blocks = blocks_of([TensorPlace("", before.shape, Role.PARAMETER, 0)])
        blocks = unnormalised(self.blocks) if self.has_fixed_statistics else self.blocks
        self.agreement = agreement(delta, self.state, phase) if self.measures_agreement else None
        self.state = fleet_step(into, delta, self.state, phase, blocks, recipe)
        into[buffers] = moved


def server_step(
    before: Vector,
    mean: MeanDelta,
    server_rate: float,
    *,
    optimizer: ServerOptimizer | None = None,
    phase: Phase = None,
    recipe: Recipe = RECIPE,
) -> Vector:
    """Return ``before + server_rate · mean``. With an ``optimizer``, the parameters are what it
    makes of the same delta in this ``phase``.

    Raises:
        StrategyError: as ``ServerOptimizer.step``.
    """
    # Pages take memory only once they are written, so each array is written only where it is
    # needed. The sums behind ``mean`` are then gone before both are full.
    vector, delta = np.empty_like(before), np.empty_like(before)
    is_replaced = optimizer is not None and optimizer.replaces_plain_step(phase)
    buffers = None if optimizer is None else optimizer.buffers
    for run, block in mean:
        step = server_rate * block
        if is_replaced:
            delta[run] = step
        if not is_replaced or (buffers is not None and buffers[run].any()):
            step += before[run]
            vector[run] = step
        del block, step  # Freed before the next ones are computed.
    if optimizer is not None and optimizer.config.has_optimizer:
        optimizer.step(before, delta, vector, phase, recipe)
    return vector


def try_strategy(config: StrategyConfig) -> None:
    """Let a custom strategy make two steps on made-up values, twice over.

    Raises:
        StrategyError: it cannot be loaded, fails, or is not deterministic.
    """
    if not config.is_custom:
        return
    results = set()
    for optimizer in (ServerOptimizer(config), ServerOptimizer(config)):
        weights = np.linspace(-1, 2, TRIAL_SIZE, dtype=np.float32)
        for _ in range(2):
            optimizer.step(weights, np.linspace(0.02, -0.01, TRIAL_SIZE, dtype=np.float32), weights)
        results.add(weights.tobytes())
    if len(results) > 1:
        raise StrategyError(
            f"strategy {config.name} is not deterministic, so a restart could not repeat its "
            "versions: keep counters and seeds in 'state'"
        )


def _check(result: Vector, size: int, state: State) -> None:
    if result.shape != (size,):
        raise ValueError(f"step must return weights of shape ({size},), not {result.shape}")
    if not np.isfinite(result).all():
        raise ValueError("step returned weights that are not finite")
    for name, array in state.items():
        if not isinstance(name, str) or not name.isidentifier() or name.startswith("__"):
            raise ValueError(f"keys of state must be names such as 'momentum', not {name!r}")
        if array.dtype.kind not in "biuf" or array.itemsize > 8 or not np.isfinite(array).all():
            raise ValueError(f"state[{name!r}] must be an array of finite real numbers")


def _failed(config: StrategyConfig, error: BaseException) -> StrategyError:
    advice = "install it in the cloud" if isinstance(error, ImportError) else "correct it"
    cause = " ".join(f"{type(error).__name__}: {error}".split())[:300]
    return StrategyError(f"strategy {config.name} failed ({cause}): {advice}, or choose another")
