"""Keeps the files up to date from which each aggregator learns who does not count in its job,
which vehicles share a label, which gateways are shards, which of its versions are released, and
whether it may stop.
"""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from sqlalchemy import select

from hetertrain_cloud.control.coverage.tally import Tally
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditHead, Job, ShardList
from hetertrain_cloud.control.jobs.exclusion import exclusions_of
from hetertrain_cloud.control.jobs.groups import group_places
from hetertrain_cloud.control.releases.released_versions import released_versions
from hetertrain_cloud.control.releases.speakers import expelled_gateways
from hetertrain_cloud.control.shards import known_gateways
from hetertrain_cloud.store.supervisor_files import (
    BLOCK_FILE,
    EXCLUSIONS_FILE,
    GATEWAYS_FILE,
    GROUPS_FILE,
    RELEASED_FILE,
)
from hetertrain_core.storage.records import RecordFile

CORE_SHARE = 0.02
"""While a large fleet enrols, reading it for a job takes at most this share of a core."""


class _Written(NamedTuple):
    """What a job's files hold, as far as they were written."""

    values: Mapping[RecordFile[Any], object]
    numbers: tuple[int, int | None] | None = None
    """Those of the newest audit entry and list of shards at the time."""
    due_at: float = 0.0
    """The soonest next reading."""


class ExclusionsWriter:
    """Of one supervisor. Whatever changes these files is audited or makes a new list of shards, so
    the numbers of those two say when to read again.
    """

    def __init__(self, database: Database, jobs_directory: Path) -> None:
        self._database, self._directory = database, jobs_directory
        self._written: dict[str, _Written] = {}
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
        before = self._written.get(name, _Written({}, due_at=began))
        if began < before.due_at:
            return
        with self._database.read() as transaction:
            entry = transaction.scalars(select(AuditHead.number)).one()
            numbers = entry, transaction.scalar(select(ShardList.number))
            if numbers == before.numbers or (job := transaction.get(Job, name)) is None:
                return
            values: dict[RecordFile[Any], object] = {
                EXCLUSIONS_FILE: exclusions_of(transaction, job),
                RELEASED_FILE: released_versions(transaction, job),
                GROUPS_FILE: group_places(transaction, job),
                GATEWAYS_FILE: known_gateways(transaction, expelled_gateways(transaction)),
            }
        due_at = began + (time.monotonic() - began) / CORE_SHARE
        for file, value in values.items():
            if value != before.values.get(file):
                file.write(self._directory / name, value)
        self._written[name] = _Written(values, numbers, due_at)

    def _update_block(self, name: str) -> None:
        """Pass on the verdict of the job's tally, which changes without an audit entry."""
        with self._database.read() as transaction:
            stored = transaction.scalar(select(Job.tally).where(Job.name == name))
        is_blocked = Tally.model_validate(stored or {}).blocks_stop
        if is_blocked != self._is_blocked.get(name):
            BLOCK_FILE.write(self._directory / name, is_blocked)
            self._is_blocked[name] = is_blocked
