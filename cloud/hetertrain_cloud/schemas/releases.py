"""The API's responses about releases."""

from datetime import datetime
from typing import Any

from pydantic import Field

from hetertrain._export.file_figures import FileMeasurement
from hetertrain_cloud.schemas.acceptance import Accepted
from hetertrain_cloud.schemas.coverage import Coverage
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.evaluations import EvaluationShown, HeadlineShown
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.jobs import PrivacyShown
from hetertrain_cloud.schemas.options.record_options import RecordingSpan
from hetertrain_cloud.schemas.production_error import FieldSampleShown, FieldStatus
from hetertrain_cloud.schemas.shadows import ShadowStatus, VehicleComparison
from hetertrain_core.protocol.signals.declaration import SignalInput

VERSIONS_COUNTED = 500
"""Of these, up to the released one, contributors' shares are counted."""
CONTRIBUTORS_MAX = 200
IN_USE_MAX = 100


class StageEnded(Body):
    """How a stage ended."""

    share: float
    num_vehicles: int = Field(description="the vehicles in the stage")
    ended_at: str
    vehicles: dict[str, int] = Field(
        description="by state, of all vehicles that had reported by then"
    )
    good: int
    worse: int
    unchecked: int = 0


class DownloadShown(Body):
    """What a vehicle downloads of a release."""

    having: str = Field(
        description="what the vehicle already has: nothing, the job's package, or a release's name"
    )
    bytes: int = Field(description="of all files")
    formats: dict[str, int] = Field(description="bytes, if it takes only this format")


class Current(Body):
    """The released model that a release was compared with when it was created."""

    release: str
    groups: dict[str, Any] = Field(description="what nodes measured with it, by label")


class Promotion(Body):
    """Who promoted a shadow."""

    by: str
    at: str
    shadow_approved_by: str | None = Field(description="who had approved it as a shadow")
    share: float = Field(description="of the vehicles in the rollout's first stage")


class Retry(Body):
    """Who has last offered a release again to the vehicles that had rolled it back."""

    number: int = Field(description="each greater one gives a vehicle one more canary period")
    by: str
    at: str
    frame: str = Field("", exclude=True)  # Only vehicles need it.


class Unverified(Body):
    """A release's model files that the export could not verify, and that need a measurement."""

    files: dict[str, str] = Field(description="why each is not verified, by its name")
    task: str = Field(description="the task whose `evaluate` measures them, as module:Class")
    needed: list[str] = Field([], description="the job's `release_metrics`, unless they are waived")
    obstacle: str = Field("", description="why the cloud's own attempt has failed; else empty")
    version_metrics: dict[str, float] = Field(
        {}, description="the job's figures of the version, which the release does not state"
    )
    refusal: str = Field("", description="the error code if the release has failed for its files")


class Origin(Body):
    """The provenance of a released version."""

    digest: str = Field(description="of the model as it was evaluated, an average of versions")
    package: str | None = Field(
        description="SHA-256 of the signed package that trained it; null: the task is installed"
    )
    code: str | None = Field(
        None, description="SHA-256 of that package's code, which is the same for the same source"
    )
    parent: str | None = Field(None, description="the release whose weights the job began from")
    data: RecordingSpan | None = Field(None, description="of the job's recordings; null: unknown")
    current: Current | None = Field(None, description="null: it replaces no release")
    is_shadow: bool = Field(False, description="it was created to run as a shadow first")
    promotion: Promotion | None = None
    retry: Retry | None = None
    shadow: dict[str, Any] | None = Field(None, exclude=True)  # The story has these two.
    canary: dict[str, Any] | None = Field(None, exclude=True)
    other_interface: bool = Field(False, description="whoever created it has allowed one")
    parameters: dict[str, bool | int | float | str]
    metrics: dict[str, float]
    groups: dict[str, Any] = Field(description="what nodes measured, by label")
    contributors: dict[str, float] = Field(
        description=f"nodes by their share of the last {VERSIONS_COUNTED} versions, the first "
        f"{CONTRIBUTORS_MAX}"
    )
    num_contributors: int
    headline: HeadlineShown | None = None
    evaluation: EvaluationShown | None = Field(
        None,
        description="the evaluation that the metrics were based on when the release was created",
    )
    coverage: Coverage | None = Field(None, description="at its creation; null: unknown")
    caveat: str = Field(
        "", description="why it has no metrics or approximate ones, or its `export_caveat`"
    )
    export_caveat: str = Field("", exclude=True)  # The release itself has it, also in lists.
    unverified: Unverified | None = Field(None, description="null: no file needs a measurement")
    measurement: FileMeasurement | None = Field(
        None, description="of a file that is not verified; `metrics` are then that file's"
    )
    accepts: list[str] = Field([], exclude=True)  # ``accepted`` has those that have applied.
    doubts: list[str] = Field([], description="why the version may not be the one to release")
    accepted: list[Accepted] = Field([], description="the refusals that it went ahead despite")
    deferred: list[dict[str, str]] = Field([], exclude=True)  # The promotion's refusal has it.
    downloads: list[DownloadShown] = Field([], description="empty: it is not exported yet")
    exporters: list[str] = Field([], exclude=True)  # The export's attempts, kept beside the rest.
    improvement: str = Field("", description="why `if_better` let it be released; else empty")
    without_metrics: bool = Field(False, description="whoever created it has waived them")
    has_default_rule: bool = Field(False, description="the cloud has written its rule")
    has_default_stages: bool = Field(False, description="the cloud has chosen its shares")
    privacy: PrivacyShown | None = Field(None, description="null: the job is not private")


class ReleaseShown(Body):
    """A release."""

    name: str = Field(examples=["driving-3"])
    job: str = Field(description="the job that trained it")
    is_job_deleted: bool = Field(False, description="a later job may have the same name")
    model: str = Field("", description="its name in vehicles, under which it has its number")
    number: int
    version: int
    state: str = Field(
        description="exporting, unsigned, waiting_for_approval, shadow, rolling_out, complete, "
        "superseded, taken_back or failed",
        examples=["rolling_out"],
    )
    state_at: datetime = Field(description="since when")
    reason: str = Field(description="why it was rolled back or superseded, or failed")
    labels: dict[str, str]
    shares: list[float] = Field(description="of the vehicles, stage by stage")
    stage: int = Field(description="the current stage; 0: the first")
    num_vehicles: int = Field(description="in the current stage")
    vehicles: dict[str, int] = Field(
        description="how many vehicles report each state: downloading, ready, waiting for a rule, "
        "a signal or the application, in_use, damaged, replaced, taken_back, refused, undisclosed, "
        "shadow, no_shadow; offered: nothing yet",
        examples=[{"in_use": 3, "waiting": 2}],
    )
    good: int = Field(description="vehicles that keep it: they passed it, or are unchecked")
    unchecked: int = Field(
        0, description="those of them with nothing to compare it with, or with no rule to check"
    )
    worse: int = Field(description="vehicles that have rolled it back by themselves")
    unfit: int = Field(
        0, description="active vehicles whose applications cannot run it, even if it is complete"
    )
    watch: str = Field(description="the rule of its canary period; empty: it has none")
    reports_min: int = Field(description="the `reports` of its creation")
    vehicles_min: int = Field(description="the `vehicles` of its creation: a stage's minimum")
    created_by: str
    created_at: datetime
    approved_by: str | None
    revision: int
    field: FieldStatus = Field(default_factory=FieldStatus, description="its production error")
    last_field: FieldSampleShown | None = Field(
        None, description="its last production error, if it has had one and has none now"
    )
    export_caveat: str = Field(
        "",
        description="only in releases from before 0.10: why a file is not verified; its metrics "
        "are then those of the model before its export",
    )


class ReleasePreview(Body):
    """The active vehicles that a release would be for, in whichever stage."""

    eligible_labels: dict[str, str] = Field(description="those of its job")
    vehicles: int = Field(description="those that have the release's labels")
    outside: int = Field(description="those of `vehicles` that lack one of `eligible_labels`")


class Reach(Body):
    """How far a release has come among all its target vehicles, by their last reports."""

    target: int = Field(description="active vehicles that have its labels, in whichever stage")
    running: int = Field(description="those of them that run it as their active model")
    passed: int = Field(description="those of `running` that have checked it and found it good")
    unchecked: int = Field(description="those of `running` that keep it without a check")
    failed: int = Field(description="those of `running` that wait to roll it back, or are damaged")
    others: dict[str, int] = Field(
        description="the remaining target vehicles that have reported on it, by state",
        examples=[{"downloading": 2, "undisclosed": 1}],
    )


class ReleaseStory(ReleaseShown):
    """A release with all its details."""

    manifest: str = Field(description="what a publisher signs; empty: it is not exported yet")
    publisher: str | None = Field(description="who signed it")
    input: SignalInput | None = Field(None, description="as in the manifest; null: it has none")
    interface: dict[str, Any] | None = Field(None, description="as in the manifest")
    origin: Origin
    eligible_labels: dict[str, str] = Field({}, description="those of its job")
    stages: list[StageEnded]
    reach: Reach | None = Field(None, description="null: it has failed, or its records are deleted")
    waiting_for: str = Field(description="why its stage has not ended; empty: none is under way")
    is_stalled: bool = Field(description="its stage cannot end, or has not moved for a day")
    warnings: list[str] = Field(
        description="concerns about its version, and gaps in its protection"
    )
    fallback: str = Field("", description="what its vehicles would run after a rollback")
    aftermath: str = Field(
        "",
        description="once it is rolled back: which depots have not confirmed that, and what its "
        "vehicles run now",
    )
    unconfirmed_by: list[DepotShown] = Field(
        [], description="the depots that have not confirmed its rollback, and may still offer it"
    )
    unconfirmed_vehicles: int = Field(
        0,
        description="how many vehicles may have it, and have not shown that they know its rollback",
    )
    is_rollback_confirmed: bool | None = Field(
        None, description="no depot or vehicle is unconfirmed; null: it was not rolled back"
    )
    shadow: ShadowStatus | None = Field(None, description="null: it was never a shadow")
    canary: ShadowStatus | None = Field(
        None, description="the comparison that decides its stages; null: no vehicle has sent one"
    )
    worse_groups: list[str] = Field(
        [], description="the labels whose headline metric is worse than in `origin.current`"
    )


class HeldOut(Body):
    """One metric of a release on held-out data, as of the release's creation."""

    metric: str = Field(
        description="that of the production error if there is one, else the headline"
    )
    value: float
    direction: str | None = Field(description="min: lower is better; max: higher; null: unknown")
    basis: str = Field(description="its nodes and examples in words; empty: unknown")
    poor_coverage: str = Field(description="the coverage in words if it is poor; else empty")
    is_before_export: bool = Field(
        False, description="a file is not verified, so the value may not hold for the release"
    )


class ReleaseInUse(Body):
    """A release that vehicles run, or are getting."""

    name: str = Field(examples=["driving-3"])
    model: str = Field(description="its name in vehicles")
    job: str
    state: str = Field(description="as in the list of releases")
    vehicles: int = Field(description="active ones that last reported running it, even as a shadow")
    undisclosed: int = Field(description="further ones, whose owners do not share what they run")
    reporting: int = Field(0, description="those of `vehicles` whose applications report on it")
    shares: list[float] = Field([], description="of its target vehicles, stage by stage")
    stage: int = Field(0, description="the current stage; 0: the first")
    held_out: HeldOut | None = Field(description="null: it has no metrics")
    field: FieldStatus = Field(description="its production error")


class ModelsInUse(Body):
    """What the fleet's vehicles run."""

    items: list[ReleaseInUse] = Field(description=f"by model, newest first; at most {IN_USE_MAX}")
    total: int = Field(description="how many such releases there are")
    vehicles: int = Field(description="all active vehicles")
    with_model: int = Field(description="those of them that report an active release")


class RecentShown(Body):
    """A vehicle's last window of a release's metric."""

    value: float | None = Field(description="null: too many reports were not finite")
    limit: float | None = Field(
        description="the limit that the rule sets for it; null: there is no rule"
    )
    at: datetime


class VehicleShown(Body):
    """A release's state on one vehicle."""

    name: str = Field(description="the vehicle's name, which other responses call `node`")
    state: str
    why: str
    is_good: bool | None = Field(
        description="whether it keeps the release; null: too early to tell"
    )
    is_unchecked: bool = Field(
        False,
        description="it has nothing to compare the release with, so `is_good` does not count as a "
        "pass",
    )
    is_unfit: bool = Field(False, description="its application cannot run the release")
    change: float | None = Field(
        None, description="of the error under the shadow, as a share of the active release's"
    )
    comparison: VehicleComparison | None = Field(
        None, description="in its canary period, or else as a shadow"
    )
    reports: int
    metrics: dict[str, float] = Field(description="the means of all reports with this release")
    recent: RecentShown | None = Field(None, description="null: it has reported no recent window")


class Proof(Body):
    """A release's signature, and everything that it covers."""

    manifest: str
    publisher: str
    publishers: str = Field(description="the frame of the list that names the publisher, in Base64")
    signature: str = Field(description="in Base64")
    is_shadow: bool = Field(description="the signature allows a shadow only")
    facts: list[str] = Field(
        description="the texts that the manifest's `facts` seals, or the SHA-256 of an erased one; "
        "empty for a release from before 0.6"
    )
