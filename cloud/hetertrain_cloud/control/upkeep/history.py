"""The last 24 hours of the fleet: nodes that were online, nodes that trained, and alerts.

One row every five minutes. While the broker cannot be heard, nothing is known, and no row is added.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta

from sqlalchemy import delete, func, select

from hetertrain_cloud.control.alerts import alerts
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import FleetSample
from hetertrain_cloud.control.nodes.live import ONLINE_SECONDS
from hetertrain_cloud.control.plane import ControlPlane

PERIOD, KEPT = timedelta(minutes=5), timedelta(hours=24)


def record(plane: ControlPlane) -> None:
    """Add a row if it is time for one, and delete those that are too old."""
    now = plane.now()
    with plane.database.read() as transaction:
        newest = transaction.scalar(select(func.max(FleetSample.at)))
    is_due = newest is None or now - newest >= PERIOD
    if not is_due or plane.live.listens_seconds < ONLINE_SECONDS:
        return
    nodes = plane.fleet.census(now).total
    sample = FleetSample(
        at=now,
        online=nodes.online,
        training=sum(nodes.by_doing[doing] for doing in ("training", "flushing", "holding")),
        alerts=sum(alert.severity != "info" for alert in alerts(plane)),
    )
    with plane.database.begin() as transaction:
        transaction.add(sample)
        transaction.execute(delete(FleetSample).where(FleetSample.at < now - KEPT))


def samples(database: Database, now: datetime) -> Sequence[FleetSample]:
    """Return the rows of the last 24 hours, oldest first."""
    query = select(FleetSample).where(FleetSample.at >= now - KEPT).order_by(FleetSample.at)
    with database.read() as transaction:
        return transaction.scalars(query).all()
