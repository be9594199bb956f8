"""The API's responses about jobs."""

from datetime import datetime
from typing import Any, Literal

from pydantic import ConfigDict, Field

from hetertrain_cloud.schemas.coverage import Cause, Coverage
from hetertrain_cloud.schemas.depots import DepotOfJob
from hetertrain_cloud.schemas.evaluations import (
    ComparisonShown,
    DivergenceShown,
    DriftShown,
    EvaluationShown,
    HeadlineShown,
    OutlierShown,
)
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.options.record_options import RecordingSpan, RecordOptions
from hetertrain_cloud.schemas.pages import CountedPage, Page
from hetertrain_core.evaluation.evaluation import NAMED_MAX
from hetertrain_core.protocol.signals.declaration import SignalInput

REASONS_MAX = 8


class JobForm(Body):
    """What a form for jobs needs."""

    specification: dict[str, Any] = Field(
        description="JSON Schema of a specification: each option with description, default and "
        "bounds",
        examples=[{"properties": {"policy": {"default": "sap"}}}],
    )
    parameters: dict[str, Any] | None = Field(
        description="JSON Schema of the parameters of the job's task; null: it has none, or there "
        "is no job yet",
        examples=[{"properties": {"learning_rate": {"default": 0.001, "type": "number"}}}],
    )
    presets: dict[str, dict[str, float | int | None]] = Field(
        description="what each scheme uses for options that a specification leaves out (null: "
        "never)",
        examples=[{"sap": {"sync_seconds": 20.0, "cut_fraction": 0.5}}],
    )


class UploadedCode(Body):
    """A job whose code was uploaded. Its specification names the files, which any job may use."""

    job: str
    specification: JobSpecification


class WaitingFor(Body):
    """What a job waits for right now."""

    code: str = Field(examples=["updates"])
    text: str = Field(examples=["updates, 1/2 received (3 eligible, 2 online)"])
    summary: str = Field(
        description="the aggregator's reason without the counts of nodes; else as `text`",
        examples=["updates, 1/2 received"],
    )


class Measurement(Body):
    """A version's metrics."""

    model_config = ConfigDict(title="VersionMetrics")

    version: int
    at: datetime = Field(description="when the version was made")
    elapsed_seconds: float = Field(description="since the first node", examples=[81.5])
    uplink_bytes: int = Field(
        description="updates received by then, since the job began", examples=[48_203_118]
    )
    metrics: dict[str, float] = Field(examples=[{"r2": 0.93}])
    nodes: int | None = Field(
        description="how many the first metric is based on; null: not recorded"
    )
    examples: int | None = Field(description="how many it is based on; null: not recorded")
    is_open: bool = Field(description="nodes are still asked, so the metrics may change")
    intervals: dict[str, list[float]] = Field(
        {},
        description="by metric of a private evaluation, its 95 % interval",
        examples=[{"r2": [0.91, 0.95]}],
    )
    relative_training_loss: float | None = Field(
        None,
        description="the median vehicle's training loss as a multiple of its first, as of the last "
        "window of updates; null: not known, as with privacy or fixed pacing",
        examples=[0.4],
    )


class JobLive(Body):
    """The latest report of a job's aggregator."""

    version: int
    active: int = Field(description="nodes that work on the job, those behind gateways included")
    open_updates: int = Field(description="updates in the version that is being made")
    is_syncing: bool
    sync_in_seconds: float | None = Field(
        description="until the next synchronisation, if one is due"
    )
    cut_in_seconds: float | None = Field(
        description="until the open version is made, however few its updates; null: it has none"
    )
    deadline_in_seconds: float | None = Field(
        None, description="running time until a private job's deadline; null: it has none"
    )
    nodes_for_cut: int = Field(
        description="how many nodes' updates make the open version at once; 0: not reported",
        examples=[25],
    )
    nodes_in_cut: int = Field(description="how many have sent theirs", examples=[19])
    refused: dict[str, int] = Field(description="updates and frames refused, by kind")
    updates_by_lag: dict[int, int] = Field(description="the staleness of updates")
    num_parameters: int = Field(description="of the model; 0: not reported", examples=[101_770])
    uplink_bytes: int = Field(
        description="updates received since the job began", examples=[48_203_118]
    )
    uplink_dense_bytes: int = Field(
        description="the same updates as float32 without compression", examples=[1_628_320_000]
    )
    downlink_bytes: int = Field(
        description="versions sent, each once for all nodes of a bandwidth class",
        examples=[9_640_210],
    )
    downlink_dense_bytes: int = Field(
        description="the same versions as float32 without compression", examples=[81_416_000]
    )


class OnNodes(Body):
    """One metric of ``node_evaluation``."""

    metric: str
    mean: float = Field(description="weighted by examples")
    least: float
    nodes: int = Field(description="how many have a value")


class PrivacyShown(Body):
    """What a private job's version, together with all before it, has cost."""

    epsilon: float | None = Field(
        description="spent by the vehicle with the most reports; null: no noise, so no bound",
        examples=[3.1],
    )
    epsilon_max: float | None = Field(description="the job's budget", examples=[4.0])
    delta: float = Field(description="the δ at which both hold", examples=[1e-6])
    batch_size: int = Field(
        description="vehicles in its batch; 0: the first version, a rollback or a blank batch"
    )
    batch: int = Field(description="how many batches had been opened")
    batches: int = Field(description="how many the budget allows")
    key_holder: str = Field(
        description="its name, and whether the cloud is trusted", examples=["trustee"]
    )
    fingerprint: str = Field(description="the key holder's")
    plan: str = Field(description="digest of the plan that the key holder has signed")


class ExcludedShown(Body):
    """A vehicle that an operator has left out of a job."""

    node: str
    sound_version: int | None = Field(
        description="a rollback to this version undoes its harm; null: there is nothing to undo, "
        "or no such version is kept"
    )


class BatchNormShown(Body):
    """Whether a job has fixed BatchNorm's statistics, and why."""

    fixed_at: int | None = Field(description="the version since which they are fixed; null: none")
    text: str = Field(description="the state and its reason, for people")


class PartShown(Body):
    """A running job's part of the fleet."""

    job: str
    vehicles: int = Field(
        description="vehicles that are assigned to it, online or not, that have reported within 30 "
        "days"
    )
    online: int = Field(
        0,
        description="its `vehicles_online`. They include any that are assigned to another job, but "
        "have not moved yet or name this job in their own settings",
    )
    priority: int
    yields: str | None = Field(description="why other jobs come first: resting, failing or null")
    planned: int | None = Field(
        description="vehicles that its privacy plan needs, which it gets before equal jobs; null: "
        "it is not private"
    )


class LibraryCounts(Body):
    """A job's eligible vehicles, by whether their last inventories meet its requirements."""

    met: int
    unmet: int
    unknown: int
    reasons: dict[str, int] = Field(description=f"vehicles by the {REASONS_MAX} commonest reasons")
    more_reasons: int = Field(description="how many reasons are left out")


class ConversionShown(Body):
    """How a job's initial model came from older weights."""

    kept: list[str] = Field(description="the tensors that have the old values")
    filled: dict[str, list[list[int]]] = Field(
        description="the old and the new shape of each tensor whose entries were moved, added or "
        "removed",
        examples=[{"head.weight": [[2, 16], [3, 16]]}],
    )
    new: list[str] = Field(description="the shared tensors that the old model lacks")
    dropped: list[str] = Field(description="the old tensors that are not used")
    notes: list[str] = Field(description="what has changed about signals, classes and layers")
    is_grown: bool = Field(description="the model has new tensors or entries, which are untrained")
    is_verified: bool = Field(description="both models were run, and gave the same old outputs")
    outputs: str = Field(description="that result in words, or why there is none")


class JobShown(Body):
    """A job."""

    name: str
    specification: JobSpecification
    wanted: Literal["running", "paused", "stopped"] = Field(
        description="the state that an operator requested"
    )
    state: str = Field(
        description="the job's actual state; silent: it should run, but its aggregator or "
        "supervisor is not responding",
        examples=["running"],
    )
    supervisor: str | None = Field(
        None, description="the supervisor that has its journal; null: none, or no store"
    )
    is_new: bool = Field(
        False,
        description="it has never been started or stopped. Its state is `stopped`, but unlike a "
        "job that was stopped, its vehicles record for it",
    )
    state_at: datetime = Field(description="since when")
    reason: str = Field(description="why it failed or completed")
    can_continue: bool = Field(
        True, description="false: it is private and its plan has ended, so a start trains no more"
    )
    restarts: int = Field(description="how often its aggregator failed since the start")
    version: int | None = Field(description="the newest version; null: none yet")
    history_error: str = Field(
        "",
        description="why its history cannot be read; empty: it can. If it is set, null or empty "
        "versions, metrics and evaluations mean that they are unknown",
    )
    versions_per_hour: float | None = Field(
        description="over the newest hour, or the newest 50 versions if that is less, since the "
        "job was started; null: it does not run, or it is too early to tell",
        examples=[412.5],
    )
    waiting_for: WaitingFor
    nodes_eligible: int = Field(description="active vehicles and gateways with the job's labels")
    vehicles_eligible: int = Field(0, description="`nodes_eligible` without gateways")
    nodes_online: int = Field(description="vehicles and gateways that are online on the job")
    vehicles_online: int = Field(
        0, description="those of `vehicles_eligible` that are online and work on the job"
    )
    gateways_online: int = Field(0, description="the gateways among `nodes_online`")
    vehicles_by_doing: dict[str, int] = Field(
        {}, description="`nodes_by_doing` of eligible vehicles only"
    )
    split: list[PartShown] = Field(
        [],
        description="this job and the running jobs that compete for its vehicles, the most "
        "important first; empty: it does not run, or there are no such jobs",
    )
    nodes_by_doing: dict[str, int] = Field(
        description="active nodes on the job by what they do, as `/fleet?job=NAME` counts them",
        examples=[{"training": 120, "not_eligible": 31, "offline": 4}],
    )
    input: SignalInput | None = Field(None, description="what the task declares; null: nothing")
    record: RecordOptions | None = Field(
        None, description="what vehicles record: the specification's table, completed from `input`"
    )
    recording: dict[str, int] | None = Field(
        None,
        description="eligible vehicles, online or not, by recording status; null: the job records "
        "nothing",
        examples=[{"enough": 120, "collecting": 31, "not_allowed": 4}],
    )
    recording_span: RecordingSpan | None = Field(
        None, description="the time that its recordings cover; null: no vehicle has reported it"
    )
    newest: Measurement | None = Field(description="the newest measurement")
    on_nodes: list[OnNodes] = Field(description="if the job asks nodes to measure")
    live: JobLive | None = Field(description="null: its aggregator does not run")
    best: int | None = Field(
        description="the best version whose model is saved; null: nothing was measured"
    )
    unsaved_best: EvaluationShown | None = Field(
        None,
        description="a version that has beaten `best`, and replaces it once its model is saved, "
        "usually within ten seconds; null: there is none",
    )
    code_since: int = Field(
        0, description="the first version of the job's current code; 0: the code has never changed"
    )
    depots: list[DepotOfJob] = Field(
        [], description="while it runs: its vehicles' depots that have a problem or are offline"
    )
    discarded_updates: int = Field(
        0,
        description="updates in gateways' backlogs that were lost, because they are from a "
        "suspended, excluded or revoked vehicle, may have built on its work, predate a rollback, "
        "or came so late that they counted for almost nothing",
    )
    batch_norm: BatchNormShown | None = Field(
        None, description="null: the model has no BatchNorm, or the job is private or without sap"
    )
    headline: HeadlineShown | None = Field(description="null: not known before an evaluation")
    best_metrics: dict[str, float] = Field(description="of the best version")
    best_evaluation: EvaluationShown | None = Field(
        description="the evaluation that they are based on"
    )
    newest_evaluation: EvaluationShown | None = Field(
        description="the evaluation that `newest` is based on"
    )
    node_evaluation: EvaluationShown | None = Field(description="the newest complete one on nodes")
    candidate: EvaluationShown | None = Field(description="the one that waits for more answers")
    coverage: Coverage | None = Field(
        None, description="of the best version, or else of the training; null: unknown"
    )
    libraries: LibraryCounts | None = Field(
        None, description="null in lists of jobs, and if the task requires and bundles nothing"
    )
    dropouts: list[Cause] = Field(
        [], description="the most frequent reasons why vehicles have failed or declined"
    )
    warnings: list[str] = Field(description="why the job's metrics or its end may mislead")
    model_warnings: list[str] = Field(
        [],
        description="only in an answer that gives a job its code or parameters: what may not "
        "train privately, or cannot be recorded",
    )
    started_from: str | None = Field(
        None,
        description="only in an answer that gives a job weights to start from: their source, with "
        "a version's number in place of `best` or `latest`",
        examples=["job:fuel@264"],
    )
    conversion: ConversionShown | None = Field(
        None, description="only in such an answer: how the cloud has converted those weights"
    )
    outliers: list[OutlierShown] = Field(
        [], description=f"the first {NAMED_MAX} nodes whose results differ from the fleet's"
    )
    num_outliers: int = Field(0, description="how many nodes differ")
    divergence: DivergenceShown | None = Field(
        None, description="null: new versions are not clearly worse than the best"
    )
    drift: DriftShown | None = Field(
        None, description="null: no compared model is clearly worse than it first was"
    )
    comparison: ComparisonShown | None = Field(None, description="the newest; null: there is none")
    privacy: PrivacyShown | None = Field(None, description="of a private job's newest version")
    promoted: list[int]
    released: list[int] = Field(
        [], description="the versions that vehicles are told to run, the newest release's first"
    )
    releases_in_use: list[str] = Field([], description="those releases, after any shadows")
    replaced_by: str | None = Field(
        None, description="another job's release that has taken its model's place; null: none"
    )
    excluded: list[ExcludedShown] = Field([], description="vehicles that are excluded from it")
    included: list[str] = Field(
        [], description="vehicles that are included even if they are outliers"
    )
    yields: str | None = Field(
        None, description="why other jobs get its vehicles first: resting or failing; else null"
    )
    rollback_to: int | None = Field(
        description="a rollback that is not carried out yet: a job that does not run continues "
        "from there when it is started"
    )
    created_at: datetime
    changed_at: datetime = Field(description="when anything about the job last changed")
    revision: int


class RefusalShown(Body):
    """Refusals of one node for one reason: one, or as many as came within a minute."""

    number: int
    at: datetime = Field(description="of the newest")
    first_at: datetime = Field(description="of the oldest")
    count: int = Field(description="how many", examples=[1])
    node: str = Field(description="empty: not known, or too many nodes to list separately")
    seq: int | None = Field(description="number of the newest update; null: it was none")
    base_version: int | None = Field(
        description="the version that it started from; null: not known"
    )
    reason: str = Field(examples=["norm"])
    outcome: str = Field(
        description="rejected: the node may send its work again; quarantined: it is not to be "
        "trusted; frame: a message that could not be used; merged or duplicate: the update has "
        "revealed copied state",
        examples=["quarantined"],
    )
    detail: str = Field(examples=["sums of norm 812.4 on base 7, where its updates give 61.5"])
    measured: float | None = Field(description="what was over a limit", examples=[812.4])
    limit: float | None = Field(examples=[61.5])


class ReasonShown(Body):
    """How much was refused for one reason, and what it means."""

    reason: str = Field(examples=["norm"])
    count: int
    explanation: str
    advice: str


class JobPage(CountedPage[JobShown]):
    """A page of jobs. Request the next one with ``cursor``."""

    total: int = Field(description="how many jobs there are")


class RefusalPage(Page[RefusalShown]):
    """A page of refusals. Request the next one with ``cursor``."""

    by_reason: list[ReasonShown] = Field(
        description="of all that is kept and matches, the most frequent first"
    )
    since: datetime | None = Field(description="the oldest that is kept; null: there is none")
