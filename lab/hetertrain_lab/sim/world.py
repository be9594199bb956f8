"""What the processes of a simulated fleet share: clock, broker, task, and the ledger of what they
have done (``invariants``). It evaluates the versions that they make.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.aggregation.momentum import blocks_of
from hetertrain_core.aggregation.pacing.roster import is_parked
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.evaluation import Result as NodeResult
from hetertrain_core.evaluation.evaluation import Summary, summarise
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.policy import JobConfig
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import unpack, unpack_as
from hetertrain_core.protocol.messages import Update, UpdateOutcome, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_edge.updates.forwarding import PartialForm
from hetertrain_lab.sim.garage import Garage
from hetertrain_lab.sim.invariants import Key, UpdateLedger, ViolationError
from hetertrain_lab.sim.learning.fleet_task import BestModelChoice
from hetertrain_lab.sim.learning.trainers import Lesson
from hetertrain_lab.sim.network import Clock, VirtualBroker
from hetertrain_lab.sim.scenario import Scenario, plan_gateways
from hetertrain_lab.sim.write_meter import WriteMeter

EVALUATION_SPACING = 0.02
"""Evaluations are so far apart, as a share of the time since the start."""
_MILLISECONDS = 1_700_000_000_000
"""The wall clock at virtual second 0."""


@dataclass(frozen=True, slots=True)
class VersionMetrics:
    """The metrics of a version, and when it was made."""

    seconds: float
    version: int
    metrics: dict[str, float]
    summary: Summary


class World(ABC):
    """One run of a scenario, without its processes."""

    recipe: Recipe = RECIPE
    """The learning method of all its processes. A fleet sets it before anything else."""
    watches_frames = False
    """Whether ``_delivered`` is called in a run that is not checked, too."""

    def __init__(
        self, scenario: Scenario, seed: int, directory: Path, num_vehicles: int, *, is_checked: bool
    ) -> None:
        self.scenario, self.seed, self.directory = scenario, seed, directory
        self.options = options = scenario.options()
        self.clock = Clock()
        self.rng = random.Random(f"{scenario.name} {seed}")  # noqa: S311  # replayed, not secret
        self.log = silent_logger()
        self.is_calm = False
        self.num_crashes = 0
        self.num_disks_lost = 0
        self.num_steps = 0
        self.evaluations: list[VersionMetrics] = []
        self.on_version: Callable[[Checkpoint], None] = lambda _version: None
        """Hears each version as it was made, not averaged."""
        self.write_meter = WriteMeter() if scenario.has_schedule else None
        self._evaluate_at = 0.0
        self._average = Average() if scenario.learning.averages else None
        self.is_checked = is_checked
        parameters = options.parameters or scenario.learning.task_parameters
        learning = scenario.learning.model_copy(update={"task_parameters": parameters})
        self.lesson = Lesson(learning, num_vehicles, seed, directory / "data")
        self.layout, self.initial = self.lesson.layout, self.lesson.initial
        garage = Garage(self.lesson.model_bytes)
        num_scheduled = sum(group.count for group in scenario.vehicles if group.has_schedule)
        is_large = num_scheduled > garage.vehicles_max and scenario.privacy is None
        self.garage = self.lesson.garage = garage if is_large else None
        """None: parked vehicles stay in memory."""
        self.made_at = {0: 0.0}
        """When each version was made."""
        self.cloud_evaluations: list[VersionMetrics] = []
        task = self.lesson.task
        if task is not None and (options.headline_metric or options.headline_direction):
            self.options = options.with_headline(task.headline_metric, task.headline_direction)
        self._selection = BestModelChoice(task, options=options)
        self._newest = self.initial
        self._best: VersionMetrics | None = None
        self._last: VersionMetrics | None = None
        self.last_results: list[NodeResult] = []
        """What each node has measured of the last version that was evaluated."""
        scale = 1.0
        if scenario.message_bytes is not None:
            scale = scenario.message_bytes / (4 * self.layout.size)
        self.tiers = scenario.tiers(scale)
        self._message_scale = scale
        self.broker = self.new_broker()
        self.cell_brokers: dict[str, VirtualBroker] = {}
        """Those of depots, by cell. All other cells share the cloud's broker here."""
        self.cells = tuple(plan.name for plan in plan_gateways(scenario))
        self.visited: dict[str, set[str]] = {}
        """The cells that each vehicle has been in."""
        self.enrolled: list[str] = []
        """The vehicles that a control plane would know before the job: those with a schedule."""
        self.seen_at: dict[str, float] = {}
        """When it would last have heard of each; negative before the job. The default is a day
        before the job."""
        self.unreported: dict[str, set[str]] = {}
        """By gateway without an uplink, the vehicles that have been in its cell meanwhile."""

    def new_broker(self) -> VirtualBroker:
        """Return a broker whose deliveries the world hears of."""
        hears = self.is_checked or self.watches_frames
        on_delivery = self._delivered if hears else None
        return VirtualBroker(self.clock, self.rng, self._message_scale, on_delivery)

    def see(self, vehicle: str, cell: str) -> None:
        """Note that a vehicle is online in a cell. An offline gateway reports that later."""
        if cell in self.unreported:
            self.unreported[cell].add(vehicle)
        else:
            self.seen_at[vehicle] = self.clock.now

    def parked(self) -> list[str]:
        """Name the vehicles that a control plane would tell a starting aggregator to expect."""
        now, rules = self.clock.now, self.recipe.schedule
        unseen = {name: now - self.seen_at.get(name, -DAY_SECONDS) for name in self.enrolled}
        return [name for name, seconds in unseen.items() if is_parked(seconds, rules)]

    def run_id(self) -> str:
        """Name the run that the cloud would begin now: each lost disk makes another."""
        return run_id_at(self.wall_milliseconds() / 1000, self.num_disks_lost)

    def wall_milliseconds(self) -> int:
        """Return the wall clock."""
        return _MILLISECONDS + int(self.clock.now * 1000)

    def stepped(self, node: str, steps: int) -> None:
        """Count a vehicle's local steps."""
        del node
        self.num_steps += steps

    def credentials(self, name: str) -> dict[str, Any]:
        """Return a party's ``sign`` and ``check``, as keywords; empty: nothing is signed."""
        del name
        return {}

    def disk_lost(self, name: str) -> None:
        """Count a process's lost disk."""
        del name
        self.num_disks_lost += 1

    def updates_discarded(self, keys: Iterable[Key]) -> None:
        """Note updates that a gateway has dropped because a vehicle is left out."""
        del keys

    def measure_version(self, checkpoint: Checkpoint, nodes: Iterable[str], steps: int = 1) -> None:
        """Take a new version, as ``Average.add`` does, and evaluate it if it is time."""
        self.on_version(checkpoint)
        self.made_at.setdefault(checkpoint.version, self.clock.now)
        average = self._average
        self._newest = (
            checkpoint if average is None else average.add(checkpoint, nodes, self.clock.now, steps)
        )
        if self.clock.now >= self._evaluate_at and not self.scenario.has_schedule:
            self._evaluate(self._newest)

    def _evaluate_regularly(self, count: int = 1) -> None:
        """Measure by the clock: with a schedule, days may pass without a version."""
        if self.is_calm:
            return
        scenario = self.scenario
        self._evaluate(self._newest)
        is_set = "evaluation_seconds" in scenario.model_fields_set
        at = count * (scenario.evaluation_seconds if is_set else DAY_SECONDS)
        if self.clock.now < scenario.seconds:
            self.clock.at(min(at, scenario.seconds), lambda: self._evaluate_regularly(count + 1))

    def _evaluate(self, checkpoint: Checkpoint) -> None:
        now = self.clock.now
        self._evaluate_at = now + max(self.scenario.evaluation_seconds, EVALUATION_SPACING * now)
        results = self.lesson.results(checkpoint)
        if not results:
            return
        is_best, headline = self._selection.offer(results), self._selection.headline
        summary = summarise(results, None if headline is None else headline.name)
        self._last = VersionMetrics(now, checkpoint.version, summary.metrics, summary)
        self.last_results = results
        if headline is not None and headline.name in summary.figures:
            self.evaluations.append(self._last)
        if is_best:
            self._best = self._last

    @abstractmethod
    def _delivered(self, client_id: str, topic: str, frame: bytes) -> None:
        """Note a frame that reaches a client, if the run is checked or ``watches_frames``."""


class PlainWorld(World):
    """The world of a plain job, with its policy and the ledger of its updates."""

    def __init__(
        self, scenario: Scenario, seed: int, directory: Path, num_vehicles: int, *, is_checked: bool
    ) -> None:
        self.policy, self.weights = scenario.policies(self.recipe)
        super().__init__(scenario, seed, directory, num_vehicles, is_checked=is_checked)
        self.strategy = self.options.strategy_config()
        self.open_since: float | None = None
        """When the cloud's open version got its first update."""
        self._is_orphaned = False
        may_restart = scenario.cloud.disk_loss > 0
        is_exact = scenario.gateways.forward is not PartialForm.ENCODED
        self.ledger = UpdateLedger(
            self.policy,
            self.weights,
            self.initial,
            self.layout.buffers(),
            may_restart,
            is_exact,
            self.strategy,
            blocks_of(self.layout.places),
            self.recipe,
            layers=layers_of(self.layout.places),
            begins=self.lesson.start,
        )
        config = JobConfig(
            layout=self.layout.digest,
            run_id=self.run_id(),
            policy=self.policy,
            weights=self.weights,
            statistics=dict(self.ledger.statistics),
        )
        self.installed = Model(self.initial, config)

    @property
    def is_described(self) -> bool:
        """Whether the cloud sends the job's description, which is part of an evaluation.

        Gateways learn the tensors from it. Simulated vehicles know those, and a job's defaults.
        """
        job, scenario = self.options, self.scenario
        is_off = "off" in (job.fix_batch_norm, job.shared_moment, job.class_offset)
        in_cloud = self.lesson.task is not None and scenario.learning.evaluates_in_cloud
        is_evaluated = in_cloud or job.evaluate_on_nodes
        return bool(is_off or is_evaluated or self.strategy.proximal_mu or scenario.gateways.count)

    def stepped(self, node: str, steps: int) -> None:
        """Count a vehicle's local steps, in the ledger too."""
        super().stepped(node, steps)
        self.ledger.steps_unsent[node] += steps

    def version_made(self, new_version: NewVersion) -> None:
        """Check a version against its serial repetition, and measure it if it is time."""
        checkpoint = new_version.model.checkpoint
        if new_version.contributions:
            self.open_since = None
            if self.is_checked:
                keys = [(item.node, item.seq) for item in new_version.contributions]
                self.ledger.version_made(checkpoint.version, checkpoint.digest(), keys)
        nodes = (each.node for each in new_version.contributions)
        self.measure_version(checkpoint, nodes, new_version.num_steps)

    def updates_discarded(self, keys: Iterable[Key]) -> None:
        """They were acknowledged, and may nevertheless be lost."""
        self.ledger.forgiven.update(keys)

    def update_stored(self, content: bytes) -> None:
        """Note an update that entered its outbox."""
        if self.is_checked:
            self.ledger.update_stored(unpack_as(Update, content))

    def cloud_recovered(self, machine: Aggregator) -> None:
        """Let the ledger catch up with versions made in the moment of a crash."""
        self.open_since = None
        if not self.is_checked:
            return
        history = JobHistory(self.directory / topics.CLOUD_CELL)
        for row in history.after(self.ledger.checkpoint.version):
            if row["rolled_back_to"] is not None:
                self.ledger.restart(machine.checkpoint)
                continue
            keys = [(item[0], item[1]) for item in row["contributions"]]
            self.ledger.version_made(row["version"], row["digest"], keys)
        if machine.checkpoint.digest() != self.ledger.digest:
            raise ViolationError(f"version {machine.checkpoint.version} came back otherwise")
        if machine.checkpoint.version > self.ledger.checkpoint.version:
            self.ledger.skip_to(machine.checkpoint.version)
            self.ledger.carried = set(machine.open.contributions)

    def disk_lost(self, name: str) -> None:
        """What only that disk knew may be lost, and nothing else."""
        super().disk_lost(name)
        if name == topics.CLOUD_CELL:
            self.ledger.restart()
            self.made_at = {0: self.clock.now}
            # What gateways have accepted on versions that no longer exist has no model to go to.
            self._is_orphaned = bool(self.cells)
        for vehicle, cells in self.visited.items():
            if name in cells:
                mine = {key for key in self.ledger.stored if key[0] == vehicle}
                self.ledger.forgiven |= mine

    def _delivered(self, client_id: str, topic: str, frame: bytes) -> None:
        """Note acknowledgements as they reach their vehicles."""
        if not topic.endswith("/in"):
            return
        message = unpack(frame)
        if isinstance(message, Verdict) and client_id.startswith("vehicle"):
            key = (message.node, message.seq)
            if message.outcome == UpdateOutcome.REJECTED:
                # What is refused may be sent again.
                self.ledger.steps_unsent[message.node] += self.ledger.steps[key]
            if message.outcome in (UpdateOutcome.MERGED, UpdateOutcome.DUPLICATE):
                self.ledger.acknowledged.setdefault(key, self.clock.now)
