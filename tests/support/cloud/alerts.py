"""A job's alerts at a given time."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from hetertrain_cloud.control.alerts.catalogue import Alert
from hetertrain_cloud.control.alerts.jobs import job_alerts
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.nodes.live import LiveFleet
from tests.support.builders import make_status

NOW = datetime(2026, 1, 1, tzinfo=UTC)
LONG_AGO = NOW - timedelta(days=1)
EVERY_2_SECONDS = tuple(NOW.timestamp() - 2.0 * back for back in range(20, 0, -1))
UPDATES = ("updates", "updates of 3 nodes, 1 present")


def ago(seconds: float) -> tuple[float, ...]:
    return tuple(at - seconds for at in EVERY_2_SECONDS)


def of_job(
    waiting: str = "",
    times: tuple[float, ...] = EVERY_2_SECONDS,
    listens_seconds: float = 1e6,
    heard_seconds_ago: float = 1e6,
    broker_error: str = "",
    **columns: Any,
) -> list[Alert]:
    """Look at a job that is well but for this."""
    usual = {"wanted": "running", "state": "running", "state_at": LONG_AGO, "reason": ""}
    usual |= {"restarts": 0, "rollback_failure": ""}
    seconds = 0.0
    live = LiveFleet(lambda: seconds)
    live.broker_error = ""
    seconds = listens_seconds - heard_seconds_ago
    live.on_status(make_status(job="driving"))
    seconds = listens_seconds
    live.broker_error = broker_error
    why = (waiting, "no node works on the job") if waiting else UPDATES
    job = Job(name="driving", **usual | columns)
    return list(job_alerts(job, why, times, live, NOW))
