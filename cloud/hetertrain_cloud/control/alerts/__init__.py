"""What requires attention now, and what to do about it.

No alert is stored: each lasts as long as its cause. ``catalogue`` describes every alert, and the
other modules check one subject each.
"""

from __future__ import annotations

from sqlalchemy import select

from hetertrain_cloud.control.alerts import credentials, depots, jobs, nodes, releases, server
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE, KNOWN, SEVERITIES, Alert
from hetertrain_cloud.control.alerts.credentials import (
    AUTHORITY_EXPIRY,
    CLAIM_EXPIRY,
    CLAIM_LEFT,
    SERVER_EXPIRY,
    STANDING,
    certificate_alerts,
    is_ending,
)
from hetertrain_cloud.control.alerts.jobs import (
    FIRST_VERSION_SECONDS,
    REFUSALS_MAX,
    REFUSED_SECONDS,
    RESTARTED_SECONDS,
    SILENT_SECONDS,
    STALL_FACTOR,
    STALL_SECONDS_MIN,
    TIMES,
    WITHOUT_NODES,
    job_alerts,
    refusal_alerts,
)
from hetertrain_cloud.control.alerts.nodes import UNSEEN
from hetertrain_cloud.control.alerts.releases import TAKEN_BACK, UNSIGNED
from hetertrain_cloud.control.alerts.server import (
    DISK_CRITICAL,
    DISK_WARNING,
    disk_alerts,
    disk_free,
)
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.system import Severity

__all__ = [
    "AUTHORITY_EXPIRY",
    "CATALOGUE",
    "CLAIMS_MAX",
    "CLAIM_EXPIRY",
    "CLAIM_LEFT",
    "DISK_CRITICAL",
    "DISK_WARNING",
    "FIRST_VERSION_SECONDS",
    "JOBS_MAX",
    "KNOWN",
    "REFUSALS_MAX",
    "REFUSED_SECONDS",
    "RESTARTED_SECONDS",
    "SERVER_EXPIRY",
    "SEVERITIES",
    "SILENT_SECONDS",
    "STALL_FACTOR",
    "STALL_SECONDS_MIN",
    "STANDING",
    "TAKEN_BACK",
    "TIMES",
    "UNSEEN",
    "UNSIGNED",
    "WITHOUT_NODES",
    "Alert",
    "Severity",
    "alerts",
    "certificate_alerts",
    "disk_alerts",
    "disk_free",
    "is_ending",
    "job_alerts",
    "refusal_alerts",
]

CLAIMS_MAX, JOBS_MAX = 50, 500
"""Programs for 0.5.0 import these limits. Alerts cover every enrolment token and every job."""


def alerts(plane: ControlPlane) -> list[Alert]:
    """Return the active alerts, the most severe first."""
    now, census = plane.now(), plane.fleet.census(plane.now())
    records = plane.depots()
    with plane.database.read() as transaction:
        all_jobs = transaction.scalars(select(Job).order_by(Job.name)).all()
        found = [
            *nodes.check(plane, transaction, census.total, now),
            *depots.check(records, now),
            *credentials.check(transaction, now),
            *credentials.check_sso(plane, transaction),
            *releases.check(transaction, plane.live.states(), now),
            *server.check_volumes(transaction, now),
        ]
    # These may open transactions of their own.
    found += jobs.check(plane, all_jobs, census, records, now)
    found += credentials.check_certificates(plane, now)
    found += server.check(plane, all_jobs)
    return sorted(found, key=lambda a: (SEVERITIES.index(a.severity), a.code, a.name))
