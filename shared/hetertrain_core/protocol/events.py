"""What happens to a state machine beside the messages that it gets, what it says of itself, and
what a journal keeps.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from hetertrain_core.learning.batch_norm.layers import Decision
from hetertrain_core.learning.policy import SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.strategies import FEDAVG, StrategyConfig
from hetertrain_core.protocol.messages import Content

UNNAMED_RECIPE = "0.5"
"""The recipe of a record that names none, because 0.5.0 or an earlier release wrote it."""


@dataclass(frozen=True, slots=True)
class NodeGone:
    """A node said goodbye, or was silent for too long."""

    node: str


@dataclass(frozen=True, slots=True)
class SyncOrdered:
    """An operator asks for a synchronisation now."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class Waiting:
    """What a machine waits for: a stable code and a sentence."""

    code: str
    text: str


def waiting_for_updates(need: int, have: int) -> Waiting:
    """Say that updates of more nodes are needed for what comes next."""
    nodes = "node" if need == 1 else "nodes"
    return Waiting("updates", f"updates of {need} {nodes}, {have} present")


@dataclass(frozen=True, slots=True)
class Attendance:
    """Who was there at a cut. Heartbeats are not journalled, so the cut's record says it."""

    num_active: int
    is_apart: bool = False
    """All work comes in turns (``pacing.turns``)."""
    has_older: bool = False
    """Only in stored journals: some nodes got no receipts, so the cut had no momentum."""
    steps: int | None = None
    """The local steps in the median node's newest update. None: 0.4.0 wrote the record."""


@dataclass(frozen=True, slots=True)
class AggregationRecord:
    """The journal's mark that all accepted before it became ``version``."""

    version: int
    sync: int | None = None
    """The synchronisation that this cut ended."""
    attendance: Attendance | None = None
    """None: the step does not depend on it, as in other schemes than ``sap``."""
    recipe: str = RECIPE.name
    """The name of the recipe that made the step."""
    decision: Decision | None = None
    """What this version changed about BatchNorm's fixed statistics, if anything."""
    shares: Mapping[str, float] = field(default_factory=dict)
    """For each gateway with a chain in this version, its cell's share of the fleet."""


@dataclass(frozen=True, slots=True)
class ConfigRecord:
    """The journal's mark that the job's configuration changes here."""

    policy: SyncPolicy
    weights: WeightPolicy
    run_id: str
    strategy: StrategyConfig = FEDAVG
    recipe: str = RECIPE.name
    """The name of the recipe that weighs the following updates, which happens before their cut."""
    checks_relayed: bool = False
    """Whether gateways are held to ``merge.relayed``. Up to 0.6.0 they were not, and a replay
    must merge exactly what was merged then."""

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any]) -> ConfigRecord:
        """Read what ``asdict`` wrote."""
        policy, weights = SyncPolicy(**plain["policy"]), WeightPolicy(**plain["weights"])
        strategy = StrategyConfig(**plain.get("strategy", {}))
        recipe, checks = plain.get("recipe", UNNAMED_RECIPE), plain.get("checks_relayed", False)
        return cls(policy, weights, plain["run_id"], strategy, recipe, checks)


@dataclass(frozen=True, slots=True)
class SkipRecord:
    """The journal's mark that the same model is ``version`` from here on: after a power cut, the
    numbers between may have been other versions, which nodes hold.
    """

    version: int


Record = Content | AggregationRecord | ConfigRecord | SkipRecord
