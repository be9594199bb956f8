"""What to simulate, as a TOML file: a fleet, its links and its troubles, a policy, and what is
learnt.

Speeds and rates of a group are spread evenly on a logarithmic scale over its range, the rates in
another order than the speeds, so that slow and thin do not coincide. Nothing here is random,
unless a group has a ``hardware_seed``.
"""

import random
from dataclasses import asdict, dataclass, fields
from itertools import chain, cycle
from pathlib import Path
from typing import Annotated, Any, Self, get_args

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError, model_validator

from hetertrain._task import Node
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, DAYS_MAX, UsageSchedule
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.config import read_toml
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable, suggestion
from hetertrain_core.learning.policy import SYNC_PRESETS, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import TIERS, Tier
from hetertrain_edge.updates.forwarding import PartialForm
from hetertrain_edge.updates.local_versions import AFTER_SECONDS
from hetertrain_lab.sim.network import LinkShape

Share = Annotated[float, Field(ge=0, le=1)]
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
Range = tuple[Positive, Positive]
"""The least and the greatest value of a group."""

GROUP_MAX = 100_000
"""A group has at most this many nodes."""
CHUNK_BYTES_MIN, CHUNK_BYTES_MAX = 256, 128 * 1024
SCALED_CHUNK_BYTES_MIN = 8 * 1024
CHUNK_SECONDS = 0.25
"""A tier's chunk takes about this long on its link."""
STRIDE = 7
"""Coprime to usual group sizes: the order of rates against that of speeds."""
TOP_OPTIONS = frozenset(
    {"policy", "strategy", "strategy_options", "pacing", "compression", "outliers", "privacy"}
    | {"pace_seconds", "pace_steps", "server_rate", "deadline_days"}
)
"""The job options that are also keys at the top of a scenario."""
REFUSED_OPTIONS = {
    "seed": "the simulation's own seed makes the initial model: give --seed",
    "generation": "a simulated job has no earlier model to replace",
    "new_run": "a simulated cloud that has lost its disk always begins a new run",
}
"""The job options that cannot take effect in a simulation, with the reasons."""


class _Part(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Troubles(_Part):
    """What happens to a node, its link, or the broker, at random times."""

    outage_share: Share = 0.0
    """The share of time that a link is down."""
    outage_seconds: Range = (5.0, 30.0)
    crash_seconds: Positive | None = None
    """The mean time between two crashes of the process."""
    restart_seconds: Range = (0.5, 10.0)
    disk_loss: Share = 0.0
    """The share of crashes that lose the disk as well."""
    disk_seconds: Range | None = None
    """How long the disk takes for a commit; None: no time."""


class NodeGroup(Troubles):
    """Nodes of one kind."""

    count: Annotated[int, Field(ge=0, le=GROUP_MAX)]
    rate_bits_per_second: Range = (5e6, 5e6)
    latency_seconds: Annotated[float, Field(ge=0)] = 0.02
    loss: Share = 0.0
    duplication: Share = 0.0
    reordering: Share = 0.0


class VehicleGroup(NodeGroup):
    """Nodes that train."""

    step_seconds: Range = (0.05, 0.05)
    """How long a local step takes on the fastest and the slowest."""
    step_jitter: Share = 0.1
    """Each order's steps take up to this share longer or shorter."""
    hardware_seed: int | None = None
    """Deals the speeds and links at random; None: the first vehicle is the fastest."""
    joins_within_seconds: Annotated[float, Field(ge=0)] = 0.0
    """Nodes join at random within this time, not all at the start."""
    roam_seconds: Positive | None = None
    """The mean time until a vehicle goes over to another gateway's cell; None: it stays."""
    schedule: UsageSchedule | None = None
    """When their ignition is on; None: always, or during ``trips``."""
    trips: Path | None = None
    """A table of recorded trips (``trip_table``), relative to the scenario's file."""
    trips_from_day: Annotated[int, Field(ge=0, strict=True)] = 0
    """The table's day on which the run begins; 0 is that of its first trip."""
    pinned: bool = True
    """In a private job: their owners have pinned its key holder, so a turn takes a fixed time."""
    max_epsilon: Positive | None = None
    """In a private job: their owners' budget; None: the job's plan alone limits it."""

    @property
    def has_schedule(self) -> bool:
        """Whether they are switched on and off."""
        return self.schedule is not None or self.trips is not None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.schedule is not None:
            self.schedule.check_fit(self.count)
            if self.trips is not None:
                raise ValueError("give schedule or trips, not both")
        if self.has_schedule and self.joins_within_seconds:
            raise ValueError("joins_within_seconds does not go with a schedule")
        if self.trips_from_day and self.trips is None:
            raise ValueError("trips_from_day needs trips")
        if self.max_epsilon is not None and not self.pinned:
            raise ValueError("max_epsilon needs pinned = true")
        return self


class GatewayGroup(NodeGroup):
    """Nodes that merge a cell's updates. Their outages are of both links; these of the one to the
    cloud alone, while the cell's goes on.
    """

    uplink_outage_share: Share = 0.0
    """The share of time that the cloud is out of reach."""
    uplink_outage_seconds: Range = (5.0, 30.0)
    local_after_seconds: Annotated[float, Field(ge=0)] | None = AFTER_SECONDS
    """How long the cloud must be out of reach until a gateway makes versions for its cell; None:
    it never does. Unless this is set, it does so only if the cloud merges the job's chains."""
    forward: PartialForm = PartialForm.EXACT
    """How partials go up."""
    inbox_bytes_max: Annotated[int, Field(ge=1)] = 1 << 30
    """What a gateway holds that the cloud has not settled."""


class KeyHolderTroubles(_Part):
    """What happens to a private job's key holder, which never loses its ledger."""

    outage_share: Share = 0.0
    """The share of time that it is down; it starts again from its ledger."""
    outage_seconds: Range = (5.0, 30.0)
    answer_seconds: Range = (0.1, 0.1)
    """How long a request takes."""
    answer_loss: Share = 0.0
    """The share of opened batches whose answer is lost on its way."""


def is_attacker(index: int, share: float) -> bool:
    """Tell whether a vehicle is among the ``share`` that attacks, spread evenly over the fleet."""
    return int((index + 1) * share) > int(index * share)


class Learning(_Part):
    """What is learnt: a task with real gradients, or a synthetic objective of a given size."""

    task: str | None = None
    """As module:Class or a file; None: each node is drawn to an optimum of its own, with noise, and
    every third trains only half of the values."""
    task_parameters: dict[str, Any] = {}
    """What is set of the task's ``Parameters``."""
    data_directory: Path | None = None
    """Has a folder with the data of each vehicle, by name; None: the task finds it elsewhere."""
    measures_on_nodes: bool = False
    """Versions are measured on all vehicles' held-out data, not on the cloud's."""
    evaluates_in_cloud: bool = False
    """The job itself gets results on the cloud's held-out data, and acts on them."""
    averages: bool = False
    """What is measured is the mean of the last versions, as in the cloud, not each one itself."""
    labels: dict[str, str] = {}
    """Labels of every node beside ``index`` and ``of``."""
    learning_rate: Positive | None = None
    """Replaces that of the task's optimiser."""
    attackers: Share = 0.0
    """The share of vehicles that multiply what they learnt by ``attack_factor``."""
    attack_factor: float = -1.0
    parameters: Annotated[int, Field(ge=1, le=1 << 28)] = 1000
    """The size of a synthetic model."""
    target: float | None = None
    """Reached once the task's headline metric, the mean of three evaluations, is at least this; or
    at most this, where lower is better."""
    names: dict[str, str] = {}
    """What errors call a vehicle, by its id (``vehicle-000``)."""
    left_out: tuple[str, ...] = ()
    """Ids of vehicles that neither train nor evaluate."""
    sample: Annotated[int, Field(ge=1)] | None = None
    """The number of vehicles that have data and evaluate, whatever the fleet's size. Further
    vehicles repeat their data. By default, each vehicle has its own."""
    model_seed: int | None = None
    """The seed that builds the model, by default that of the simulation."""
    device: str = "cpu"
    """The PyTorch device on which the task computes, such as ``cuda``. Only the CPU repeats a
    simulation exactly."""
    initial_model: Path | None = None
    """A safetensors file that the task starts from, as with a job's ``--initial-model``."""
    arrives: bool = False
    """A vehicle with a schedule gets an equal part of its data with each trip (``arrival``)."""
    whole_files: bool = False
    """What arrives from a ``data_directory`` is whole files of any kind, not rows of tables."""
    drift: Share = 0.0
    """How much late data differs from early data. Tables drift as their rows do."""

    @model_validator(mode="after")
    def _check_drift(self) -> Self:
        if self.drift and (not self.arrives or self.data_directory is not None):
            raise ValueError("drift needs arrives = true, and does not apply to a data_directory")
        if self.whole_files and self.data_directory is None:
            raise ValueError("whole_files needs a data_directory")
        if self.evaluates_in_cloud and self.task is None:
            raise ValueError("evaluates_in_cloud needs a task")
        return self

    def nodes(self, num_vehicles: int, seed: int) -> tuple[Node, ...]:
        """Return the vehicles as their task sees them, and at least those of the ``sample``."""
        sample, folder = self.sample or num_vehicles, self.data_directory
        names = [f"vehicle-{index:03d}" for index in range(max(num_vehicles, sample))]
        repeated = cycle(i for i in range(sample) if names[i] not in self.left_out)
        # A vehicle that repeats data needs the same seed, which may decide what is held out.
        return tuple(
            Node(
                id=name,
                labels={"index": str(source), "of": str(sample)} | self.labels,
                data_directory=None if folder is None else folder / names[source],
                seed=seed * 1000 + source,
                device=self.device,
            )
            for name, source in zip(names, chain(range(sample), repeated), strict=False)
        )


class Scenario(_Part):
    """A whole simulation but for its seed."""

    name: str
    policy: str = "sap"
    strategy: str = "auto"
    strategy_options: dict[str, float] = {}
    pacing: str = "auto"
    compression: str = "auto"
    outliers: str = "suspend"
    pace_seconds: Positive | None = None
    pace_steps: int | None = None
    server_rate: float | None = None
    deadline_days: float | None = None
    privacy: PrivacyOptions | None = None
    """These eleven are a job's options of the same names. ``privacy`` gets a new job's defaults."""
    job: dict[str, Any] = {}
    """Any options of a job, by name. The eleven above are moved to the top when this is read."""
    sync: dict[str, Any] = {}
    """Changes to the policy's rules of cut, sync and pace."""
    weights: dict[str, Any] = {}
    """Changes to the policy's weights."""
    days: Annotated[float, Field(gt=0, le=DAYS_MAX, strict=True)] | None = None
    """Sets ``seconds``."""
    seconds: Positive = 60.0
    steps: Annotated[int, Field(ge=1)] | None = None
    """Stop when the fleet has trained this many local steps in all."""
    stops_at_target: bool = True
    """Stop when the target is reached."""
    message_bytes: Positive | None = None
    """How large a dense model is on the wire; None: as large as it is."""
    heartbeat_seconds: Positive = 2.0
    quiet_seconds: Annotated[float, Field(gt=0, le=3600)] | None = None
    """In a private job: a vehicle that fetches no version repeats a heartbeat only this often. That
    saves CPU time, but delays the repair of a lost call. None: it backs off as an agent does."""
    evaluation_seconds: Positive = 0.25
    """Versions are measured so often at most. With a schedule: exactly so often; unset: daily."""
    tier_rates: tuple[Positive, ...] = ()
    """Bits per second of the tiers; empty: the default tiers."""
    follow_link: bool = False
    """Nodes begin in the slowest tier and go where their transfers show that their links are; else
    each is in its link's tier from the start, for good."""
    installed: bool = False
    """Vehicles come with version 0; else they wait for it to arrive."""
    vehicles: tuple[VehicleGroup, ...]
    gateways: GatewayGroup = GatewayGroup(count=0)
    cloud: Troubles = Troubles()
    broker: Troubles = Troubles()
    key_holder: KeyHolderTroubles = KeyHolderTroubles()
    learning: Learning = Learning()

    @model_validator(mode="before")
    @classmethod
    def _days_as_seconds(cls, plain: Any) -> Any:
        if isinstance(plain, dict) and isinstance(days := plain.get("days"), int | float):
            return {"seconds": days * DAY_SECONDS} | plain
        return plain

    @model_validator(mode="before")
    @classmethod
    def _move_options_to_top(cls, plain: Any) -> Any:
        if not isinstance(plain, dict) or not isinstance(job := plain.get("job"), dict):
            return plain
        moved = {name: job[name] for name in TOP_OPTIONS & job.keys()}
        if twice := moved.keys() & plain.keys():
            raise ValueError(f"give {min(twice)} at the top or in [job], not both")
        return plain | moved | {"job": {name: job[name] for name in job if name not in moved}}

    @model_validator(mode="after")
    def _check_days(self) -> Self:
        if self.days is not None and self.seconds != self.days * DAY_SECONDS:
            raise ValueError("give days or seconds, not both")
        if self.learning.arrives and not self.has_schedule:
            raise ValueError("learning.arrives needs vehicles with a schedule")
        for group in self.vehicles:
            if group.schedule is not None and self.seconds <= 3600 * group.schedule.hours[0]:
                raise ValueError("the run ends before the schedule's first hour: set days")
        return self

    @model_validator(mode="after")
    def _check_privacy(self) -> Self:
        parts: tuple[_Part, ...] = (self, *self.vehicles)
        given = {key for part in parts for key in part.model_dump(exclude_defaults=True)}
        if self.privacy is None:
            if keys := given & {"key_holder", "quiet_seconds", "pinned", "max_epsilon"}:
                raise ValueError(f"{min(keys)} needs [privacy]")
        elif keys := given & {"sync", "weights", "installed"}:
            raise ValueError(f"a private job cannot have {min(keys)}")
        elif self.learning.evaluates_in_cloud:
            raise ValueError("a private job cannot have learning.evaluates_in_cloud")
        return self

    @property
    def has_schedule(self) -> bool:
        """Whether any vehicles are switched on and off."""
        return any(group.has_schedule for group in self.vehicles)

    def options(self) -> JobOptions:
        """Return what the scenario chooses of a job's options.

        Raises:
            SettingsError: a job would be refused with them, or one cannot take effect here.
        """
        options = self.model_dump(include=set(TOP_OPTIONS)) | self.job
        if "evaluate_on_nodes" in self.sync:
            options["evaluate_on_nodes"] = self.sync["evaluate_on_nodes"]
        if self.privacy is not None:
            count = self.privacy.vehicles or sum(group.count for group in self.vehicles)
            sized = self.privacy.model_copy(update={"vehicles": count})
            options["privacy"] = sized.for_new_job().model_dump()
        # A fleet that rests might never make the scenario's steps.
        elif self.pacing == "auto" and self.steps is not None:
            options["pacing"] = "fixed"
        try:
            checked = JobOptions(**options)
        except ValidationError as error:
            first = error.errors()[0]
            parts = ("scenario", *first["loc"][:1], first["msg"])
            raise SettingsError(": ".join(map(str, parts))) from error
        for name in self.job:
            if reason := self._refusal(name, checked):
                raise SettingsError(f"scenario: job.{printable(name)}: {reason}")
        return checked

    def _refusal(self, name: str, options: JobOptions) -> str:
        """Say why a key of ``job`` would have no effect; an empty text means that it has one."""
        if name not in JobOptions.model_fields:
            return f"unknown key{suggestion(name, JobOptions.model_fields)}"
        if name in self.sync:
            return "it is also set in [sync]"
        has_task, on_nodes = self.learning.task is not None, options.evaluate_on_nodes
        if name == "parameters" and (self.learning.task_parameters or not has_task):
            return "it needs learning.task, without learning.task_parameters"
        if name.startswith("headline_") and not (has_task or on_nodes):
            return "it needs learning.task or evaluate_on_nodes"
        if name == "stop_when" and not (on_nodes or self.learning.evaluates_in_cloud):
            return (
                "the simulated cloud evaluates nothing: use evaluate_on_nodes, "
                "learning.evaluates_in_cloud or learning.target"
            )
        return REFUSED_OPTIONS.get(name, "")

    def policies(self, recipe: Recipe = RECIPE) -> tuple[SyncPolicy, WeightPolicy]:
        """Return the preset with the scenario's changes.

        Raises:
            SettingsError: the preset or a rule is unknown, or a value is impossible.
        """
        if self.policy not in SYNC_PRESETS:
            known = ", ".join(SYNC_PRESETS)
            raise SettingsError(f"policy {self.policy!r} is unknown: use one of {known}")
        fixed = {"budget_seconds": pace} if (pace := self.sync.get("pace_seconds")) else {}
        sync = _changed(self.options().sync_policy(), fixed | self.sync)
        return sync, _changed(self.options().weight_policy(recipe), self.weights)

    def adaptive_timings(self) -> frozenset[str]:
        """Name the timings that follow the step time; those in ``sync`` count as set."""
        if "pace_seconds" in self.sync:
            return frozenset()
        return self.options().adaptive_timings().difference(self.sync)

    def tiers(self, message_scale: float) -> dict[str, Tier]:
        """Return the tiers, for messages whose bytes stand for ``message_scale`` each."""
        rates = {tier.name: float(tier.rate_bits_per_second) for tier in TIERS.values()}
        if self.tier_rates:
            rates = {f"t{i}": rate for i, rate in enumerate(sorted(self.tier_rates))}
        # Chunks of large messages stay few: what is simulated is their time, not their number.
        least = CHUNK_BYTES_MIN if message_scale <= 1 else SCALED_CHUNK_BYTES_MIN
        return {name: _tier(name, rate / message_scale, least) for name, rate in rates.items()}


def _changed[P: (SyncPolicy, WeightPolicy)](preset: P, changes: dict[str, Any]) -> P:
    """Return a policy with changes, checked like one that came over the wire."""
    known = {field.name for field in fields(preset)}
    unknown = sorted(changes.keys() - known)
    if unknown:
        hint = suggestion(unknown[0], known) or f"; known: {', '.join(sorted(known))}"
        raise SettingsError(f"{unknown[0]!r} is not a policy setting{hint}")
    try:
        return TypeAdapter(type(preset)).validate_python(asdict(preset) | changes)
    except ValidationError as error:
        raise SettingsError(f"policy {changes}: {error.errors()[0]['msg']}") from error


def _tier(name: str, rate: float, chunk_min: int) -> Tier:
    chunk = min(max(int(rate / 8 * CHUNK_SECONDS), chunk_min), CHUNK_BYTES_MAX)
    return Tier(name, max(1, int(rate)), chunk, 8)


@dataclass(frozen=True, slots=True)
class NodePlan:
    """One node of a scenario."""

    name: str
    shape: LinkShape
    tier: str
    troubles: Troubles
    step_seconds: float = 0.0
    step_jitter: float = 0.0
    joins_within_seconds: float = 0.0
    cell: str = ""
    roam_seconds: float | None = None


def plan_vehicles(scenario: Scenario, cloud_cell: str) -> list[NodePlan]:
    """Return the vehicles, dealt to the gateways in turn."""
    plans: list[NodePlan] = []
    for group in scenario.vehicles:
        ranks = list(range(group.count))
        if group.hardware_seed is not None:
            random.Random(f"hardware {group.hardware_seed}").shuffle(ranks)  # noqa: S311  # replayed
        for index in ranks:
            number = len(plans)
            cell = f"edge-{number % scenario.gateways.count}" if scenario.gateways.count else ""
            plans.append(
                NodePlan(
                    f"vehicle-{number:03d}",
                    _shape(group, _other_order(index, group.count)),
                    _tier_of(scenario, group, _other_order(index, group.count)),
                    group,
                    _spread(group.step_seconds, index, group.count),
                    group.step_jitter,
                    group.joins_within_seconds,
                    cell or cloud_cell,
                    group.roam_seconds if scenario.gateways.count > 1 else None,
                )
            )
    return plans


def plan_gateways(scenario: Scenario) -> list[NodePlan]:
    """Return the gateways."""
    group = scenario.gateways
    return [
        NodePlan(f"edge-{i}", _shape(group, i), _tier_of(scenario, group, i), group)
        for i in range(group.count)
    ]


def _other_order(index: int, count: int) -> int:
    return index * STRIDE % count if count % STRIDE else (index + count // 2) % count


def _spread(bounds: Range, index: int, count: int) -> float:
    least, most = bounds
    return least if count < 2 else least * (most / least) ** (index / (count - 1))


def _shape(group: NodeGroup, index: int) -> LinkShape:
    return LinkShape(
        rate_bits_per_second=_spread(group.rate_bits_per_second, index, group.count),
        latency_seconds=group.latency_seconds,
        loss=group.loss,
        duplication=group.duplication,
        reordering=group.reordering,
    )


def _tier_of(scenario: Scenario, group: NodeGroup, index: int) -> str:
    """Return the fastest tier that the link can keep up with, or the slowest."""
    rate = _spread(group.rate_bits_per_second, index, group.count)
    slowest_first = list(scenario.tiers(1.0).values())
    able = [t for t in slowest_first if t.rate_bits_per_second <= rate * (1 + 1e-9)]
    return (able[-1] if able else slowest_first[0]).name


def load_scenario(path: Path) -> Scenario:
    """Read a scenario file.

    Raises:
        SettingsError: it cannot be read, or a key or value is wrong; the message names it.
    """
    scenario = parse_scenario({"name": path.stem} | read_toml(path, "the scenario"))
    groups = tuple(
        group.model_copy(update={"trips": path.parent / group.trips}) if group.trips else group
        for group in scenario.vehicles
    )
    return scenario.model_copy(update={"vehicles": groups})


def parse_scenario(plain: dict[str, Any]) -> Scenario:
    """Check a scenario.

    Raises:
        SettingsError: a key or value is wrong; the message names it.
    """
    try:
        scenario = Scenario.model_validate(plain)
    except ValidationError as error:
        # A misspelt key also makes the right one missing: report the cause.
        first = min(error.errors(), key=lambda each: each["type"] != "extra_forbidden")
        where, problem = printable(".".join(map(str, first["loc"]))), first["msg"]
        if first["type"] == "extra_forbidden":
            *tables, key = (part for part in first["loc"] if isinstance(part, str))
            problem = f"unknown key{suggestion(key, _keys_of(tables))}"
        parts = ("scenario", where, problem.removeprefix("Value error, "))
        raise SettingsError(": ".join(filter(None, parts))) from error
    if scenario.privacy is None:
        scenario.policies()
    else:
        scenario.options()
    return scenario


def _keys_of(tables: list[str]) -> list[str]:
    """Return the keys of the table at this path in a scenario."""
    part: Any = Scenario
    for name in tables:
        annotation = part.model_fields[name].annotation
        part = (*get_args(annotation), annotation)[0]
    return list(part.model_fields)
