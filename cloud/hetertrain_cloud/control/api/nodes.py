"""Nodes: which there are, what each does and why not more, and what is done to them."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Annotated, Literal

from fastapi import APIRouter, Path, Query, Response
from pydantic import Field, model_validator
from sqlalchemy import select
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import load_only

from hetertrain.core.software import UNKNOWN
from hetertrain.identity.security import KeyStore, reported_key_store
from hetertrain.ota.standing import Standing
from hetertrain.wire.inventory import Machine
from hetertrain.wire.node.received import by_cause
from hetertrain_cloud.control.api.convention import (
    Caller,
    IfMatch,
    Limit,
    Page,
    Plane,
    check_revision,
    needs,
    set_etag,
    store_unavailable,
)
from hetertrain_cloud.control.cells import is_cell_gateway
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.fields import (
    LABELS_MAX,
    Body,
    LabelKey,
    Labels,
    LabelValue,
    Name,
    Role,
    like,
)
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Node, Release, ReleaseVerdict, number_after
from hetertrain_cloud.control.nodes import diagnosis, enrolment, events, forgetting
from hetertrain_cloud.control.nodes.fleet import EnrolmentState, NodeQuery, doing_now
from hetertrain_cloud.control.nodes.node_logs import NodeLogs
from hetertrain_cloud.control.nodes.node_reasons import reasons_of
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.training.job_libraries import machine_of

NODES_MAX = 500
DONE = "done"
router = APIRouter(prefix="/api/v1", tags=["fleet"])
NodeName = Annotated[Name, Path(description="the node's name")]
READ, WRITE = [needs("nodes:read")], [needs("nodes:write")]
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""A terminal takes such characters for commands."""


class LiveState(Body):
    """What a node said of itself a moment ago."""

    is_online: bool
    via: str = Field(
        description="the gateway that reports the node, because its cell has its own broker; "
        "empty: the node reports directly. A gateway reports only some of the figures"
    )
    job: str
    cell: str
    tier: str
    doing: str
    waiting_for: str
    reasons: list[str] = Field(
        description="stable codes for `waiting_for` and `failure`, as in the protocol's heartbeat",
        examples=[["rule"]],
    )
    version: int
    steps: int
    step_seconds: float
    updates: int
    bytes_up: int = Field(description="sent since it started or its job changed")
    bytes_down: int = Field(description="received in the same period")
    bytes_down_by_cause: dict[str, int] | None = Field(
        None,
        description="`bytes_down`, split exactly into package, release, versions, catch_up, "
        "evaluation and other; null: the node does not report it",
    )
    goodput_bits_per_second: int
    metrics: dict[str, float] = Field(description="on its own held-out data")
    measured: int = Field(description="the version that was measured; -1: none")
    budgets: str = Field(description="how much of its owner's budgets it has used")
    epsilon_spent: float | None = Field(
        None,
        description="over all its private jobs and statistics, at its owner's δ, as it last said "
        "in a private job; null: not known, or unbounded",
    )
    epsilon_left: float | None = Field(
        None,
        description="the maximum ε of a further job or question that its owner's budgets admit; "
        "null: not known, or no limit",
    )
    month_bytes: int = Field(description="sent and received this month, over all networks")
    backlog_updates: int = Field(description="updates that it still has to deliver")
    backlog_bytes: int
    train_failures: int = Field(description="how often training failed since its start")
    failure: str = Field(
        description="which tensors do not match the job's, else how it failed last; or empty"
    )
    skipped_batches: int = Field(0, description="bad batches that it has skipped since its start")
    skip_cause: str = Field("", description="what was wrong with the latest of them")
    agent: str = Field(description="version of its software", examples=["0.4.0"])
    rss_mib: int = Field(description="memory without the trainer's; 0: not known")
    refused_jobs: dict[str, str] = Field(
        description="jobs that it is eligible for and declines, with the reasons",
        examples=[{"night-vision": "the job needs gpu == true: it is false"}],
    )
    latitude: float | None = Field(description="null: it does not share its position")
    longitude: float | None
    seconds_ago: float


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
        examples=["0.4.0"],
    )
    inventory: Machine | None = Field(
        None, description="as the vehicle last reported it; null: unknown, or not `GET /nodes/NAME`"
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


class NodePage(Page[NodeShown]):
    """Some of the nodes that match; ask for the rest with ``cursor``."""

    total: int = Field(description="how many match")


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


class Check(Body):
    """One thing that must hold for a node to train."""

    code: str = Field(description="stable, for programs", examples=["eligible"])
    title: str = Field(description="what must hold")
    state: diagnosis.CheckState = Field(
        description="`waiting`: it resolves by itself, or an operator must approve the node or "
        "start its job; `unknown`: an earlier check does not hold"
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
    count: int = Field(description="how often; `at` is the last time, or when it was written down")
    actor: str | None = Field(description="who did it; null: nobody, or you may not read that")


class NodeChange(Body):
    """What is to be changed."""

    labels: Labels


class NodeActions(Body):
    """One action on many nodes."""

    action: Literal["approve", "revoke", "decommission", "label"]
    nodes: list[Name] = Field(min_length=1, max_length=NODES_MAX)
    labels: Annotated[dict[LabelKey, LabelValue | None] | None, Field(max_length=LABELS_MAX)] = (
        Field(None, description="for `label` only; null removes a label, the others stay")
    )

    @model_validator(mode="after")
    def _check(self) -> NodeActions:
        if (self.labels is None) == (self.action == "label"):
            raise ValueError("give labels if the action is label, and only then")
        return self


class ActionResult(Body):
    """What became of one node."""

    node: str
    is_done: bool
    code: str = Field(
        description="`done`, or why not; `broker_unreachable`: it is saved, but not in force until "
        "the broker is reached",
        examples=["node_unknown"],
    )
    detail: str = Field(description="why not; if it is done, the node's `warning`")


class ActionResults(Body):
    """What became of each node, in the order asked; one that fails does not stop the others."""

    results: list[ActionResult]


class Erasure(Body):
    """How far the erasure of a vehicle has come."""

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


@router.get("/nodes", dependencies=READ)
def list_nodes(plane: Plane, wanted: Annotated[NodeQuery, Query()]) -> NodePage:
    """List the nodes for which all that is asked for holds."""
    with plane.database.read() as transaction:
        nodes, next_cursor, total = plane.fleet.page(transaction, wanted, plane.now())
    items = [_shown(plane, node) for node in nodes]
    return NodePage(items=items, next_cursor=next_cursor, total=total)


@router.get("/nodes/{name}", dependencies=READ)
def show_node(name: NodeName, plane: Plane, response: Response) -> NodeShown:
    """Show a node."""
    with plane.database.read() as transaction:
        node = find(transaction, Node, name)
    set_etag(response, node.revision)
    return _shown(plane, node).model_copy(update={"inventory": machine_of(node.inventory)})


@router.get("/nodes/{name}/explanation", dependencies=[needs("nodes:read", "jobs:read")])
def explain_node(name: NodeName, plane: Plane) -> Explanation:
    """Say why a node does not train: what must hold, in order, and what to do about the first check
    that fails.
    """
    with plane.database.read() as transaction:
        node = find(transaction, Node, name)
        jobs = transaction.scalars(select(Job).order_by(Job.name)).all()
    case = diagnosis.Case(node, jobs, plane.live, plane.now(), plane.access_error)
    found = diagnosis.explain(case)
    return Explanation.of(found, checks=[Check.of(check) for check in found.checks])


@router.get("/nodes/{name}/releases", dependencies=[needs("nodes:read", "releases:read")])
def list_node_releases(name: NodeName, plane: Plane) -> Page[NodeRelease]:
    """List the releases that a node has reported and not replaced, newest first."""
    own = ReleaseVerdict.node == name, ReleaseVerdict.state != Standing.REPLACED
    query = select(Release, ReleaseVerdict).join(ReleaseVerdict).where(*own)
    query = query.options(load_only(Release.job, Release.version))
    with plane.database.read() as transaction:
        find(transaction, Node, name)
        items = [
            NodeRelease.of(row, state=said.state, why=said.why)
            for row, said in transaction.execute(query.order_by(Release.created_at.desc()))
        ]
    return Page(items=items, next_cursor=None)


@router.get("/nodes/{name}/events", dependencies=READ)
def list_node_events(
    name: NodeName,
    caller: Caller,
    plane: Plane,
    limit: Limit = 50,
    cursor: Annotated[
        str | None,
        like(r"[0-9]{1,18}\.[0-9]{1,18}", "next_cursor of the previous page"),
        Query(description="next_cursor of the previous page"),
    ] = None,
) -> Page[Happening]:
    """List what happened to a node, newest first: what was done to it, and what it said of itself,
    of which the newest 200 events are kept.
    """
    with plane.database.read() as transaction:
        find(transaction, Node, name)
        rows, next_cursor = events.read(transaction, name, cursor, limit)
    # Who did what is in the audit trail, which not everybody may read.
    actor = {} if "audit:read" in caller.rights else {"actor": None}
    return Page(items=[Happening.of(row, **actor) for row in rows], next_cursor=next_cursor)


@router.patch("/nodes/{name}", dependencies=WRITE)
def change_node(
    name: NodeName,
    body: NodeChange,
    caller: Caller,
    plane: Plane,
    response: Response,
    if_match: IfMatch = None,
) -> NodeShown:
    """Give a node other labels, and with them the jobs that ask for these."""
    with plane.change(caller.name) as change:
        node = change.find(Node, name)
        check_revision(if_match, node.revision)
        enrolment.relabel(change, node, body.labels)
    plane.access_changed.set()
    set_etag(response, node.revision)
    return _shown(plane, node)


@router.post("/nodes/{name}/approve", dependencies=WRITE)
def approve_node(name: NodeName, caller: Caller, plane: Plane) -> NodeShown:
    """Let a node join that waits for approval."""
    return _order(plane, caller.name, NodeActions(action="approve", nodes=[name]))


@router.post("/nodes/{name}/revoke", dependencies=WRITE)
def revoke_node(name: NodeName, caller: Caller, plane: Plane) -> NodeShown:
    """Take all rights from a node at once, as from a stolen one; its session at the broker ends.
    503 `broker_unreachable`: it is saved, but the broker has not confirmed it.
    """
    return _order(plane, caller.name, NodeActions(action="revoke", nodes=[name]))


@router.post("/nodes/{name}/decommission", dependencies=WRITE)
def decommission_node(name: NodeName, caller: Caller, plane: Plane) -> NodeShown:
    """Take a node out of the fleet for good."""
    return _order(plane, caller.name, NodeActions(action="decommission", nodes=[name]))


@router.post("/nodes/{name}/forget", dependencies=WRITE)
def forget_node(name: NodeName, caller: Caller, plane: Plane) -> Erasure:
    """Erase what the cloud holds about a decommissioned vehicle. This cannot be undone, and its
    name cannot enrol again. Repeat the request to see what is still pending.
    """
    with plane.change(caller.name) as change:
        forgotten = forgetting.forget(change, name)
        return Erasure.of(forgotten, pending=forgetting.pending(change.transaction, forgotten))


def _order(plane: ControlPlane, actor: str, wanted: NodeActions) -> NodeShown:
    """Act on one node. It is a success only once the broker has confirmed it."""
    with plane.change(actor) as change:
        node = _act(change, plane, wanted, wanted.nodes[0])
    if (problem := plane.update_access(node)) is not None:
        raise problem
    return _shown(plane, node)


@router.post("/nodes/actions", dependencies=WRITE)
def act_on_nodes(body: NodeActions, caller: Caller, plane: Plane) -> ActionResults:
    """Approve, revoke, decommission or label many nodes, each by itself."""
    names = list(dict.fromkeys(body.nodes))
    results: dict[str, ActionResult] = {}
    changed: list[Node] = []
    try:
        for name in names:
            # In a transaction of its own: two that lock several nodes can deadlock.
            try:
                with plane.change(caller.name) as change:
                    node = _act(change, plane, body, name)
                changed.append(node)
            except ProblemError as error:
                results[name] = _result(name, error)
    except OperationalError as error:  # What is done is told all the same.
        left = names[len(results) + len(changed) :]
        results |= {name: _result(name, store_unavailable(error)) for name in left}
    # After all changes, so that a broker with an ACL file reloads for them together.
    unconfirmed: ProblemError | None = None
    for node in changed:
        if body.action != "label":
            # After one failure upkeep tells the broker: 500 timeouts would take hours.
            unconfirmed = unconfirmed or _confirm(plane, node)
        results[node.name] = _result(node.name, unconfirmed, plane.unenforced(node))
    if body.action == "label" or unconfirmed is not None:
        plane.access_changed.set()
    return ActionResults(results=[results[name] for name in names])


def _confirm(plane: ControlPlane, node: Node) -> ProblemError | None:
    try:
        return plane.update_access(node)
    except OperationalError as error:
        return store_unavailable(error)


def _act(change: Change, plane: ControlPlane, wanted: NodeActions, name: str) -> Node:
    match wanted.action:
        case "approve":
            return enrolment.approve(change, plane.authority, name)
        case "revoke":
            return enrolment.expel(change, name, "revoked")
        case "decommission":
            return enrolment.expel(change, name, "decommissioned")
        case "label":
            node = change.find(Node, name)
            both = node.labels | (wanted.labels or {})
            labels = {key: value for key, value in both.items() if value is not None}
            if len(labels) > LABELS_MAX:
                raise ProblemError(422, "labels_too_many", f"a node has at most {LABELS_MAX}")
            if labels != node.labels:
                enrolment.relabel(change, node, labels)
            return node


def _result(name: str, problem: ProblemError | None, warning: str = "") -> ActionResult:
    code, detail = (DONE, warning) if problem is None else (problem.problem, problem.detail)
    return ActionResult(node=name, is_done=problem is None, code=code, detail=detail)


@router.get("/nodes/{name}/log", dependencies=[needs("logs:read")])
def read_node_log(name: NodeName, caller: Caller, plane: Plane) -> LogTail:
    """Ask a node for the last lines of its log. The audit trail notes request and reading."""
    with plane.change(caller.name) as change:
        node = change.find(Node, name)
        logs = _logs_of(plane, change.transaction, name)
        node.message_number = number_after(node.message_number, change.now)
        change.note("node_log_requested", node)
    answer = logs.read(name, node.message_number)
    if not answer.is_shared:
        text = f"the owner of {name} does not share its log: see share_log in the node's settings"
        raise conflict("log_not_shared", text)
    with plane.change(caller.name) as change:
        change.note("node_log_read", change.find(Node, name))
    lines = [_CONTROL.sub(" ", line) for line in answer.lines]
    return LogTail(node=name, at=plane.now(), lines=lines)


def _logs_of(plane: ControlPlane, transaction: Transaction, name: str) -> NodeLogs:
    """Return who asks for a node's log.

    Raises:
        ProblemError: 409 or 503, the node cannot be asked.
    """
    seen = plane.live.node(name)
    if seen is not None and seen.via and not is_cell_gateway(transaction, seen.via):
        text = f"{name} is behind gateway {seen.via}, whose own broker cannot be reached from here"
        raise conflict("node_behind_gateway", text)
    if plane.logs is None or plane.live.broker_error:
        text = f"the broker cannot be reached: {plane.live.broker_error or 'there is none'}"
        raise ProblemError(503, "broker_unreachable", text, 5)
    if not plane.live.is_online(name):
        raise conflict("node_offline", f"{name} is offline: its log is on the device itself")
    return plane.logs


def _shown(plane: ControlPlane, node: Node) -> NodeShown:
    inactive = () if node.state == "active" else (node.name,)
    ((seen, is_online),) = plane.live.presence([node.name], inactive)
    live = None
    if seen is not None:
        seconds_ago = round(plane.live.clock() - seen.at, 1)
        more = {"is_online": is_online, "seconds_ago": seconds_ago, "via": seen.via}
        budget = {"epsilon_spent": seen.epsilon_spent, "epsilon_left": seen.epsilon_left}
        live = LiveState.of(
            seen.state,
            **more,
            **budget,
            bytes_down_by_cause=by_cause(seen.state),
            reasons=sorted(map(str, reasons_of(seen.state))),
        )
    return NodeShown.of(
        node,
        live=live,
        inventory=None,
        doing=doing_now(seen, is_online),
        key_store=reported_key_store(node.request),
        warning=plane.unenforced(node),
        software=node.software or UNKNOWN,
    )
