"""Checks of the cloud itself: broker, leader, disks, files, key holder, sandbox and admin."""

import shutil
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.alerts.catalogue import Alert, raised
from hetertrain_cloud.control.bucket.placement import SILENT
from hetertrain_cloud.control.db.shared_tables import SupervisorRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.system import Severity

DISK_WARNING, DISK_CRITICAL = 0.10, 0.03


def check(plane: ControlPlane, jobs: Sequence[Job]) -> Iterator[Alert]:
    """Yield the alerts about this control plane and what it depends on."""
    yield from _broker(plane)
    yield from disk_alerts(*disk_free(plane.jobs_directory))
    for name, where in plane.files.damaged().items():
        yield raised("file_damaged", f"{where} is damaged.", name=name)
    if problem := plane.key_holders.problem():
        yield raised("key_holder_missing", f"The key holder is unusable: {problem}.")
    if plane.sandbox_refusal:
        text = f"The cloud cannot release a packaged task: {plane.sandbox_refusal}."
        is_needed = any(job.specification.get("package") for job in jobs)
        yield raised("sandbox_unavailable", text, severity=None if is_needed else "info")
    if plane.bootstrap_token() is not None:
        text = "There is no admin yet: anyone with the one-time token can become one."
        yield raised("no_admin", text)


def _broker(plane: ControlPlane) -> Iterator[Alert]:
    if plane.live.broker_error:
        text = f"The broker cannot be reached: {plane.live.broker_error}."
        yield raised("broker_unreachable", text, since=plane.broker_lost_at)
    if (since := plane.leadership.vacant_since) is not None:
        yield raised("no_leader", "No control plane is the leader.", since=since)
    if plane.access_error:
        text = f"The broker's access rules may be outdated: {plane.access_error}."
        yield raised("access_outdated", text, since=plane.access_failed_at)


def check_volumes(transaction: Transaction, now: datetime) -> Iterator[Alert]:
    """Yield the alerts about the disks of supervisors."""
    for each in transaction.scalars(
        select(SupervisorRow).where(SupervisorRow.seen_at > now - SILENT)
    ):
        yield from disk_alerts(each.free_share, each.free_bytes or 0, each.name)


def disk_alerts(free_share: float | None, free_bytes: int, supervisor: str = "") -> Iterator[Alert]:
    """Look at the disk of the state directory: ours, or a supervisor's."""
    if free_share is not None and free_share < DISK_WARNING:
        whose = f"the supervisor {supervisor}" if supervisor else "the state directory"
        text = f"The disk of {whose} has {free_share:.1%} free, {free_bytes / 1e9:.3g} GB."
        severity: Severity = "critical" if free_share < DISK_CRITICAL else "warning"
        yield raised("disk_low", text, name=supervisor, severity=severity)


def disk_free(directory: Path) -> tuple[float | None, int]:
    """Return the share of the disk that is free, and how many bytes; None: not known."""
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return None, 0
    return usage.free / usage.total if usage.total else None, usage.free
