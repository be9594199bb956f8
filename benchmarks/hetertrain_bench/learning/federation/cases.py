"""The table's cases: which task runs on how many cars, and how long each side trains."""

from __future__ import annotations

from dataclasses import dataclass

from hetertrain_bench.harness import Results


@dataclass(frozen=True, slots=True)
class Case:
    """A task on a fleet."""

    task: str
    cars: int
    pooled_steps: int
    """Pooled training makes this many. It soon overfits a task with few examples."""
    tuning_days: int
    """The fleet is tuned for this long, and the baseline server for the same steps."""
    spacing: float = 1.05
    """A baseline's steps grow by this factor from one candidate to the next."""
    device: str = "cpu"
    """Where it computes. A perceptron's step is too small to gain from a GPU."""
    path: str = ""
    """Where the task's data was found."""

    @property
    def name(self) -> str:
        """What ``--only`` calls it."""
        return f"{self.task}/{self.cars}"

    @property
    def columns(self) -> Results:
        """The first columns of its rows."""
        return {"task": self.task, "cars": self.cars}


CASES = (
    Case("images", 30, 20_000, 5),
    Case("images_batch_norm", 30, 20_000, 5),
    Case("engines", 30, 6000, 5),
    Case("engines_batch_norm", 30, 6000, 5),
    Case("fuel", 30, 6000, 5),
    Case("flights", 30, 10_000, 5),
    Case("streets", 30, 6000, 2, device="auto"),
    Case("resnet18", 30, 3000, 2, spacing=1.15, device="auto"),
    Case("images", 300, 80_000, 1),
    Case("images_batch_norm", 300, 80_000, 1),
    Case("flights", 300, 40_000, 1),
    Case("resnet18", 300, 30_000, 1, spacing=1.15, device="auto"),
)
"""The other data has too few engines, cars or frames for 300 cars."""
