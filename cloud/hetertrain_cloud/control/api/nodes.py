"""Nodes: which there are, what each does and why not more, and what is done to them."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from fastapi import APIRouter, Path, Query, Response
from pydantic import Field, model_validator
from sqlalchemy import select
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import load_only

from hetertrain.core.software import UNKNOWN
from hetertrain.identity.security import reported_key_store
from hetertrain.ota.standing import Standing
from hetertrain.wire.node.received import by_cause
from hetertrain_cloud.control.api.convention import (
    Caller,
    IfMatch,
    Limit,
    Plane,
    check_revision,
    needs,
    set_etag,
    store_unavailable,
)
from hetertrain_cloud.control.cells import is_cell_gateway
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Node, Release, ReleaseVerdict, number_after
from hetertrain_cloud.control.findings import diagnosis
from hetertrain_cloud.control.nodes import enrolment, events
from hetertrain_cloud.control.nodes.fleet import NodeQuery, doing_now
from hetertrain_cloud.control.nodes.node_logs import NodeLogs
from hetertrain_cloud.control.nodes.node_reasons import reasons_of
from hetertrain_cloud.control.operations import forgetting
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.training.job_libraries import machine_of
from hetertrain_cloud.schemas.fields import (
    LABELS_MAX,
    Body,
    LabelKey,
    Labels,
    LabelValue,
    Name,
    like,
)
from hetertrain_cloud.schemas.nodes import (
    ActionResult,
    ActionResults,
    Check,
    Erasure,
    Explanation,
    Happening,
    LiveState,
    LogTail,
    NodePage,
    NodeRelease,
    NodeShown,
)
from hetertrain_cloud.schemas.pages import Page

NODES_MAX = 500
DONE = "done"
router = APIRouter(prefix="/api/v1", tags=["fleet"])
NodeName = Annotated[Name, Path(description="the node's name")]
READ, WRITE = [needs("nodes:read")], [needs("nodes:write")]
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""A terminal takes such characters for commands."""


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
