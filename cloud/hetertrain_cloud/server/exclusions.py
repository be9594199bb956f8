"""Keeps the files up to date from which each aggregator learns who does not count in its job,
which vehicles share a label, which gateways are shards, which of its versions are released, and
whether it may stop.
"""

import time
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import select

from hetertrain_cloud.control.coverage.tally import Tally
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditHead, Job, ShardList
from hetertrain_cloud.control.jobs.exclusion import exclusions_of
from hetertrain_cloud.control.jobs.groups import group_places
from hetertrain_cloud.control.releases.released_versions import released_versions
from hetertrain_cloud.control.releases.speakers import expelled_gateways
from hetertrain_cloud.control.shards import known_gateways
from hetertrain_cloud.decisions.usual_route import KnownGateways
from hetertrain_cloud.evaluation.groups_file import write_groups
from hetertrain_cloud.evaluation.sampling import GroupPlaces
from hetertrain_cloud.store.exclusions_file import write_exclusions
from hetertrain_cloud.store.gateways_file import write_gateways
from hetertrain_cloud.store.released_file import ReleasedVersions, write_released
from hetertrain_cloud.store.survivors import write_block
from hetertrain_core.protocol.exclusions import Exclusions

CORE_SHARE = 0.02
"""While a large fleet enrols, reading it for a job takes at most this share of a core."""


class _Written(NamedTuple):
    """What a job's files hold; None: that file was not written yet."""

    exclusions: Exclusions | None = None
    released: ReleasedVersions | None = None
    groups: GroupPlaces | None = None
    gateways: KnownGateways | None = None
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
        before = self._written.get(name, _Written(due_at=began))
        if began < before.due_at:
            return
        with self._database.read() as transaction:
            entry = transaction.scalars(select(AuditHead.number)).one()
            numbers = entry, transaction.scalar(select(ShardList.number))
            if numbers == before.numbers or (job := transaction.get(Job, name)) is None:
                return
            found, released = exclusions_of(transaction, job), released_versions(transaction, job)
            groups = group_places(transaction, job)
            gateways = known_gateways(transaction, expelled_gateways(transaction))
        due_at = began + (time.monotonic() - began) / CORE_SHARE
        if found != before.exclusions:
            write_exclusions(self._directory / name, found)
        if released != before.released:
            write_released(self._directory / name, released)
        if groups != before.groups:
            write_groups(self._directory / name, groups)
        if gateways != before.gateways:
            write_gateways(self._directory / name, gateways)
        self._written[name] = _Written(found, released, groups, gateways, numbers, due_at)

    def _update_block(self, name: str) -> None:
        """Pass on the verdict of the job's tally, which changes without an audit entry."""
        with self._database.read() as transaction:
            stored = transaction.scalar(select(Job.tally).where(Job.name == name))
        is_blocked = Tally.model_validate(stored or {}).blocks_stop
        if is_blocked != self._is_blocked.get(name):
            write_block(self._directory / name, is_blocked=is_blocked)
            self._is_blocked[name] = is_blocked
