"""An operator's slips around a migration are refused, not passed over."""

from __future__ import annotations

from contextlib import closing

import pytest

from hetertrain_cloud.cluster import database_copy
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.access.pki.shared_authority import bind
from hetertrain_cloud.control.bucket.opening import check_store
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import BackupError, CredentialError, StoreError
from hetertrain_core.identity.security import utc_now
from tests.support.cloud.control import control_plane
from tests.support.compat.migration import DIGEST, NAMES, PACKAGE, move
from tests.support.processes.cluster import MemoryBucket

pytestmark = pytest.mark.slow


@pytest.fixture
def migrated(postgres, tmp_path):
    source, url = CloudSettings(state_directory=tmp_path), postgres.database(next(NAMES))
    source.files_directory.mkdir(parents=True)
    (source.files_directory / DIGEST).write_bytes(PACKAGE)
    with control_plane(source.directory):
        move(source, url, MemoryBucket())
    return source, url


def test_a_repetition_with_another_bucket_is_not_reported_as_complete(migrated):
    with pytest.raises(StoreError, match="store_url"):
        move(*migrated, MemoryBucket())


def test_the_new_database_takes_only_the_authority_that_its_nodes_trust(migrated, tmp_path):
    source, url = migrated
    with closing(Database(url)) as database:
        with pytest.raises(CredentialError, match="belongs to"), database.begin() as transaction:
            bind(transaction, Authority(tmp_path / "new", utc_now()))
        with database.begin() as transaction:
            bind(transaction, Authority(source.authority, utc_now()))


def test_a_cloud_that_starts_during_the_copy_does_not_pass_for_a_finished_migration(
    postgres, tmp_path, monkeypatch
):
    source, url = CloudSettings(state_directory=tmp_path), postgres.database(next(NAMES))
    source.directory.mkdir(parents=True)
    copy_rows = database_copy._copy_rows

    def copy_and_start_a_cloud(*connections):
        copy_rows(*connections)
        with closing(Database(url)) as database:
            check_store(database, is_shared=True)

    monkeypatch.setattr(database_copy, "_copy_rows", copy_and_start_a_cloud)
    with control_plane(source.directory):
        for cause in ("a cloud has started", "is in use"):
            with pytest.raises(BackupError, match=cause):
                move(source, url, MemoryBucket())
