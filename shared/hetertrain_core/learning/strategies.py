"""Strategies: what a version makes of the fleet's mean delta. Options have Flower's names.

The built-in ones use only operations that IEEE 754 rounds exactly, so a replay on another machine
gives the same bits.
"""

from dataclasses import dataclass, field, fields
from importlib import import_module
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.base.text import printable, suggestion
from hetertrain_core.learning.layout import Vector

State = dict[str, NDArray[Any]]
AUTO = "auto"
"""The default, which depends on how the fleet attends (``aggregation.fleet_step``)."""
PROXIMAL_MU = 0.1
"""FedProx's default."""


class Strategy(Protocol):
    """The interface of a server optimiser, which turns the fleet's update into the next version.

    Install the class in the cloud, and set the job option ``strategy = "module:Class"``. The class
    is built again for each version, with the job's ``strategy_options`` as keyword arguments. It
    must be deterministic, because the cloud repeats its steps after a restart.

    Example::

        class Momentum:
            def __init__(self, beta=0.5):
                self.beta = beta

            def step(self, weights, delta, state):
                state["m"] = self.beta * state.get("m", 0) + (1 - self.beta) * delta
                return weights + state["m"]
    """

    def step(self, weights: Vector, delta: Vector, state: State) -> Vector:
        """Compute the parameters of the next version from the fleet's aggregated update.

        Args:
            weights: a flat float32 copy of the current parameters, without buffers.
            delta: the aggregated update, a copy of the same shape.
            state: NumPy arrays by name, empty at the first step. Store everything that the next
                step needs in this dict, because the object's attributes are not kept.

        Returns:
            The new parameters, in the shape of ``weights``. FedAvg would return
            ``weights + delta``.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class FedAvgM:
    """Server momentum (Hsu et al. 2019, arXiv 1909.06335)."""

    server_learning_rate: float = 0.5
    """With ``1 - server_momentum``, a steady delta moves the model as far as under FedAvg."""
    server_momentum: float = 0.5

    def __post_init__(self) -> None:
        _check_ranges(self, positive=("server_learning_rate",), decays=("server_momentum",))

    def step(self, weights: Vector, delta: Vector, state: State) -> Vector:
        """Apply ``m = β·m + Δ`` and ``x = x + η·m``."""
        if not state:
            state["m"] = np.zeros_like(delta)
        for run in codec.runs(delta.size):
            state["m"][run] = self.server_momentum * state["m"][run] + delta[run]
            weights[run] += self.server_learning_rate * state["m"][run]
        return weights


@dataclass(frozen=True, slots=True, kw_only=True)
class FedAdam:
    """Algorithm 2 of Reddi et al. 2021 (arXiv 2003.00295), which has no bias correction."""

    eta: float = 0.01
    beta_1: float = 0.9
    beta_2: float = 0.99
    tau: float = 0.001

    def __post_init__(self) -> None:
        _check_ranges(self, positive=("eta", "tau"), decays=("beta_1", "beta_2"))

    def step(self, weights: Vector, delta: Vector, state: State) -> Vector:
        """Update both moments, and apply ``x = x + η·m / (√v + τ)``."""
        if not state:
            state.update(m=np.zeros_like(delta), v=np.full_like(delta, self.tau * self.tau))
        first, second = state["m"], state["v"]
        for run in codec.runs(delta.size):
            first[run] = self.beta_1 * first[run] + (1 - self.beta_1) * delta[run]
            second[run] += (1 - self.beta_2) * self._change(second[run], np.square(delta[run]))
            weights[run] += self.eta * first[run] / (np.sqrt(second[run]) + self.tau)
        return weights

    def _change(self, second: Vector, squares: Vector) -> Vector:
        return squares - second


class FedYogi(FedAdam):
    """The same algorithm with Yogi's additive second moment."""

    def _change(self, second: Vector, squares: Vector) -> Vector:
        change: Vector = squares * np.sign(squares - second)
        return change


BUILT_IN: dict[str, type[FedAvgM | FedAdam] | None] = {
    AUTO: None,
    "fedavg": None,
    "fedavgm": FedAvgM,
    "fedadam": FedAdam,
    "fedyogi": FedYogi,
    "fedprox": None,
}
"""The server optimiser of each strategy; None: it has no class, and no options of its own."""


@dataclass(frozen=True, slots=True)
class StrategyConfig:
    """A job's strategy as the journal has it. Only ``proximal_mu`` reaches nodes."""

    name: str = "fedavg"
    """One of ``BUILT_IN``, or ``module:Class``."""
    options: dict[str, float] = field(default_factory=dict)
    proximal_mu: float = 0.0

    @classmethod
    def of(cls, name: str, options: dict[str, float]) -> StrategyConfig:
        """Check a choice without importing user code. Defaults are filled in, so that a journal
        does not depend on those of the release that reads it.

        Raises:
            ValueError: a built-in strategy has no such option, or a value is out of range.
        """
        options = dict(options)
        mu = options.pop("proximal_mu", PROXIMAL_MU if name == "fedprox" else 0.0)
        if mu < 0:
            raise ValueError(f"proximal_mu must be at least 0, not {mu:g}")
        if name not in BUILT_IN:
            return cls(name, options, mu)
        optimizer = BUILT_IN[name]
        names = [] if optimizer is None else [each.name for each in fields(optimizer)]
        if unknown := sorted(options.keys() - names):
            known = [*names, "proximal_mu"]
            hint = suggestion(unknown[0], known) or f": it takes {', '.join(known)}"
            raise ValueError(f"{name} has no option {printable(unknown[0])}{hint}")
        built = None if optimizer is None else optimizer(**options)
        return cls(name, {each: getattr(built, each) for each in names}, mu)

    @property
    def is_custom(self) -> bool:
        """Whether it is the user's code."""
        return self.name not in BUILT_IN

    @property
    def has_optimizer(self) -> bool:
        """Whether the server does more than apply the mean."""
        return self.name == AUTO or self.is_custom or BUILT_IN[self.name] is not None

    def build(self) -> Strategy:
        """Build the server optimiser. A custom one is imported, and may raise anything."""
        module, _, name = self.name.partition(":")
        found = getattr(import_module(module), name) if self.is_custom else BUILT_IN[self.name]
        if not isinstance(found, type) or not hasattr(found, "step"):
            raise TypeError("expected a class with a method step(weights, delta, state)")
        strategy: Strategy = found(**self.options)
        return strategy


FEDAVG = StrategyConfig()


def _check_ranges(options: object, positive: tuple[str, ...], decays: tuple[str, ...]) -> None:
    for name in positive:
        if not 1e-12 <= (value := getattr(options, name)) <= 100:
            raise ValueError(f"{name} must be between 1e-12 and 100, not {value:g}")
    for name in decays:
        if not 0 <= (value := getattr(options, name)) < 1:
            raise ValueError(f"{name} must be at least 0 and less than 1, not {value:g}")
