"""A case of ``bench speed``: what it compares, its targets, and its row of the results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from hetertrain_bench.harness import Bench, Results, Target

GROWTH_MAX = 12.0
"""What ten times the input may cost, as a multiple. The excess over ten allows for noise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What some work took. A figure that was not measured is None."""

    cpu_seconds: float | None = None
    memory_mib: float | None = None
    """The peak."""
    wall_seconds: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One piece of work, which the product and a plain baseline both do."""

    name: str
    """Unique in its area, in lower case and with hyphens."""
    measure: Callable[[Bench], tuple[Cost, Cost]]
    """Returns the product's cost and then the baseline's. The bench's ``directory`` is empty, and
    is removed afterwards. A baseline can also be a size, such as the model's."""
    cpu_ratio_max: float | None = None
    wall_ratio_max: float | None = None
    """Only a case with this target reports wall time, which depends on the machine's load."""
    memory_ratio_max: float | None = None
    memory_mib_max: float | None = None
    tenfold_of: str = ""
    """An earlier case of the area with a tenth of the input. If both run, their CPU times' ratio
    is this case's ``growth``."""

    @property
    def targets(self) -> dict[str, Target]:
        """The targets, by their figures' names in a row."""
        limits = {
            "cpu_ratio": self.cpu_ratio_max,
            "wall_ratio": self.wall_ratio_max,
            "memory_ratio": self.memory_ratio_max,
            "memory_mib": self.memory_mib_max,
        }
        return {name: Target(at_most=most) for name, most in limits.items() if most is not None}

    def row(self, ours: Cost, plain: Cost, smaller: Cost | None) -> Results:
        """Return the figures beside their targets. ``smaller`` is the cost of ``tenfold_of``."""
        wall = {
            "wall_seconds": ours.wall_seconds,
            "plain_wall_seconds": plain.wall_seconds,
            "wall_ratio": _ratio(ours.wall_seconds, plain.wall_seconds),
            "wall_ratio_max": self.wall_ratio_max,
        }
        return (wall if self.wall_ratio_max else {}) | {
            "cpu_seconds": ours.cpu_seconds,
            "cpu_ratio": _ratio(ours.cpu_seconds, plain.cpu_seconds),
            "cpu_ratio_max": self.cpu_ratio_max,
            "growth": _ratio(ours.cpu_seconds, smaller.cpu_seconds) if smaller else None,
            "memory_mib": ours.memory_mib,
            "memory_mib_max": self.memory_mib_max,
            "memory_ratio": _ratio(ours.memory_mib, plain.memory_mib),
            "memory_ratio_max": self.memory_ratio_max,
            "baseline": {"cpu_seconds": plain.cpu_seconds, "memory_mib": plain.memory_mib},
        }


def with_tenfold(name: str, measure: Callable[[Bench, int], tuple[Cost, Cost]]) -> tuple[Case, ...]:
    """Return a usual case and one with ten times its input, which ``measure`` gets as a factor.

    Each may take twice its baseline's CPU time.
    """
    return (
        Case(name=name, measure=lambda bench: measure(bench, 1), cpu_ratio_max=2.0),
        Case(
            name=f"{name}-tenfold",
            measure=lambda bench: measure(bench, 10),
            cpu_ratio_max=2.0,
            tenfold_of=name,
        ),
    )


def _ratio(ours: float | None, plain: float | None) -> float | None:
    return round(ours / plain, 2) if ours is not None and plain else None
