"""What must hold in every simulation, after every event.

The ledger follows each update from the outbox to the version that counts it, and repeats each
version serially from the updates' own bytes: whatever the order of arrival, the gateways between,
the crashes and repetitions, the model must be the same bit for bit. A chain counts with the move
that its gateway has sent.
"""

import math
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core import codec
from hetertrain_core.aggregation.bound import Start, first_statistics
from hetertrain_core.aggregation.momentum import MatrixBlock
from hetertrain_core.aggregation.relay import read_partial
from hetertrain_core.aggregation.server_step import ServerOptimizer
from hetertrain_core.aggregation.statistics import FleetStatistics
from hetertrain_core.aggregation.update import Partial, aggregate
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.learning.batch_norm.layers import Decision, Layer
from hetertrain_core.learning.layout import VARIANCE, Marks
from hetertrain_core.learning.policy import Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import FEDAVG, StrategyConfig
from hetertrain_core.protocol.events import Attendance
from hetertrain_core.protocol.messages import PartialSums, Update
from hetertrain_core.protocol.model import Checkpoint

Key = tuple[str, int]
"""An update: (node, seq)."""

SLACK_SECONDS = 1.0
LINK_FRAMES_MAX = 4096
WAIT_SECONDS_MAX = 7200.0


class ViolationError(HetertrainError):
    """A promise was broken in a simulation."""

    code = "promise_broken"
    exit_code = 1


@dataclass(slots=True)
class UpdateLedger:
    """Every update from its outbox on, and a serial repetition of every version."""

    policy: SyncPolicy
    weights: WeightPolicy
    initial: Checkpoint
    buffers: Marks
    may_restart: bool
    """The cloud may lose its disk, and count again what it counted before."""
    is_exact: bool = True
    """Gateways pass sums on as they are; else a version cannot be repeated from its updates."""
    strategy: StrategyConfig = FEDAVG
    blocks: tuple[MatrixBlock, ...] | None = None
    recipe: Recipe = RECIPE
    layers: tuple[Layer, ...] = field(default=(), kw_only=True)
    begins: Start = field(default=Start.RANDOM, kw_only=True)
    decisions: dict[int, Decision | None] = field(default_factory=dict, kw_only=True)
    shares: dict[int, Mapping[str, float]] = field(default_factory=dict, kw_only=True)
    chains: dict[Key, PartialSums] = field(default_factory=dict, kw_only=True)
    """The chain in which an update was last merged, until its version is repeated."""
    optimizer: ServerOptimizer = field(init=False)
    stored: dict[Key, Update] = field(default_factory=dict)
    weights_of: dict[int, WeightPolicy] = field(default_factory=dict)
    attendance_of: dict[int, Attendance | None] = field(default_factory=dict)
    """By version, what the cloud cut it with."""
    announced: dict[int, Statistics] = field(default_factory=dict)
    """The statistics of the versions that the cloud has cut, and that are not repeated yet."""
    steps: Counter[Key] = field(default_factory=Counter)
    steps_unsent: Counter[str] = field(default_factory=Counter)
    """By node: steps that it has trained and that no update has counted."""
    acknowledged: dict[Key, float] = field(default_factory=dict)
    counted: set[Key] = field(default_factory=set)
    forgiven: set[Key] = field(default_factory=set)
    """Updates that a lost disk may have taken along, or that an exclusion has cost."""
    carried: set[Key] = field(default_factory=set)
    """Updates that were waiting to be merged when the cloud last skipped version numbers."""
    checkpoint: Checkpoint = field(init=False)
    digest: str = field(init=False)
    """Of the newest version."""
    statistics: dict[int, Statistics] = field(init=False)
    fleet: FleetStatistics = field(init=False)

    def __post_init__(self) -> None:
        self.restart()

    def restart(self, start: Checkpoint | None = None) -> None:
        """Begin again: with a rollback's version, or with version 0 as the cloud lost its disk."""
        earlier = None if start is None else self.statistics[self.checkpoint.version]
        begins, start = self.begins if start is None else Start.RANDOM, start or self.initial
        self.forgiven |= self.stored.keys() | self.counted
        self.counted.clear()
        self.announced.clear()
        self.checkpoint, self.digest = start, start.digest()
        first = first_statistics(start.vector, self.policy, earlier, begins)
        self.statistics = {start.version: first}
        fleet = FleetStatistics.at_start(first, begins)
        self.fleet = fleet if earlier is None else FleetStatistics(ceiling=self.fleet.ceiling)
        self.optimizer = ServerOptimizer(self.strategy, self.buffers, blocks=self.blocks)

    def update_stored(self, update: Update) -> None:
        """Note an update that entered its outbox."""
        self.stored[update.node, update.seq] = update

    def update_offered(self, node: str, seq: int) -> None:
        """Note an update that may leave its node; it may only have steps that no other has. Until
        then a power cut can take it, and its steps may return from the node's saved progress.
        """
        if (node, seq) in self.steps or (node, seq) not in self.stored:
            return
        self.steps[node, seq] = self.stored[node, seq].steps
        self.steps_unsent[node] -= self.steps[node, seq]
        if self.steps_unsent[node] < 0:
            raise ViolationError(f"update {seq} of {node} has steps that were sent")

    def version_made(self, version: int, digest: str, keys: Iterable[Key]) -> None:
        """Count a version's updates, and compare it with its serial repetition."""
        if version != self.checkpoint.version + 1:
            raise ViolationError(f"version {version} follows version {self.checkpoint.version}")
        partial, chains = Partial(), dict[Key, PartialSums]()
        for key in sorted(keys):
            if key in self.counted:
                raise ViolationError(f"update {key} is counted twice, now in version {version}")
            if key not in self.stored:
                raise ViolationError(f"update {key} of version {version} was never made")
            self.counted.add(key)
            update = self.stored[key] if self.may_restart else self.stored.pop(key)
            if (chain := self.chains.pop(key, None)) is not None:
                chains[chain.node, chain.seq] = chain
                continue
            delta = codec.parse(update.payload, self.initial.vector.size)
            statistics = self.statistics.get(update.base_version, Statistics())
            partial.add(update, delta, statistics, self.recipe)
        for (gateway, _), chain in sorted(chains.items()):
            partial.absorb(read_partial(chain, self.initial.vector.size).as_chain(gateway))
        self.weights = self.weights_of.pop(version, self.weights)
        self.announced.pop(version, None)
        before = self.checkpoint
        cap, attendance = (
            self.statistics[before.version].examples_cap,
            self.attendance_of.pop(version, None),
        )
        terms = self.fleet.terms(partial, self.weights, cap, attendance, self.recipe)
        self.optimizer.measures_agreement = self.fleet.ceiling > 0
        self.checkpoint = aggregate(
            before,
            partial,
            terms.weights,
            mean_discount=self.fleet.mean_discount,
            max_lag=self.policy.max_lag,
            fleet_mass=terms.fleet_mass,
            variances=np.flatnonzero(self.buffers == VARIANCE),
            optimizer=self.optimizer,
            phase=terms.phase,
            recipe=self.recipe,
            layers=self.layers,
            decision=self.decisions.pop(version, None),
            shares=self.shares.pop(version, {}),
            usual=self.statistics[before.version],
        )
        self.statistics[version] = self.fleet.learn(
            partial,
            self.weights,
            self.statistics[before.version],
            before.version,
            self.policy.max_lag,
            attendance,
            self.recipe,
            self.optimizer.agreement,
        )
        self.digest = digest
        if self.is_exact and self.checkpoint.digest() != digest:
            raise ViolationError(f"version {version} is not what its updates give serially")

    def skip_to(self, version: int) -> None:
        """Note that a power cut took versions, whose numbers are not used again."""
        # Gateways may have heard those versions, and weigh the work on them as they were told.
        self.statistics |= self.announced
        self.announced.clear()
        self.statistics[version] = self.statistics[self.checkpoint.version]
        self.checkpoint = replace(self.checkpoint, version=version)
        self.fleet.skip_to(version)

    def lost(self, kept: set[Key], before: float) -> list[Key]:
        """Return the updates acknowledged before a time that are nowhere any more."""
        known = self.counted | kept
        lost = self.acknowledged.keys() - known - self.forgiven
        return sorted(key for key in lost if self.acknowledged[key] < before)


def check_aggregator(
    machine: Aggregator,
    open_since: float | None,
    now: float,
    *,
    has_gateways: bool,
    carried: Container[Key] = (),
) -> None:
    """Check that nobody blocks a cut, that staleness is bounded, and memory.

    ``open_since``: when the open version got its first update, if it has any. Gateways may bring
    accepted updates later than ``max_lag``. The ``carried`` updates were accepted in time, and only
    look stale because the cloud has skipped version numbers since.
    """
    policy = machine.period.applied_to(machine.policy)
    if open_since is not None:
        limit = policy.cut_seconds + policy.sync_deadline_seconds + SLACK_SECONDS
        if now > open_since + limit:
            raise ViolationError(
                f"an aggregation step has been pending since {open_since:.3f}: "
                f"{machine.waiting_for()}"
            )
    if len(machine.statistics) > policy.max_lag + 2:
        raise ViolationError(f"statistics of {len(machine.statistics)} versions are kept")
    bases = (
        item.base_version for key, item in machine.open.contributions.items() if key not in carried
    )
    oldest = min(bases, default=machine.checkpoint.version)
    if oldest < machine.checkpoint.version - policy.max_lag and not has_gateways:
        raise ViolationError(f"an update of version {oldest} is merged, over {policy.max_lag} late")


def check_wait(name: str, wakes_at: float, now: float) -> None:
    """Check that a process has a deadline for what it waits for."""
    if math.isnan(wakes_at) or wakes_at > now + WAIT_SECONDS_MAX:
        raise ViolationError(f"{name} waits without a deadline: it wakes at {wakes_at}")


def check_queue(name: str, num_frames: int) -> None:
    """Check that what waits for a link is bounded."""
    if num_frames > LINK_FRAMES_MAX:
        raise ViolationError(f"{name} holds {num_frames} frames for its link")
