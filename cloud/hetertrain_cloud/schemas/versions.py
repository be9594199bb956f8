"""The API's responses about a job's versions."""

from datetime import datetime

from pydantic import Field

from hetertrain_cloud.schemas.coverage import Coverage
from hetertrain_cloud.schemas.evaluations import EvaluationShown, OutlierShown
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.jobs import Measurement, PrivacyShown

MILESTONES_MAX = 30


class Contribution(Body):
    """An update that went into a version."""

    node: str
    seq: int
    base_version: int
    lag: int
    examples: int
    steps: int
    weight: float = Field(
        description="its effective weight: its examples after the cap, step factor and staleness "
        "discount",
        examples=[87.5],
    )
    share: float = Field(
        description="its weight as a share of the whole version's", examples=[0.04]
    )


class VersionShown(Body):
    """A version of a job's model."""

    version: int
    at: datetime = Field(description="when it was made")
    seconds: float | None = Field(
        description="since the version before; null: unknown", examples=[2.1]
    )
    elapsed_seconds: float = Field(description="since the first node")
    sync: int | None = Field(description="the synchronisation that ended with it, if any")
    run_id: str
    lineage: str = Field(description="another name for run_id")
    digest: str
    parameters: dict[str, bool | int | float | str] = Field(
        description="the job's parameters with which it was trained",
        examples=[{"learning_rate": 0.0003}],
    )
    package: str | None = Field(
        description="SHA-256 of the package whose code trained it; null: that is installed on nodes"
    )
    task: str | None = Field(None, description="the task that trained it, as module:Class")
    rolled_back_to: int | None = Field(description="the version that it was rolled back to")
    metrics: dict[str, float] | None
    evaluation: EvaluationShown | None = Field(
        description="the evaluation that the metrics are based on"
    )
    num_updates: int
    num_nodes: int = Field(description="whose updates went into it", examples=[23])
    is_kept: bool = Field(description="its model can be downloaded, and rolled back to")
    is_promoted: bool
    is_best: bool = Field(
        description="it has the best headline metric of those whose model is saved"
    )
    is_discarded: bool = Field(
        False, description="it has training that a rollback has undone, so only its number names it"
    )
    privacy: PrivacyShown | None = Field(None, description="null: the job is not private")


class VersionWithContributions(VersionShown):
    """A version, and what went into it."""

    contributions: list[Contribution]
    coverage: Coverage | None = Field(None, description="null: unknown")


class ReleasedVersion(Body):
    """A signed release of a version."""

    name: str = Field(examples=["driving-3"])
    version: int
    state: str = Field(description="as in the list of releases")
    measurement: Measurement | None = Field(description="null: the version was not evaluated")


class Milestone(Body):
    """A version, with its place on each axis of a chart."""

    version: int
    elapsed_seconds: float = Field(description="since the first node")
    uplink_bytes: int = Field(description="updates received by then, since the job began")


class Rollback(Milestone):
    """A version that continues from an older one."""

    rolled_back_to: int


class ParameterChange(Milestone):
    """The first version that was trained with other parameters."""

    before: dict[str, bool | int | float | str] = Field(
        description="the changed parameters' old values; one that is missing had its default",
        examples=[{"learning_rate": 0.001}],
    )
    after: dict[str, bool | int | float | str] = Field(
        description="their new values", examples=[{"learning_rate": 0.0003}]
    )


class Milestones(Body):
    """A job's releases, changes of parameters and rollbacks, for the marks of a chart."""

    releases: list[ReleasedVersion] = Field(
        description=f"the newest {MILESTONES_MAX}, oldest first; empty without `releases:read`"
    )
    num_releases: int = Field(description="including those that are left out")
    changes: list[ParameterChange] = Field(description=f"the newest {MILESTONES_MAX}, oldest first")
    num_changes: int = Field(description="including those that are left out")
    rollbacks: list[Rollback] = Field([], description=f"the newest {MILESTONES_MAX}, oldest first")
    num_rollbacks: int = Field(0, description="including those that are left out")
    until: int = Field(description="the last version that was searched for both; -1: none")


class Group(Body):
    """What the nodes with one label measured on their own data."""

    label: str = Field(examples=["region=north"])
    nodes: int
    metrics: dict[str, float] = Field(description="means, weighted by examples")
    basis: dict[str, str] = Field({}, description="by metric, its nodes and examples as text")
    problems: dict[str, str] = Field({}, description="by node, why it lacks a value")


class ResultShown(Body):
    """One node's evaluation of a version, or a private evaluation by many."""

    node: str = Field(
        description="the vehicle's name; of a private evaluation: whom it was for, as text"
    )
    metrics: dict[str, float | None] = Field(description="null: not finite")
    examples: int = Field(description="its weight")
    problem: str = Field(description="why it lacks a value; empty: it does not")
    question: str | None = Field(None, description="of a private evaluation; else null")
    basis: str | None = Field(None, description="its 95 % interval and its vehicles, as text")
    agreement: float | None = Field(
        None, description="of the model with its data: 1 is exact, 0 unrelated; null: not measured"
    )
    outlier: OutlierShown | None = Field(
        None, description="the newest evidence that the node differs; null: it does not"
    )
