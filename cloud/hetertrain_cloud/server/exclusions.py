"""Keeps the files up to date from which each aggregator learns who does not count in its job,
which vehicles share a label, which of its versions are released, and whether it may stop.
"""

from __future__ import annotations

import time
from pathlib import Path

from sqlalchemy import select

from hetertrain.core.exclusions import Exclusions
from hetertrain_cloud.control.coverage.tally import Tally
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditHead, Job
from hetertrain_cloud.control.ota.released_versions import released_versions
from hetertrain_cloud.control.training.exclusion import exclusions_of
from hetertrain_cloud.control.training.groups import group_places
from hetertrain_cloud.evaluation.groups_file import write_groups
from hetertrain_cloud.evaluation.sampling import GroupPlaces
from hetertrain_cloud.store.exclusions_file import write_exclusions
from hetertrain_cloud.store.released_file import ReleasedVersions, write_released
from hetertrain_cloud.store.survivors import write_block

CORE_SHARE = 0.02
"""While a large fleet enrols, reading it for a job takes at most this share of a core."""


class ExclusionsWriter:
    """Of one supervisor. Whatever changes these files is audited, so the audit trail's length says
    when to read again.
    """

    def __init__(self, database: Database, jobs_directory: Path) -> None:
        self._database, self._directory = database, jobs_directory
        self._written: dict[str, tuple[Exclusions, ReleasedVersions, GroupPlaces, int, float]] = {}
        """By job, with the newest audit entry at the time, and the soonest next reading."""
        self._is_blocked: dict[str, bool] = {}

    def update(self, name: str, *, is_starting: bool) -> None:
        """Write a job's files if they are outdated; always before its aggregator starts.

        Raises:
            StoreError: the disk is full or broken.
            SQLAlchemyError: the database cannot be reached.
        """
        began = time.monotonic()
        if is_starting:
            self._written.pop(name, None)
            self._is_blocked.pop(name, None)
        self._update_block(name)
        before, known, places, entry, due_at = self._written.get(
            name, (None, None, None, -1, began)
        )
        if began < due_at:
            return
        with self._database.read() as transaction:
            newest = transaction.scalars(select(AuditHead.number)).one()
            if newest == entry or (job := transaction.get(Job, name)) is None:
                return
            found, released = exclusions_of(transaction, job), released_versions(transaction, job)
            groups = group_places(transaction, job)
        due_at = began + (time.monotonic() - began) / CORE_SHARE
        if found != before:
            write_exclusions(self._directory / name, found)
        if released != known:
            write_released(self._directory / name, released)
        if groups != places:
            write_groups(self._directory / name, groups)
        self._written[name] = found, released, groups, newest, due_at

    def _update_block(self, name: str) -> None:
        """Pass on the verdict of the job's tally, which changes without an audit entry."""
        with self._database.read() as transaction:
            stored = transaction.scalar(select(Job.tally).where(Job.name == name))
        is_blocked = Tally.model_validate(stored or {}).blocks_stop
        if is_blocked != self._is_blocked.get(name):
            write_block(self._directory / name, is_blocked=is_blocked)
            self._is_blocked[name] = is_blocked
