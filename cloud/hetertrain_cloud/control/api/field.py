"""A release's error in the field over time, and its gauges for Prometheus."""

from __future__ import annotations

from math import nan

from fastapi import APIRouter
from prometheus_client import CollectorRegistry, Gauge
from sqlalchemy import select

from hetertrain_cloud.control.api.convention import Plane
from hetertrain_cloud.control.api.releases import READ, ReleaseName
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.tables import FieldSample, Release
from hetertrain_cloud.control.ota.field import watched
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.field import FieldSampleShown
from hetertrain_cloud.schemas.pages import Page

router = APIRouter(prefix="/api/v1", tags=["releases"])


@router.get("/releases/{name}/field", dependencies=READ)
def list_field_errors(name: ReleaseName, plane: Plane) -> Page[FieldSampleShown]:
    """List a release's error in the field over time, oldest first. Old samples are thinned."""
    query = select(FieldSample).where(FieldSample.release == name).order_by(FieldSample.at)
    with plane.database.read() as transaction:
        find(transaction, Release, name)
        items = [
            FieldSampleShown(at=row.at, groups=row.groups, **row.fleet)
            for row in transaction.scalars(query)
        ]
    return Page(items=items, next_cursor=None)


def gauge_releases(registry: CollectorRegistry, plane: ControlPlane) -> None:
    """Add the field error of each release that vehicles are meant to use."""

    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(
            f"hetertrain_release_{name}", text, ["job", "release", *labels], registry=registry
        )

    median = "The median of the vehicles' recent values; an empty label means all vehicles"
    error = gauge("field_error", median, "metric", "label")
    limit = gauge("field_limit", "The median of what the rule allows them", "metric", "label")
    vehicles = gauge("field_vehicles", "Vehicles behind that median", "metric", "label")
    outliers = gauge("field_outliers", "Vehicles whose recent value is far from the others'")
    state = gauge("field_state", "1 for the release's current state in the field", "state")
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
