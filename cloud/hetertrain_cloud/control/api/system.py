"""The control plane itself: alerts, the audit trail, live events, settings, health and
metrics.
"""

from __future__ import annotations

import asyncio
import platform
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import asdict
from typing import Annotated

from fastapi import APIRouter, Query, Request, Response
from fastapi.sse import EventSourceResponse, ServerSentEvent
from prometheus_client import CollectorRegistry, Gauge, generate_latest
from sqlalchemy import select
from starlette.concurrency import run_in_threadpool

from hetertrain import __version__
from hetertrain_cloud.control import alerts, users
from hetertrain_cloud.control.api.cells import gauge_cells
from hetertrain_cloud.control.api.convention import (
    Caller,
    Limit,
    NumberCursor,
    Plane,
    listed,
    needs,
    plane_of,
)
from hetertrain_cloud.control.api.field import gauge_releases
from hetertrain_cloud.control.db import audit
from hetertrain_cloud.control.db.readiness import DatabaseProbe
from hetertrain_cloud.control.db.tables import AuditEntry, Job
from hetertrain_cloud.control.nodes.node_software import bounded
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.questions.job_results import JobResults
from hetertrain_cloud.control.training.job_state import job_state
from hetertrain_cloud.schemas.fields import Name, Time, like
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.system import (
    ALERTS_MAX,
    Alerts,
    AlertShown,
    AuthorityShown,
    CertificateShown,
    ConnectedBroker,
    Entry,
    Health,
    Readiness,
    ReplicaShown,
    SettingShown,
    SettingsShown,
    Verification,
)

EVENT_SECONDS = 1.0
"""Changes are gathered for this long, whatever the size of the fleet."""
API = "/api/v1"
router = APIRouter(tags=["system"])
AUDIT = [needs("audit:read")]


@router.get(f"{API}/alerts", dependencies=[needs("nodes:read", "jobs:read", "claims:read")])
def list_alerts(plane: Plane) -> Alerts:
    """List what requires attention now, with what to do: the present state, nothing of the past."""
    found = alerts.alerts(plane)
    return Alerts(
        items=[AlertShown.of(alert) for alert in found[:ALERTS_MAX]],
        by_code=dict(Counter(alert.code for alert in found)),
        by_severity=dict(Counter(alert.severity for alert in found)),
    )


@router.get(f"{API}/audit", dependencies=AUDIT)
def list_entries(
    plane: Plane,
    kind: Annotated[Name | None, Query(description="filter by object kind")] = None,
    object: Annotated[Name | None, Query(description="filter by object name")] = None,  # noqa: A002  # the column's name
    actor: Annotated[
        str | None,
        like(r"[A-Za-z0-9][A-Za-z0-9 ._-]{0,79}", "1 to 80 letters, digits, spaces and . _ -"),
        Query(description="filter by actor"),
    ] = None,
    since: Annotated[Time | None, Query(description="only entries since this time")] = None,
    until: Annotated[Time | None, Query(description="only entries before this time")] = None,
    limit: Limit = 50,
    cursor: NumberCursor = None,
) -> Page[Entry]:
    """List changes, newest first."""
    query = select(AuditEntry).order_by(AuditEntry.number.desc())
    columns = {AuditEntry.kind: kind, AuditEntry.object: object, AuditEntry.actor: actor}
    query = query.where(*(column == asked for column, asked in columns.items() if asked))
    if cursor is not None:
        query = query.where(AuditEntry.number < cursor)
    if since is not None:
        query = query.where(AuditEntry.at >= since)
    if until is not None:
        query = query.where(AuditEntry.at < until)
    return listed(plane, query, limit, "number", Entry)


@router.get(f"{API}/audit/verification", dependencies=AUDIT)
def verify_entries(plane: Plane) -> Verification:
    """Walk along the whole chain of changes, and say whether one was altered or removed."""
    with plane.database.read() as transaction:
        return Verification.of(audit.verify(transaction))


@router.get(
    f"{API}/events",
    response_class=EventSourceResponse,
    dependencies=[needs("nodes:read", "jobs:read")],
)
async def stream_events(
    caller: Caller,
    plane: Plane,
    seconds: Annotated[
        float, Query(gt=0, le=86400, description="end the stream after this time")
    ] = 3600.0,
) -> AsyncIterator[ServerSentEvent]:
    """Stream what changes: events ``node`` and ``job``, each with the newest state, once a second
    at most. The stream ends with the session or token that it was asked for with.
    """

    def is_still_in() -> bool:
        with plane.database.read() as transaction:
            return users.is_still_in(transaction, caller, plane.now())

    change, ends_at = 0, plane.live.clock() + seconds
    yield ServerSentEvent(comment="the fleet, live")
    while (left := ends_at - plane.live.clock()) > 0 and not plane.stopping.is_set():
        change, nodes, jobs = plane.live.since(change)
        # Checked after reading: nothing that was said after the credential's end is sent.
        if not await run_in_threadpool(is_still_in):
            return
        for kind, states in (("node", nodes), ("job", jobs)):
            for state in states:
                yield ServerSentEvent(event=kind, data=asdict(state))
        await asyncio.sleep(min(EVENT_SECONDS, left))


@router.get(f"{API}/settings", dependencies=[needs("settings:read")])
def show_settings(plane: Plane) -> SettingsShown:
    """Show the settings in force, and what the control plane runs on. Whether the audit trail is
    whole is a call of its own: ``/api/v1/audit/verification``.
    """
    share, num_bytes = alerts.disk_free(plane.jobs_directory)
    brokers = {name: each.expires_at for name, each in plane.broker_certificates().items()}
    certificates = (plane.own_expiries() | brokers).items()
    authority = plane.authority
    return SettingsShown(
        version=__version__,
        python=platform.python_version(),
        machine=f"{platform.system()} {platform.machine()}",
        database=plane.database.url.get_backend_name(),
        disk_free_share=share,
        disk_free_bytes=num_bytes,
        authority=AuthorityShown.of(authority, fingerprint=authority.fingerprint()),
        certificates=[CertificateShown(name=n, expires_at=at) for n, at in certificates if at],
        broker=ConnectedBroker.of(
            plane.advertised,
            kind=plane.broker_kind if plane.access is None else "mosquitto",
            error=plane.live.broker_error,
            access_error=plane.access_error,
        ),
        settings=[SettingShown.of(each) for each in plane.settings],
        replica=plane.leadership.name,
        replicas=[ReplicaShown.of(each) for each in plane.leadership.members()],
    )


# Both probes run on the event loop and have no dependencies, which would wait for a thread.
@router.get("/healthz")
async def show_health() -> Health:
    """Say that the process lives."""
    return Health(status="ok")


@router.get("/readyz", responses={503: {"model": Readiness, "description": "not ready"}})
async def show_readiness(request: Request, response: Response) -> Readiness:
    """Say whether the database can be used, which alone decides, and how the broker is."""
    plane = plane_of(request)
    probe: DatabaseProbe = request.app.state.probe
    await asyncio.wait([asyncio.wrap_future(probe.check())], timeout=probe.wait_seconds)
    database, broker, access = probe.verdict(), plane.live.broker_error, plane.access_error
    is_ready = not database
    if not is_ready:
        response.status_code = 503
    return Readiness(is_ready=is_ready, database=database, broker=broker, access=access)


@router.get(
    "/metrics",
    response_class=Response,
    responses={200: {"content": {"text/plain": {"schema": {"type": "string"}}}}},
    dependencies=[needs("metrics:read")],
)
def show_metrics(plane: Plane) -> Response:
    """Give figures to Prometheus."""
    registry = CollectorRegistry()
    _gauge_fleet(registry, plane)
    _gauge_jobs(registry, plane)
    gauge_cells(registry, plane)
    gauge_releases(registry, plane)
    return Response(generate_latest(registry), media_type="text/plain; version=0.0.4")


def _gauge_fleet(registry: CollectorRegistry, plane: ControlPlane) -> None:
    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"hetertrain_{name}", text, labels, registry=registry)

    counts = plane.fleet.census(plane.now()).total
    nodes = gauge("nodes", "Enrolled nodes by role and enrolment state", "role", "state")
    for enrolment, count in counts.by_enrolment.items():
        nodes.labels(*enrolment).set(count)
    gauge("nodes_online", "Active nodes that are online").set(counts.online)
    software = gauge("nodes_by_software", "Active nodes by the version they last ran", "version")
    for version, count in bounded(counts.by_software).items():
        software.labels(version).set(count)
    is_connected = not plane.live.broker_error
    gauge("broker_connected", "1 if the broker is connected, else 0").set(is_connected)
    leadership = plane.leadership
    gauge("leader", "1 if this control plane leads, else 0").set(leadership.term is not None)
    gauge("replicas", "Control planes that run").set(len(leadership.members()))
    lost = "Node events dropped because the queue was full, since the control plane started"
    gauge("node_events_lost", lost).set(plane.live.events.num_lost)
    needing = gauge("alerts", "Active alerts", "code", "severity")
    for code, entry in alerts.CATALOGUE.items():
        needing.labels(code, entry.severity).set(0)
    for alert in alerts.alerts(plane):
        needing.labels(alert.code, alert.severity).inc()


def _gauge_jobs(registry: CollectorRegistry, plane: ControlPlane) -> None:
    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"hetertrain_job_{name}", text, ["job", *labels], registry=registry)

    state = gauge("state", "1 for the job's current state", "state")
    version = gauge("version", "Number of the newest model version")
    active = gauge("active_nodes", "Nodes that work on the job")
    opened = gauge("open_updates", "Accepted updates that await the next aggregation step")
    refused = gauge("refused", "Updates and frames that the aggregator has refused", "reason")
    metric = gauge("metric", "Latest value of each evaluation metric", "metric")
    ends = "The 95 % interval of a private evaluation's metric"
    interval = gauge("metric_interval", ends, "metric", "end")
    restarts = gauge("restarts", "Aggregator failures since the job was started")
    with plane.database.read() as transaction:
        jobs = list(transaction.scalars(select(Job)))
    census = plane.fleet.census(plane.now())
    for job in jobs:
        state.labels(job.name, job_state(plane.stores, job, census, plane.live).state).set(1)
        restarts.labels(job.name).set(job.restarts)
        for name, mean in JobResults(plane.stores, job).newest_means().items():
            metric.labels(job.name, name).set(mean.value or 0.0)
            interval.labels(job.name, name, "low").set(mean.low)
            interval.labels(job.name, name, "high").set(mean.high)
        status = plane.live.status(job.name)
        if status is None:
            continue
        version.labels(job.name).set(status.version)
        active.labels(job.name).set(status.active)
        opened.labels(job.name).set(status.open_updates)
        for reason, count in status.refused.items():
            refused.labels(job.name, reason).set(count)
        for name, value in status.metrics.items():
            metric.labels(job.name, name).set(value)
