"""A job's synchronisation scheme, and the fleet's statistics. Both travel with each version.

One machine serves all synchronisation schemes; a scheme is a preset of these numbers. ``sap`` is
Heter-Train's own (semi-asynchronous with global interval synchronisation, after Geng et al. 2024);
``fedavg`` (McMahan et al. 2017), ``fedbuff`` (Nguyen et al. 2022) and ``fedasync`` (Xie et al.
2019), and with a message for each step ``ssgd``, ``asgd`` and ``ssp`` (Ho et al. 2013), run on the
same code, so they compare fairly.
"""

import hashlib
from dataclasses import dataclass, replace
from math import ceil, sqrt
from typing import Annotated

from pydantic import Field

from hetertrain_core import codec
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import Tier

EXAMPLES_CAP_FIRST = 1 << 16
"""The cap on examples before the first cut has shown what is usual."""

VALUE_LIMIT_MEDIANS = 32.0
VALUE_LIMIT_MIN, VALUE_LIMIT_MAX = codec.VALUE_MAX, 2.0**20
"""An update is refused for a value beyond so many times the median norm, within these bounds."""

HOLD_SECONDS = 3600.0
"""The longest that a node waits for a version, whatever happens to its aggregator."""
SSP_CLOCK_BOUND = 3

HEARTBEATS_PER_SECOND, HEARTBEAT_SECONDS_MAX = 1000, 600.0
"""A large fleet speaks less often: so many heartbeats are what one listener can take beside other
work."""
RETURNS_PER_SECOND, RETURN_SECONDS_MAX = 100, 600.0
"""After an outage a fleet comes back at this rate."""

# What nodes accept of a version's configuration: wider than any job's options.
_Label = Annotated[str, Field(max_length=64)]
_Seconds = Annotated[float, Field(gt=0, le=1 << 40)]
_Factor = Annotated[float, Field(ge=0, le=1 << 20)]
_Count = Annotated[int, Field(ge=0, le=1 << 32)]


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncPolicy:
    """When the aggregator makes a version (``cut_*``) and synchronises, and how a node paces its
    updates. A vehicle can ignore the fields about aggregation, and those that time synchronisations
    and pulls."""

    name: _Label = "sap"
    """The policy."""
    cut_fraction: float = 0.25
    """An aggregation step needs updates from this share of the active nodes (at least one)."""
    cut_gather: _Factor = 0.5
    """An aggregation step with enough updates waits for this share of the time since the last one,
    or for all active nodes. Nodes pace themselves by the versions, so those that are alike fall
    into step, and fewer versions are broadcast. A gateway waits for this share of its last batch's
    flight."""
    cut_seconds: _Seconds = 2.0
    """An aggregation step comes at the latest this long after the first update of a version."""
    sync_seconds: _Seconds | None = 20.0
    """Time between global synchronisations; None: never."""
    sync_deadline_seconds: _Seconds = 1.0
    """How long a sync waits for flushes, and a node for the sync's checkpoint."""
    sync_quorum: float = 0.5
    """The share of active nodes whose flush closes a sync before its deadline."""
    pull_lag: _Count | None = 16
    """A node whose last work started from a version so far back is asked to send what it has
    (urgent pull, as in Port, Su and Li 2022); None: never."""
    max_lag: _Count = 64
    """Updates with a higher staleness are refused; their node puts them back into its unsent
    progress."""
    pace_seconds: _Seconds | None = 1.0
    """A node publishes at the latest this long after its last update, if its link is free."""
    pace_steps: _Count | None = None
    """A node publishes after so many local steps. In a private job, these are the bounded steps of
    a report."""
    hold_after_update: bool = False
    """A node waits for the next version after each update (synchronous schemes)."""
    hold_at_sync: bool = True
    """A node that has flushed waits for the sync's model; else it trains on meanwhile."""
    evaluate_on_nodes: bool = False
    """Nodes evaluate versions on their own held-out data."""
    is_dense: bool = False
    """Updates and versions travel as float32 in every bandwidth class (uncompressed baselines)."""
    parameters: str = "{}"
    """What the job sets of its task's ``Parameters``, as JSON. Nodes take it up with the next
    version."""
    budget_seconds: _Seconds = 1.0
    """The time whose share of the link an update may fill if ``pace_seconds`` is None. With
    ``sap``, ``pace_seconds`` divided by it is the period multiplier. In a private job, a value from
    2 is the time of a turn."""

    def __post_init__(self) -> None:
        if self.pace_seconds is None and self.pace_steps is None:
            raise ValueError("a policy needs pace_seconds, pace_steps, or both")
        if not 0 < self.cut_fraction <= 1 or not 0 < self.sync_quorum <= 1:
            raise ValueError("cut_fraction and sync_quorum are shares in (0, 1]")
        if min(self.max_lag, self.cut_gather) < 0:
            raise ValueError("max_lag and cut_gather cannot be negative")
        if self.cut_seconds <= 0 or self.sync_deadline_seconds <= 0:
            raise ValueError("cut_seconds and sync_deadline_seconds must be more than 0")

    @property
    def clock_bound(self) -> int | None:
        """How many updates a vehicle may be ahead of the slowest (``clocks``); None: any number.

        It is no field, because earlier nodes could not verify a signed model with one more.
        """
        return SSP_CLOCK_BOUND if self.name == "ssp" else None

    @property
    def awaits_merge(self) -> bool:
        """Whether a node keeps its unmerged updates and paces itself by them (``unmerged``). The
        other schemes stay as they were published. No field either, for the same reason.
        """
        return self.name == "sap" and not self.hold_after_update

    def period_seconds(self, bits_per_second: float, size: int, recipe: Recipe = RECIPE) -> float:
        """Return the least time between two messages of a model of ``size`` on such a link.

        A slow link gets longer periods, so that ``Compression.least_bytes`` for each parameter fit
        into its share of one; a fast one is not flooded.
        """
        pace = self.pace_seconds if self.pace_seconds is not None else self.budget_seconds
        if self.is_dense:
            return pace
        rules = recipe.compression
        least_bits = 8 * rules.least_bytes * size
        return max(pace, least_bits / (bits_per_second * rules.budget_share))

    def budget_bytes(
        self,
        tier: Tier,
        size: int,
        seconds: float,
        *,
        is_flush: bool = False,
        recipe: Recipe = RECIPE,
    ) -> int | None:
        """Return how long an update, a partial or a version may be, ``seconds`` after the last one;
        None: all of it goes, exactly. A flush has the same budget, whatever ``is_flush`` says.
        """
        del is_flush
        if self.is_dense:
            return None
        rules = recipe.compression
        period = self.period_seconds(tier.rate_bits_per_second, size, recipe)
        seconds = min(max(seconds, period), rules.periods_max * period)
        budget = tier.budget_bytes(seconds, rules.budget_share)
        enough = max(ceil(rules.enough_bytes * size), rules.enough_bytes_min)
        return codec.MINIMUM_BUDGET_BYTES + min(budget, enough)

    @property
    def stretch(self) -> float:
        """The factor by which the aggregator has lengthened the period; 1 if it has not."""
        if not self.awaits_merge or self.pace_seconds is None:
            return 1.0
        return max(1.0, self.pace_seconds / self.budget_seconds)

    def tolerance(
        self, seconds: float, *, is_version: bool = False, recipe: Recipe = RECIPE
    ) -> float:
        """Return the share of its squared norm that an update or a version may leave out,
        ``seconds`` after the last one: what it leaves out waits about as long for the next.

        Where slow steps have stretched the period, that wait is as few steps as at the usual pace,
        and counts as little.
        """
        rules = recipe.compression
        seconds /= self.stretch
        haste = sqrt(rules.tolerance_seconds / max(seconds, rules.tolerance_seconds))
        most = rules.tolerance_max
        if is_version:  # With a period of under a second, the error is corrected sooner.
            waits = min(max(seconds, self.pace_seconds or 1.0), 1.0)
            most = min(most, rules.version_tolerance_max / waits)
        return 0.0 if self.is_dense else max(most * haste, rules.tolerance_min)

    def nodes_for_cut(self, num_active: int) -> int:
        """Return how many nodes must have reported before a cut."""
        return max(1, ceil(num_active * self.cut_fraction))


@dataclass(frozen=True, slots=True)
class Statistics:
    """The fleet's typical values, frozen at each version, so that a weight never depends on the
    order of arrival. An update is weighed by the statistics of its base version, everywhere
    alike."""

    examples_cap: Annotated[int, Field(ge=1, le=1 << 42)] = EXAMPLES_CAP_FIRST
    """C: the most examples that a node counts for."""
    norm_median: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    """M: the running median of the deltas' L2 norm; 0 while unknown."""

    @property
    def norm_limit(self) -> float:
        """The largest norm that an update counts with, under the default recipe."""
        return algorithm.norm_limit(self.norm_median, RECIPE.weighing)

    @property
    def value_limit(self) -> float:
        """The largest magnitude that an update may have in it."""
        return min(max(VALUE_LIMIT_MEDIANS * self.norm_median, VALUE_LIMIT_MIN), VALUE_LIMIT_MAX)

    def clip(self, norm: float, recipe: Recipe = RECIPE) -> float:
        """Return the factor that scales an update of this norm down to the limit."""
        return algorithm.clip(norm, self.norm_median, recipe.weighing)

    def weight(self, examples: int, norm: float, recipe: Recipe = RECIPE) -> float:
        """Weigh an update as a share of ``examples_cap``, in [0, 1]; its lag counts at the cut."""
        return min(examples, self.examples_cap) / self.examples_cap * self.clip(norm, recipe)


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightPolicy:
    """What an update is worth: ``examples · clip · s(lag)``, each factor bounded."""

    lag_exponent: _Factor = RECIPE.weighing.lag_exponent
    """a in s(lag) = (1 + lag)^-a, as in FedAsync and FedBuff."""
    server_rate: _Factor = 1.0
    """η: how far an aggregation step moves the checkpoint along the weighted mean."""
    fleet_share: _Factor = RECIPE.server_step.fleet_share
    """φ: an aggregation step with a smaller share of the fleet moves it less, in proportion. Where
    nodes' data differ, the model must not follow a few of them all the way."""

    def discount(self, lag: int) -> float:
        """Return s(lag) before it is normalised by its running mean."""
        return algorithm.staleness_discount(lag, self.lag_exponent)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobConfig:
    """What a node must know of a job to work on it; comes with every model."""

    layout: _Label
    """The layout digest of the model."""
    run_id: _Label = ""
    """Names the run of versions; a later run has a greater one. A job that starts again, or from an
    older version, starts another run, in which the same numbers mean other models."""
    policy: SyncPolicy
    weights: WeightPolicy
    statistics: dict[int, Statistics]
    """For gateways: those of each version that updates may start from."""
    num_nodes: _Count = 0
    """The number of nodes that train."""

    @property
    def terms(self) -> str:
        """Changes with a rollback or other parameters, after which there is something to learn."""
        return f"{self.run_id} {self.policy.parameters}"

    @property
    def terms_digest(self) -> str:
        """A short name for ``terms``."""
        return hashlib.blake2b(self.terms.encode(), digest_size=8).hexdigest()

    @property
    def heartbeat_seconds(self) -> float:
        """How often a node says how it is, at most: the larger the fleet, the less often."""
        return min(self.num_nodes / HEARTBEATS_PER_SECOND, HEARTBEAT_SECONDS_MAX)

    @property
    def return_seconds(self) -> float:
        """Within what time the fleet comes back after an outage, each node at random."""
        return min(self.num_nodes / RETURNS_PER_SECOND, RETURN_SECONDS_MAX)


_SAP = SyncPolicy(cut_fraction=0.5)
_NEVER_SYNC = SyncPolicy(sync_seconds=None, pull_lag=None, cut_gather=0.0)
_ONE_UPDATE = 1e-9
"""The share of any fleet that is one node."""

SYNC_PRESETS: dict[str, SyncPolicy] = {
    "sap": _SAP,
    "fedavg": replace(
        _NEVER_SYNC,
        name="fedavg",
        cut_fraction=1.0,
        cut_seconds=3600.0,
        pace_seconds=None,
        pace_steps=10,
        hold_after_update=True,
        is_dense=True,
    ),
    "fedbuff": replace(
        _NEVER_SYNC, name="fedbuff", pace_seconds=None, pace_steps=20, is_dense=True
    ),
    "fedasync": replace(
        _NEVER_SYNC,
        name="fedasync",
        cut_fraction=_ONE_UPDATE,
        pace_seconds=None,
        pace_steps=20,
        is_dense=True,
    ),
}
SYNC_PRESETS["ssgd"] = replace(SYNC_PRESETS["fedavg"], name="ssgd", pace_steps=1)
SYNC_PRESETS |= {
    name: replace(SYNC_PRESETS["fedasync"], name=name, pace_steps=1, hold_after_update=True)
    for name in ("asgd", "ssp")
}
"""The synchronisation schemes by name."""

WEIGHT_PRESETS: dict[str, WeightPolicy] = {
    "sap": WeightPolicy(),
    "fedavg": WeightPolicy(lag_exponent=0.5, fleet_share=0.0),
    "fedbuff": WeightPolicy(lag_exponent=0.5, fleet_share=0.0),
    "fedasync": WeightPolicy(lag_exponent=0.5, server_rate=0.6, fleet_share=0.0),
    "ssgd": WeightPolicy(lag_exponent=0.5, fleet_share=0.0),
    "asgd": WeightPolicy(lag_exponent=0.0, fleet_share=0.0),
    "ssp": WeightPolicy(lag_exponent=0.0, fleet_share=0.0),
}
"""The weights that go with each scheme."""
