"""The packages and releases that earlier versions have signed are still verified and opened."""

from contextlib import closing

import pytest
from sqlalchemy import select

from hetertrain_cloud.control.db import tables
from hetertrain_cloud.control.db.database import Database
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.releases.messages import Publishers, Release, TaskPackage
from hetertrain_core.releases.packages import packages
from hetertrain_core.releases.release import Manifest
from tests.support.compat.stored import RELEASES, unpacked

pytestmark = pytest.mark.parametrize("commit", RELEASES[1:])  # The oldest signed nothing.


def fleet_key_of(signed):
    return packages.digest_of(unpack_as(Publishers, signed.publishers).fleet_key)


def test_a_package_is_verified_and_unpacked(commit, tmp_path):
    package = unpack_as(TaskPackage, (unpacked(commit, tmp_path) / "task.package").read_bytes())

    publishers = packages.check_package(package, fleet_key_of(package))
    packages.unpack_archive(package.payload, tmp_path / "code")

    assert list(publishers.keys) == ["anna"]
    assert "class Tiny" in (tmp_path / "code" / "tiny_task.py").read_text()


def test_a_release_is_verified_and_its_manifest_is_read(commit, tmp_path):
    with closing(Database(f"sqlite:///{unpacked(commit, tmp_path)}/control.db")) as database:
        database.migrate()
        with database.read() as transaction:
            stored = transaction.scalars(select(tables.Release)).one()
    release = unpack_as(Release, stored.frame)

    publishers = packages.check_release(release, fleet_key_of(release))
    manifest = Manifest.model_validate_json(release.manifest)

    assert list(publishers.keys) == ["anna"]
    assert (manifest.job, manifest.number, manifest.version) == ("fleet", 1, stored.version)
    assert "model.safetensors" in manifest.files
