"""The Prometheus gauges, which are recomputed on each scrape."""

from contextlib import suppress
from math import nan

from prometheus_client import CollectorRegistry, Gauge, generate_latest
from sqlalchemy import select

from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE
from hetertrain_cloud.control.db.tables import Job, Shard
from hetertrain_cloud.control.jobs.job_state import job_state
from hetertrain_cloud.control.nodes.node_software import bounded
from hetertrain_cloud.control.operations.shards import describer
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases.production_error import watched
from hetertrain_core.base.errors import StoreError


def scrape(plane: ControlPlane) -> bytes:
    """Return all metrics, in Prometheus's text format."""
    registry = CollectorRegistry()
    _gauge_fleet(registry, plane)
    _gauge_jobs(registry, plane)
    _gauge_shards(registry, plane)
    _gauge_releases(registry, plane)
    return generate_latest(registry)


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
    gauge("replicas", "Running control planes").set(len(leadership.members()))
    lost = "Node events dropped because the queue was full, since the control plane started"
    gauge("node_events_lost", lost).set(plane.live.events.num_lost)
    needing = gauge("alerts", "Active alerts", "code", "severity")
    for code, entry in CATALOGUE.items():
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
        with suppress(StoreError):  # The alert history_unreadable reports it.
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


def _gauge_shards(registry: CollectorRegistry, plane: ControlPlane) -> None:
    """Add the cells' metrics."""

    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"hetertrain_cell_{name}", text, ["cell", *labels], registry=registry)

    up = gauge("up", "1 if the shard has checked in within 30 seconds, else 0; absent for a depot")
    state = gauge("state", "1 for the shard's current state", "state")
    sessions = gauge("sessions", "Vehicles connected to the shard's gateways")
    updates = gauge(
        "backlog_updates",
        "Acknowledged updates that the shard has not forwarded; absent for an offline depot",
    )
    num_bytes = gauge("backlog_bytes", "Size of the shard's backlog; absent for an offline depot")
    describe = describer(plane)
    with plane.database.read() as transaction:
        found = list(map(describe, transaction.scalars(select(Shard))))
    for cell in found:
        if not cell.is_depot:  # Its outages are normal, and alerting rules fire on a 0.
            up.labels(cell.name).set(cell.is_up)
        state.labels(cell.name, cell.state).set(1)
        sessions.labels(cell.name).set(cell.sessions)
        if cell.depot is None or cell.depot.backlog_updates is not None:
            updates.labels(cell.name).set(cell.backlog_updates)
            num_bytes.labels(cell.name).set(cell.backlog_bytes)


def _gauge_releases(registry: CollectorRegistry, plane: ControlPlane) -> None:
    """Add the field error of each release that vehicles are meant to use."""

    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(
            f"hetertrain_release_{name}", text, ["job", "release", *labels], registry=registry
        )

    median = "The median of the vehicles' recent values; an empty label means all vehicles"
    error = gauge("field_error", median, "metric", "label")
    limit = gauge(
        "field_limit",
        "The median of the limits that the rule sets for the vehicles",
        "metric",
        "label",
    )
    vehicles = gauge("field_vehicles", "Vehicles that the median is based on", "metric", "label")
    outliers = gauge("field_outliers", "Vehicles whose recent value is far from the others'")
    state = gauge("field_state", "1 for the release's current state in production", "state")
    with plane.database.read() as transaction:
        found = list(watched(transaction))
    for name, job, status in found:
        state.labels(job, name, status.state).set(1)
        outliers.labels(job, name).set(status.num_outliers)
        for label, group in {"": status, **status.groups}.items():
            labels = job, name, status.metric, label
            vehicles.labels(*labels).set(group.vehicles)
            if group.vehicles:
                error.labels(*labels).set(nan if group.value is None else group.value)
            if group.limit is not None:
                limit.labels(*labels).set(group.limit)
