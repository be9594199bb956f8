"""A version that an aggregation step has made, and the updates that went into it."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.learning.batch_norm.layers import Decision
from hetertrain_core.protocol.events import Attendance
from hetertrain_core.protocol.model import Model


@dataclass(frozen=True, slots=True)
class NewVersion:
    """A model to announce: a new version, or the same again as a synchronisation's key-frame."""

    model: Model
    contributions: tuple[Contribution, ...]
    """What the version was made of."""
    weights: tuple[float, ...] = ()
    """What each of them counted for, in examples."""
    attendance: Attendance | None = None
    senders: frozenset[str] = frozenset()
    """The vehicles and gateways that delivered the contributions to the cloud."""
    decision: Decision | None = None
    """As in ``AggregationRecord``, like ``shares``."""
    shares: Mapping[str, float] = field(default_factory=dict)
    cells: Mapping[str, Collection[str]] = field(default_factory=dict)
    """By gateway, the nodes whose contributions it has relayed."""
    num_discounted: int = 0
    """The updates of backlogs that count for almost nothing in it. A replay leaves this at 0."""

    @property
    def num_steps(self) -> int:
        """How many server steps it stands for: one, or its chains' steps times their shares. If the
        rest of the fleet has made as many versions meanwhile, those stand for that time already.
        """
        steps = sum(
            share * sum(each.node in self.cells.get(gateway, ()) for each in self.contributions)
            for gateway, share in self.shares.items()
        )
        lag = self.model.version - 1 - max((c.base_version for c in self.contributions), default=0)
        return round(steps) if steps > max(1, lag) else 1
