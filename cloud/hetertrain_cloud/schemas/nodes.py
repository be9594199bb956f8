"""The API's responses about single nodes."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body, EnrolmentState, Role
from hetertrain_cloud.schemas.pages import CountedPage
from hetertrain_core.identity.key_store import KeyStore
from hetertrain_core.protocol.exchanges.inventory import Machine

CheckState = Literal["ok", "failing", "waiting", "unknown"]
VERSIONS_MAX = 100


class LiveState(Body):
    """A node's latest report."""

    is_online: bool
    via: str = Field(
        description="the gateway that reports the node, because the gateway has its own broker; "
        "empty: the node reports directly"
    )
    unknown: list[str] = Field([], description="always empty")
    job: str
    cell: str = Field(description="the gateway that it is connected to, or `cloud`")
    tier: str
    doing: str
    waiting_for: str
    reasons: list[str] = Field(
        description="stable codes for `waiting_for` and `failure`, as in the protocol's heartbeat",
        examples=[["rule"]],
    )
    version: int
    steps: int | None
    step_seconds: float | None
    updates: int
    bytes_up: int = Field(description="sent since it started or its job changed")
    bytes_down: int = Field(description="received in the same period")
    bytes_down_by_cause: dict[str, int] | None = Field(
        None,
        description="`bytes_down`, split exactly into package, release, versions, catch_up, "
        "evaluation and other; null: the node does not report it",
    )
    goodput_bits_per_second: int | None
    metrics: dict[str, float] = Field(description="on its own held-out data")
    measured: int = Field(description="the version that was measured; -1: none")
    budgets: str = Field(description="how much of its owner's budgets it has used")
    epsilon_spent: float | None = Field(
        None,
        description="over all its private jobs and statistics, at its owner's δ, as it last "
        "reported in a private job; null: not known, or unbounded",
    )
    epsilon_left: float | None = Field(
        None,
        description="the maximum ε of a further job or query that its owner's budgets admit; null: "
        "not known, or no limit",
    )
    month_bytes: int | None = Field(description="sent and received this month, over all networks")
    backlog_updates: int = Field(description="updates that it still has to deliver")
    backlog_bytes: int
    train_failures: int | None = Field(description="how often training failed since its start")
    failure: str = Field(
        description="which tensors do not match the job's, else how it failed last; or empty"
    )
    skipped_batches: int = Field(0, description="bad batches that it has skipped since its start")
    skip_cause: str = Field("", description="what was wrong with the latest of them")
    agent: str = Field(description="version of its software", examples=["0.11.0.dev0"])
    rss_mib: int | None = Field(description="memory without the trainer's; 0: not known")
    refused_jobs: dict[str, str] = Field(
        description="jobs that it is eligible for and declines, with the reasons",
        examples=[{"night-vision": "the job needs gpu == true: it is false"}],
    )
    latitude: float | None = Field(description="null: it does not share its position")
    longitude: float | None
    seconds_ago: float


class NodeRelease(Body):
    """A release, as a node last reported it."""

    name: str = Field(examples=["driving-3"])
    job: str
    version: int
    state: str = Field(
        description="downloading, ready, waiting, in_use, taken_back, refused, undisclosed, "
        "shadow or no_shadow"
    )
    why: str


class NodeShown(Body):
    """A node of the fleet."""

    name: str
    role: Role
    state: EnrolmentState
    labels: dict[str, str]
    claim: str
    enrolled_at: datetime
    expires_at: datetime | None = Field(description="when its certificate expires")
    key_store: KeyStore = Field(
        "file",
        description="where the node reported its private key to be when it enrolled; this is the "
        "node's own statement, not an attestation",
    )
    seen_at: datetime | None
    software: str = Field(
        description="the version that it last ran, as the filter `software` finds it",
        examples=["0.11.0.dev0"],
    )
    inventory: Machine | None = Field(
        None, description="as the vehicle last reported it; null: unknown, or not `GET /nodes/NAME`"
    )
    releases: list[NodeRelease] | None = Field(
        None,
        description="those that it last reported running, or does not disclose, newest first; "
        "null: not `GET /nodes` or `GET /nodes/NAME`, or you lack `releases:read`",
    )
    revision: int
    doing: str = Field(
        description="its current activity, in one word, as the filter `doing` finds it",
        examples=["training"],
    )
    live: LiveState | None = Field(description="null: no heartbeat since the server's start")
    warning: str = Field(
        "", description="of a revoked or decommissioned node: where it may still have access"
    )


class NodePage(CountedPage[NodeShown]):
    """A page of matching nodes. Request the next one with ``cursor``."""

    total: int = Field(description="how many match")


class Check(Body):
    """One condition for a node to train."""

    code: str = Field(description="stable, for programs", examples=["eligible"])
    title: str = Field(description="what must hold")
    state: CheckState = Field(
        description="`waiting`: it resolves by itself, or an operator must approve the node or "
        "start its job; `unknown`: an earlier check does not hold, or its depot is offline"
    )
    detail: str = Field(description="what was found")
    advice: str = Field(description="what to do; empty: nothing")
    link: str | None = Field(
        description="path of the related resource, below /api/v1", examples=["/jobs/fleet"]
    )


class Explanation(Body):
    """Why a node does not train."""

    is_training: bool = Field(description="of a gateway: whether it collects")
    summary: str = Field(
        examples=["The vehicle is not charging: job fleet requires IsCharging == true."]
    )
    checks: list[Check] = Field(description="the checks, in causal order")


class Happening(Body):
    """One line of a node's timeline."""

    at: datetime
    kind: str = Field(
        description="`enrolled`, `approved`, `relabelled`, `revoked`, `decommissioned`, `renewed`, "
        "`log_requested`, `log_read`; "
        "`contributed` (updates went into versions), `rejected`, `quarantined`, "
        "`frame_refused`; `online`, `offline`, `training_began`, `training_stopped`, "
        "`not_eligible`, `train_failed`, `job_changed`, `tier_changed`, `cell_changed`, "
        "`agent_changed`; in a private job `report_made` and `reports_completed`"
    )
    text: str
    count: int = Field(description="how often; `at` is the last time, or when it was recorded")
    actor: str | None = Field(description="who did it; null: nobody, or you may not read that")


class ActionResult(Body):
    """The outcome for one node."""

    node: str
    is_done: bool
    code: str = Field(
        description="`done`, or why not; `broker_unreachable`: it is saved, but not in force until "
        "the broker is reached",
        examples=["node_unknown"],
    )
    detail: str = Field(description="why not; if it is done, the node's `warning`")


class ActionResults(Body):
    """The outcome for each node, in the request's order. A failure does not stop the others."""

    results: list[ActionResult]


class Erasure(Body):
    """The progress of a vehicle's erasure."""

    name: str
    requested_at: datetime
    erased_at: datetime | None = Field(description="null: parts are pending")
    pending: list[str] = Field(
        description="the parts that still hold something about it: `job NAME` until its supervisor "
        "has erased it, `question NAME` until that ends, and last `control plane`",
        examples=[["job fleet", "control plane"]],
    )


class LogTail(Body):
    """The end of a node's log."""

    node: str
    at: datetime = Field(description="when it answered")
    lines: list[str] = Field(
        description="at most 100 lines, each of at most 500 characters; the newest last"
    )


class NodeRecording(Body):
    """A vehicle's recording for one job, as the vehicle last reported it."""

    job: str
    signals: list[str] = Field(description="those that the job asks for")
    status: str = Field(description="as in a job's `recording`", examples=["enough"])
    text: str = Field(description="the same as text")
    days: int | None = Field(description="from its first trip to its last; null: not reported")
    kept_days: int | None = Field(description="how many it can keep; null: not reported")


class VersionShare(Body):
    """A node's part in one version."""

    version: int
    updates: int
    share: float = Field(description="of the weight of all its updates", examples=[0.04])


class NodeContribution(Body):
    """A node's part in the newest versions of its job."""

    job: str | None = Field(description="the job that it works on or last did; null: none")
    is_excluded: bool = Field(False, description="an operator has left it out of that job")
    nodes: int = Field(0, description="how many contributed to these versions")
    versions: list[VersionShare] = Field(
        [], description=f"at most {VERSIONS_MAX}, oldest first, without those that merged nothing"
    )
