"""What is measured of a model: a few numbers by name, on a node's own data or on the cloud's."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Self, SupportsFloat

from hetertrain_core.base.errors import TrainError

METRICS_MAX, METRIC_NAME_CHARACTERS_MAX = 32, 64
EXAMPLES = "examples"
"""Among a task's metrics: how many examples they rest on."""
STATISTICS_BYTES_MAX = 8192
"""Of all statistics of one evaluation on one node."""


class Reading(float):
    """A node's value of a metric, with the encoded ``pooling.Statistic`` behind it. It goes
    wherever numbers go; frames and JSON have the number alone, and ``statistics_of`` beside it.
    """

    __slots__ = ("statistic",)
    statistic: bytes

    def __new__(cls, value: float, statistic: bytes = b"") -> Self:
        """Join the two."""
        made = super().__new__(cls, value)
        made.statistic = statistic
        return made


class Poolable(ABC):
    """What ``hetertrain.metrics`` returns."""

    @property
    @abstractmethod
    def bytes_max(self) -> int:
        """What its statistics take at most."""

    @property
    @abstractmethod
    def examples(self) -> int:
        """How many it is of."""

    @abstractmethod
    def reading(self) -> float:
        """Return the value, as a ``Reading`` if the examples are usable."""


def statistics_of(metrics: Mapping[str, float]) -> dict[str, bytes]:
    """Return the statistics of those metrics that have any."""
    return {name: each.statistic for name, each in metrics.items() if isinstance(each, Reading)}


def with_statistics(
    metrics: Mapping[str, float], statistics: Mapping[str, bytes]
) -> dict[str, float]:
    """Undo ``statistics_of``; statistics that are too large together are dropped."""
    if sum(map(len, statistics.values())) > STATISTICS_BYTES_MAX:
        return dict(metrics)
    return {n: Reading(v, statistics[n]) if n in statistics else v for n, v in metrics.items()}


def pooled_examples(metrics: Mapping[str, SupportsFloat]) -> int | None:
    """Return the most examples of a ``Poolable`` among metrics; None: there is none."""
    return max((v.examples for v in metrics.values() if isinstance(v, Poolable)), default=None)


def check_metrics(metrics: Mapping[str, SupportsFloat]) -> dict[str, float]:
    """Return metrics as plain numbers, not finite ones included: arrays and tensors of one number
    are that number, and a ``Poolable`` is its reading.

    Raises:
        TrainError: a name is too long, a value is not a number, or there are too many or their
            statistics may grow too large.
    """
    if not hasattr(metrics, "items"):
        raise TrainError(
            f'metrics are numbers by name, as {{"mae": 1.5}}, not a {type(metrics).__name__}'
        ).data_free()
    if len(metrics) > METRICS_MAX:
        raise TrainError(
            f"{len(metrics)} metrics are too many: {METRICS_MAX} can be sent"
        ).data_free()
    # By the largest size, so that what passes on a sample passes on every vehicle.
    sizes = {name: each.bytes_max for name, each in metrics.items() if isinstance(each, Poolable)}
    if sum(sizes.values()) > STATISTICS_BYTES_MAX:
        raise TrainError(
            f"the statistics of these metrics may take more than {STATISTICS_BYTES_MAX} bytes: "
            f"{', '.join(f'{name} {size}' for name, size in sizes.items())}. Leave one out"
        ).data_free()
    found = {}
    for name, value in metrics.items():
        if not isinstance(name, str) or not 0 < len(name) <= METRIC_NAME_CHARACTERS_MAX:
            raise TrainError(
                f"a metric is called {name!r}: give a name of at most "
                f"{METRIC_NAME_CHARACTERS_MAX} characters"
            ).data_free("a metric's name is too long, or is no text")
        try:
            found[name] = value.reading() if isinstance(value, Poolable) else float(value)
        except (TypeError, ValueError, OverflowError, RuntimeError) as error:  # the last is torch's
            raise TrainError(f"metric {name!r} is not a number: {error}").data_free(
                f"metric {name!r} is not a number"
            ) from error
    return found


def examples_in(metrics: Mapping[str, float]) -> int | None:
    """Return how many examples metrics say they rest on; None: they have no such count."""
    count = float(metrics.get(EXAMPLES, -1))
    return int(count) if 0 <= count < 1 << 53 and count.is_integer() else None
