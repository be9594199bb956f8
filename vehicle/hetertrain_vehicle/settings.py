"""What can be set for one vehicle."""

from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Self

from pydantic import AfterValidator, Field, PrivateAttr, model_validator

from hetertrain._data.live.settings import SignalSettings
from hetertrain._sandbox.sandbox import Sandbox
from hetertrain_core.base.config import warn
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.reasons import opted_out
from hetertrain_core.base.systems import require_linux
from hetertrain_core.base.text import suggestion
from hetertrain_core.link.service import BrokerSettings, first_state
from hetertrain_core.privacy.accounting import DELTA, DELTA_MAX, DELTA_MIN
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import CellAddress, gateway_name
from hetertrain_core.protocol.messages import Need, NodeState, WantedJob
from hetertrain_core.protocol.rules.eligibility import check_rules
from hetertrain_core.storage.earlier_names import earlier_names
from hetertrain_core.transport.endpoint import is_in_tpm
from hetertrain_core.transport.mqtt import Endpoint
from hetertrain_vehicle.rules.allowance import RESERVE_SHARE
from hetertrain_vehicle.rules.budgets import ANY, LINK_TYPES, BudgetLimits

if TYPE_CHECKING:
    from hetertrain_vehicle.rules.privacy import PrivacyBudget

Rules = Annotated[tuple[str, ...], AfterValidator(check_rules)]
EPSILON_PER_YEAR = 8.0
BUDGET_SETTINGS = frozenset(
    {"node", "state_directory", "key_holder_fingerprint", "max_epsilon", "max_epsilon_per_year"}
    | {"allow_without_noise", "privacy_delta", "privacy_directory", "privacy_witness_file"}
)
"""All that ``privacy_budget`` reads, for a process that charges it."""
LINUX_SETTINGS = (
    *("allow_weak_sandbox", "allow_older_landlock"),
    *("signals", "record_signals", "statistics_files", "statistics_signals"),
)
"""The agent of ``hetertrain.join`` refuses these on macOS."""


def _check_listed(pattern: str) -> str:
    if {"", ".", ".."} & set(pattern.split("/")):
        raise ValueError(f"{pattern!r} must be relative to the data folder, as trips.csv is")
    if "**" in pattern:
        raise ValueError(f"{pattern!r} cannot have **: list each depth, as in logs/*/*.csv")
    return pattern


class VehicleSettings(SignalSettings, BrokerSettings):
    """Settings of one vehicle."""

    section: ClassVar[str] = "vehicle"
    is_partial: ClassVar[bool] = False
    is_strict: ClassVar[bool] = True

    job: str = Field(
        "", description="the only job to work on. By default, the control plane assigns one"
    )
    accept_jobs: tuple[str, ...] = Field(
        ("*",), description="jobs that the control plane may assign, as patterns with * and ?"
    )
    accept_models: tuple[str, ...] = Field(
        ("*",), description="names of the released models to accept, as patterns with * and ?"
    )
    accept_shadows: bool = Field(
        True,
        description="run a second model beside the active one: a candidate, which is downloaded, "
        "or the previous release during a canary period",
    )
    model_formats: tuple[Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]+$")], ...] = Field(
        (),
        description="formats of released models to download, as file endings without the dot: "
        "onnx, safetensors, pte; unset: all",
    )
    trusted_tasks: tuple[str, ...] = Field(
        ("hetertrain_lab.driving:DrivingTask",),  # No parameter of it is a path.
        description="installed tasks that a job may run outside the sandbox, as module:Class with "
        "* and ?; all others run inside it",
    )
    fleet_key: str | None = Field(
        None,
        description="fingerprint of the key that authorises the fleet's publishers; needed to "
        "accept tasks over the air and released models",
    )
    accept_publishers: tuple[str, ...] = Field(
        ("*",),
        description="publishers whose tasks and models are accepted, as patterns with * and ?",
    )
    allow_weak_sandbox: bool = Field(
        False,
        description="accept tasks over the air even if the kernel cannot enforce the whole sandbox",
    )
    allow_older_landlock: bool = Field(
        False,
        description="accept tasks over the air on Linux 5.13 to 6.11, where the sandbox restricts "
        "files and network, but not signals and abstract sockets",
    )
    node: str = Field(description="this node's stable id")
    cell: str = Field(
        topics.CLOUD_CELL,
        description="the gateway to connect to first, or 'cloud'; if neither this nor cells is "
        "set, the control plane's list of shards applies",
    )
    cells: dict[str, str] = Field(
        {},
        description="brokers of the gateways that the vehicle passes, as cell=HOST:PORT; it "
        "connects to the one that the signal 'cell' names, and to the next when it has no link",
    )
    depot: str | None = Field(
        None,
        description="the depot that serves this vehicle, as NAME=HOST:PORT; the vehicle then "
        "connects to no other broker",
    )
    cell_patience_seconds: float = Field(
        15.0, ge=1, description="how long without a link before the next entry of cells is tried"
    )
    tier: str = Field(
        "t2", description="initial bandwidth class of this node's link: t0 (slowest) to t4"
    )
    follow_link: bool = Field(
        True, description="adapt the bandwidth class to the measured throughput"
    )
    limit_link: bool = Field(
        False,
        description="throttle the link to the rate of its bandwidth class, and never change the "
        "class",
    )
    takes_turns: bool = Field(
        True,
        description="pause training between the turns that the aggregator assigns; your own "
        "training loop does so only if this is set explicitly",
    )
    task: str | None = Field(
        None,
        description="the task to train: module:Class or file.py; your own training loop needs none",
    )
    labels: dict[str, str] = Field({}, description="labels of this node, as key=value")
    seed: int = Field(0, ge=0, description="random seed for the order of batches")
    step_seconds_min: float = Field(
        0.0, ge=0, description="pad each training step to at least this duration"
    )
    trainer_nice: int = Field(
        0,
        ge=0,
        le=19,
        description="niceness of the trainer process; higher means lower CPU priority",
    )
    trainer_memory_mib: int | None = Field(
        None, ge=64, description="memory limit of the trainer, also on its GPU; unset: no limit"
    )
    trainer_device: str = Field(
        "auto",
        description="device to train on: cpu, cuda, cuda:1, or auto for a GPU where it works",
    )
    trainer_threads: int = Field(
        1, ge=1, le=1024, description="number of the trainer's compute threads"
    )
    trainer_load_seconds: float = Field(
        3600.0,
        gt=0,
        description="restart a trainer that takes longer than this to load its task",
    )
    trainer_patience_seconds: float = Field(
        600.0,
        gt=0,
        description="restart a trainer whose step takes longer than this, and twenty times as "
        "long as usual",
    )
    record_mib: float = Field(
        256.0,
        ge=1,
        le=1 << 20,
        description="disk space for recordings; when it is full, old trips are thinned, unless "
        "their job prefers the newest",
    )
    record_days: float = Field(
        90.0, gt=0, le=36_500, description="delete recordings that are older than this"
    )
    share_recordings: bool = Field(
        False,
        description="let a job train on what the vehicle has recorded of the same signals for "
        "other jobs, also for deleted ones",
    )
    train_when: Rules = Field(
        (), description="train only while all these rules hold, such as 'Vehicle.Speed < 1'"
    )
    send_when: Rules = Field(
        (),
        description="use the link only while all these rules hold, such as 'network in wifi, "
        "ethernet'",
    )
    install_when: Rules = Field(
        (),
        description="activate a new released model only while all these rules hold, such as "
        "'Vehicle.Speed < 1'",
    )
    follow_job_rules: bool = Field(
        True, description="apply the job's rules in addition to the owner's"
    )
    job_rule_signals: tuple[str, ...] = Field(
        (),
        description="with key_holder_fingerprint: signals that a job's rules may use, and so "
        "reveal, beyond parked, charging, network and time, as patterns with * and ?",
    )
    megabytes_per_month: dict[str, float] = Field(
        {},
        description="monthly data budget by type of link, as cellular=500; any: all links together",
    )
    reserve_share: float = Field(
        RESERVE_SHARE,
        ge=0,
        lt=1,
        description="share of each monthly budget that is reserved for releases and rollbacks",
    )
    processor_seconds_per_day: float | None = Field(
        None, gt=0, description="daily budget of CPU time for training; unset: no limit"
    )
    disk_mib: float | None = Field(
        None,
        gt=0,
        description="pause training when this node's state exceeds this size; unset: no limit",
    )
    trainer_cpu_share: float | None = Field(
        None,
        gt=0,
        le=1,
        description="share of one core, and of its GPU's time, that the trainer may use, enforced "
        "by pauses between steps",
    )
    share_position: bool = Field(
        False,
        description="include the vehicle's position in the heartbeat, to about 100 m, from the "
        "signals Vehicle.CurrentLocation.Latitude and .Longitude",
    )
    share_log: bool = Field(
        False,
        description="let operators fetch the last lines of this agent's log and of its task's "
        "output, and send the messages of the task's exceptions. Both may reveal the driver's "
        "behaviour and data; never in a private job",
    )
    share_classes: bool = Field(
        True,
        description="send the share of each class among a classifier's training labels with a "
        "turn's update. Without them, the vehicle still trains, and uses the fleet's shares; never "
        "in a private job",
    )
    statistics_files: tuple[Annotated[str, AfterValidator(_check_listed)], ...] = Field(
        (),
        description="files of the data folder that fleet statistics may ask about, as shell "
        "patterns, whose * and ? do not match /; none: all such queries are refused",
    )
    statistics_dbc: tuple[Path, ...] = Field(
        (), description="DBC files that decode the raw CAN frames in statistics_files"
    )
    statistics_signals: tuple[str, ...] = Field(
        (),
        description="recorded signals that fleet statistics may ask about while record_signals "
        "allows them too, as patterns with * and ?; none: all such queries are refused",
    )
    statistics_seconds: float = Field(
        20.0,
        ge=1,
        le=600,
        description="time limit for reading such a file; an answer always takes this long, so that "
        "its timing reveals nothing",
    )
    key_holder_fingerprint: str | None = Field(
        None,
        pattern=r"^[0-9a-fA-F]{64}$",
        description="send only masked reports for the key holder of this fingerprint, and refuse "
        "plain jobs",
    )
    share_verdicts: bool | None = Field(
        None,
        description="report each release's state, metrics and pass or fail result to the cloud, "
        "outside any privacy budget; unset: true, unless key_holder_fingerprint is set",
    )
    max_epsilon: float | None = Field(
        None,
        gt=0,
        allow_inf_nan=False,
        description="privacy budget over all jobs and statistics, for the vehicle's life; needs "
        "key_holder_fingerprint",
    )
    max_epsilon_per_year: float | None = Field(
        None,
        gt=0,
        allow_inf_nan=False,
        description="privacy budget over the jobs and statistics of the last 365 days; needs "
        "key_holder_fingerprint",
    )
    allow_without_noise: bool = Field(
        False,
        description="what a pin without a budget does. true: accept any plan, even without noise; "
        f"false: allow ε = {EPSILON_PER_YEAR:g} a year",
    )
    privacy_delta: float = Field(
        DELTA, ge=DELTA_MIN, le=DELTA_MAX, description="the δ at which ε is limited and shown"
    )
    privacy_directory: Path | None = Field(
        None, description="folder of the privacy ledger; unset: privacy/ in this node's state"
    )
    privacy_witness_file: Path | None = Field(
        None,
        description="file that reveals a restored or deleted privacy ledger, so keep it out of "
        "that backup; unset: beside the ledger's folder",
    )

    _named_by: WantedJob | None = PrivateAttr(None)
    """The order that has set ``task``; None: the owner has, or nobody."""

    @model_validator(mode="after")
    def _check_pin(self) -> Self:
        for name in ("max_epsilon", "max_epsilon_per_year"):
            if getattr(self, name) is not None and not self.is_pinned:
                raise ValueError(
                    f"{name} needs key_holder_fingerprint: otherwise the cloud can sign any plan"
                )
            if getattr(self, name) is not None and self.allow_without_noise:
                raise ValueError(f"{name} admits no plan without noise: unset allow_without_noise")
        for name in ("share_position", "share_log"):
            if getattr(self, name) and self.key_holder_fingerprint is not None:
                raise ValueError(f"{name} has no effect with key_holder_fingerprint: leave it out")
        return self

    @property
    def is_pinned(self) -> bool:
        """Whether the owner trusts one key holder, and not the cloud."""
        return self.key_holder_fingerprint is not None

    @property
    def allowed_for_models(self) -> tuple[str, ...]:
        """The patterns of the signals that released models may run on. A model's errors can reveal
        a signal, so a pinned vehicle that shares them does not inherit ``record_signals``.
        """
        if self.is_pinned and self.shares_verdicts:
            return self.predict_signals or ()
        return super().allowed_for_models

    @property
    def takes_assignment(self) -> bool:
        """Whether an assignment decides what the agent trains. If ``job`` is set without ``task``,
        an enrolled vehicle gets that job's task and code from there.
        """
        return not self.job or (self.task is None and self.authority_file is not None)

    def unassigned(self) -> Self:
        """Return the settings before any assignment, in which ``job`` is the only accepted one.

        Raises:
            SettingsError: ``job`` is not a valid name.
        """
        if not self.job:
            return self
        accepted = (topics.check_name("job", self.job),)
        return self.model_copy(update={"job": "", "accept_jobs": accepted})

    def assigned(self, wanted: WantedJob) -> Self:
        """Return the settings for a job that the control plane names; the owner's task stays."""
        made = self.model_copy(update={"job": wanted.job, "task": self.task or wanted.task})
        made._named_by = None if self.task else wanted
        return made

    @property
    def needs_sandbox(self) -> bool:
        """Whether ``task`` may be imported only in the sandbox: a job has named it, and it has a
        package or is not among ``trusted_tasks``.
        """
        if (wanted := self._named_by) is None:
            return False
        is_trusted = any(fnmatchcase(wanted.task, each) for each in self.trusted_tasks)
        return bool(wanted.package) or not is_trusted

    def check_system(self) -> None:
        """Raise a ``PlatformError`` for a setting that cannot take effect on this system."""
        for name in LINUX_SETTINGS:
            if getattr(self, name):
                require_linux(f"the setting {name}")
        for link in sorted(self.megabytes_per_month.keys() - {ANY, "other"}):
            require_linux(f"megabytes_per_month for the link type {link}")

    @property
    def shares_verdicts(self) -> bool:
        """Whether the heartbeat says how releases are doing."""
        is_default = self.share_verdicts is None
        return self.key_holder_fingerprint is None if is_default else bool(self.share_verdicts)

    @property
    def plain_refusal(self) -> str:
        """Why the vehicle takes no job whose updates leave unmasked; empty: it takes them."""
        if self.key_holder_fingerprint is None:
            return ""
        return opted_out("its owner has pinned a key holder, and this job is not private")

    def privacy_budget(self, *, is_read_only: bool = False) -> PrivacyBudget:
        """Return the owner's privacy budget. An agent loads its code only when it needs it."""
        from hetertrain_core.storage.ledger import LedgerFolder
        from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules

        has_budget = (self.max_epsilon, self.max_epsilon_per_year) != (None, None)
        has_default = self.is_pinned and not has_budget and not self.allow_without_noise
        rules = PrivacyRules(
            fingerprint=self.key_holder_fingerprint and self.key_holder_fingerprint.lower(),
            max_epsilon=self.max_epsilon,
            delta=self.privacy_delta,
            max_epsilon_per_year=EPSILON_PER_YEAR if has_default else self.max_epsilon_per_year,
            is_default=has_default,
        )
        folder = self.privacy_directory or self.directory / "privacy"
        store = LedgerFolder(folder, self.privacy_witness_file, is_read_only=is_read_only)
        return PrivacyBudget(store, self.node, rules)

    @property
    def directory(self) -> Path:
        """The folder of this node's state."""
        return self.state_directory / self.node

    def under_earlier_names(self) -> list[VehicleSettings]:
        """Return these settings for each name under which the vehicle was enrolled before."""
        return [self.model_copy(update={"node": name}) for name in earlier_names(self.directory)]

    @property
    def may_have_recordings(self) -> bool:
        """Whether the vehicle may record, or has recorded under this or an earlier name."""
        folders = (each.recordings_directory for each in (self, *self.under_earlier_names()))
        return bool(self.record_signals) or any(folder.exists() for folder in folders)

    @property
    def follows_shard_list(self) -> bool:
        """Whether the control plane's list decides on the cell: not against the owner's settings,
        not without verifying it, and not over WebSocket, which cells do not offer.
        """
        is_owners = "cell" in self.model_fields_set or bool(self.cells or self.depot)
        is_secured = None not in (self.authority_file, self.tls_certificate_file)
        return is_secured and not is_owners and self.broker_websocket_path is None

    @property
    def job_directory(self) -> Path:
        """The folder of what this node keeps for its job."""
        return self.directory / "jobs" / (self.job or topics.NO_JOB)

    @property
    def recordings_directory(self) -> Path:
        """The folder of all jobs' recordings."""
        return self.directory / "recordings"

    @property
    def job_recordings(self) -> Path | None:
        """The folder of the recordings that the job's task may read; None: there is none."""
        return self.recordings_directory / self.job if self.job and self.record_signals else None

    def sandbox(self, code: Path | None) -> Sandbox:
        """Return what a task may use that ``needs_sandbox``; ``code`` is its package's folder."""
        key = () if self.tls_key_file is None else (Path(self.tls_key_file),)
        return Sandbox(
            code=code,
            reads=(self.directory / "data", *filter(None, [self.job_recordings])),
            scratch=self.directory / "scratch",
            hidden=(self.job_directory, *key),
            connects=not is_in_tpm(self.tls_key_file),
        )

    @property
    def limits(self) -> BudgetLimits:
        """What training may use up."""
        return BudgetLimits(
            self.megabytes_per_month,
            self.processor_seconds_per_day,
            self.disk_mib,
            self.reserve_share,
            counts_scratch=not self.is_pinned,
        )

    def broker_of(self, cell: str) -> tuple[str, int]:
        """Return host and port of a cell's broker.

        Raises:
            SettingsError: the address is malformed.
        """
        address = self.cells.get(cell)
        return (self.broker_host, self.broker_port) if address is None else read_address(address)

    def endpoint_in(self, cell: str) -> Endpoint:
        """Describe a cell's broker for a connection.

        Raises:
            SettingsError: the address is malformed, or the key file cannot be read.
        """
        if self.depot is not None:
            _, host, port = read_depot(self.depot)
            own = self.configured_endpoint(self.node)
            return replace(own, host=host, port=port, websocket_path=None, ca_pem=None)
        endpoint = self.endpoint(self.node)
        if cell not in self.cells:
            return endpoint
        host, port = self.broker_of(cell)
        return replace(endpoint, host=host, port=port, websocket_path=self.broker_websocket_path)

    def shard_endpoint(self, address: CellAddress) -> Endpoint:
        """Describe the broker of a shard from the control plane's list.

        Raises:
            SettingsError: the key file cannot be read.
        """
        own = self.configured_endpoint(self.node)
        return replace(own, host=address.host, port=address.port, ca_pem=None)

    @property
    def names_broker(self) -> bool:
        """Whether the owner has named the vehicle's only broker, which enrolment never does."""
        return self.depot is not None or (self._has_own_address and not self.cells)

    def _may_name_a_gateway(self) -> bool:
        return self.cell != topics.CLOUD_CELL and self.cell not in self.cells

    def _first_cell(self, job: str) -> str:
        if self.depot is None:
            return self.cell
        if self.cells or self.cell != topics.CLOUD_CELL:
            raise SettingsError("depot names the vehicle's only cell: leave cell and cells unset")
        return gateway_name(read_depot(self.depot)[0], job)

    def state(self) -> NodeState:
        """Return the node's state as it first announces it.

        Raises:
            SettingsError: a name cannot stand in a topic, the tier is unknown, or settings do not
                go together.
        """
        if self.share_position and self.signals is None:
            raise SettingsError("share_position needs signals: say where they come from")
        if self.record_signals and self.signals is None:
            raise SettingsError("record_signals needs signals: say where they come from")
        if self.share_recordings and not self.record_signals:
            warn(["share_recordings, because record_signals is empty"])
        if self.predict_signals and self.signals is None:
            raise SettingsError("predict_signals needs signals: say where they come from")
        if self.statistics_dbc and not self.statistics_files:
            raise SettingsError("statistics_dbc needs statistics_files: list the logs")
        if self.has_can_bus != (self.signals_dbc_file is not None):
            raise SettingsError("signals from can: and signals_dbc_file need each other")
        if self.signals_token_file and not (self.signals or "").startswith("kuksa:"):
            raise SettingsError("signals_token_file needs signals from kuksa://HOST:PORT")
        if self.reserve_share != RESERVE_SHARE and not self.megabytes_per_month:
            raise SettingsError("reserve_share needs megabytes_per_month: set a budget")
        self._check_link_types()
        joined = (each for each in (*self.record_signals, *self.allowed_for_models) if "," in each)
        warn(f"{each!r} as a list of signals: give each its own flag or entry" for each in joined)
        for cell, address in self.cells.items():
            topics.check_name("cell", cell)
            read_address(address)
        job = self.job or topics.NO_JOB
        cell = self._first_cell(job)
        state = first_state(node=self.node, job=job, cell=cell, tier=self.tier, role="vehicle")
        return replace(
            state, follows=bool(self.job), need=Need.NOTHING if self.takes_turns else None
        )

    def _check_link_types(self) -> None:
        for kind in self.megabytes_per_month:
            if kind.lower() not in LINK_TYPES:
                hint = suggestion(kind, LINK_TYPES)
                if hint and self.signals is None:
                    raise SettingsError(f"unknown link type {kind!r} in megabytes_per_month{hint}")
                warn([f"megabytes_per_month for {kind!r}, unless a signal names that link{hint}"])


def read_depot(text: str) -> tuple[str, str, int]:
    """Read ``NAME=HOST:PORT``.

    Raises:
        SettingsError: it is not of this form.
    """
    name, separator, address = text.partition("=")
    if not separator:
        raise SettingsError(f"depot {text!r} is not NAME=HOST:PORT")
    return topics.check_name("depot", name), *read_address(address)


def read_address(text: str) -> tuple[str, int]:
    """Read ``HOST:PORT``.

    Raises:
        SettingsError: it is not of this form.
    """
    host, separator, port = text.rpartition(":")
    if not separator or not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise SettingsError(f"{text!r} is not HOST:PORT")
    return host.strip("[]"), int(port)
