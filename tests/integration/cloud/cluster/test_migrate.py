"""An installation of any release moves to PostgreSQL and a bucket, and stays as it was."""

from __future__ import annotations

import json
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import psycopg
import pytest

from hetertrain_cloud.cluster import member
from hetertrain_cloud.control.bucket.opening import check_store
from hetertrain_cloud.control.db.audit import verify
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import BackupError, SettingsError, StoreError
from hetertrain_core.storage.database import own_directory
from tests.support.cloud.control import control_plane
from tests.support.compat.migration import DIGEST, NAMES, PACKAGE, move, old_installation
from tests.support.compat.stored import RELEASES
from tests.support.compat.stored_job import aggregator
from tests.support.processes.cluster import Cluster, MemoryBucket

pytestmark = pytest.mark.slow


def content(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.variations
@pytest.mark.parametrize(
    ("commit", "kind"),
    [*((commit, "sqlite") for commit in RELEASES), *((c, "postgresql") for c in RELEASES[1:])],
)
def test_an_interrupted_migration_is_repeated_and_the_job_goes_on(
    commit, kind, postgres, tmp_path, monkeypatch
):
    monkeypatch.setattr(member, "REPORT_SECONDS", 0.0)
    old_url = postgres.database(next(NAMES)) if kind == "postgresql" else None
    source, url = (
        old_installation(commit, tmp_path / "old", old_url),
        postgres.database(next(NAMES)),
    )
    before, bucket = content(tmp_path / "old"), MemoryBucket(puts_left=5)
    old = json.loads((tmp_path / "old" / f"{kind}.json").read_text())

    with pytest.raises(StoreError, match="away"):
        move(source, url, bucket)
    with closing(Database(url)) as half, pytest.raises(SettingsError, match="has not finished"):
        check_store(half, is_shared=True)
    bucket.puts_left = 100
    assert move(source, url, bucket).warnings == []
    assert move(source, url, bucket).was_complete

    assert content(tmp_path / "old") == before
    if old_url is not None:
        with psycopg.connect(old_url.replace("+psycopg", "")) as connection:
            revisions = connection.execute("TABLE alembic_version").fetchall()
        heads = ("0001", "0012", "0017", "0021", "0023", "0027", "0031", "0032", "0033")
        released = dict(zip(RELEASES[1:], heads, strict=True))
        assert revisions == [(released[commit],)]
    with control_plane(tmp_path / "new", url) as bench:
        bench.clock.at = datetime.fromtimestamp(old["at"], UTC)
        cluster = Cluster(bench, bucket)
        assert bench.plane.files.fetch(DIGEST).read_bytes() == PACKAGE
        nodes = {node["name"] for node in cluster.get("nodes")["items"]}
        assert nodes == {node["name"] for node in old["nodes"]}
        with bench.plane.database.read() as transaction:
            assert verify(transaction).broken_at is None
        promoted = min((tmp_path / "old/jobs/fleet/promoted").iterdir())
        path = f"/api/v1/jobs/fleet/versions/{int(promoted.stem[-8:])}/model"
        assert cluster.client.get(path).content == promoted.read_bytes()
        cluster.join("jobs")
        cluster.post("jobs/fleet/start")
        assert cluster.supervise() == {"fleet": None}
        moved, stayed = aggregator(tmp_path / "new"), aggregator(tmp_path / "old")
        assert moved.checkpoint.digest() == stayed.checkpoint.digest()
        assert moved.gate.run_id == stayed.gate.run_id
        own = JobHistory(tmp_path / "old/jobs/fleet")
        assert bench.plane.history("fleet").after(-1) == own.after(-1) != []


def test_the_ledger_of_the_clouds_own_key_holder_is_named_as_left_out(postgres, tmp_path):
    source = CloudSettings(state_directory=tmp_path)
    source.directory.mkdir()
    with control_plane(source.directory):
        fingerprint = source.key_holders.reach().port.fingerprint

    (warning,) = move(source, postgres.database(next(NAMES)), MemoryBucket()).warnings

    assert warning.startswith(f"{tmp_path / 'key-holder'} was left out")
    assert fingerprint in warning


def test_a_running_source_a_used_target_and_a_source_that_ran_meanwhile_are_refused(
    postgres, tmp_path
):
    source, url = old_installation("9600e20", tmp_path / "old"), postgres.database(next(NAMES))
    with own_directory(source.directory), pytest.raises(BackupError, match="stop the cloud"):
        move(source, url, MemoryBucket())
    with control_plane(tmp_path, used := postgres.database(next(NAMES))) as bench:
        bench.client()
    with pytest.raises(BackupError, match="is in use"):
        move(source, used, MemoryBucket())

    with pytest.raises(StoreError, match="away"):
        move(source, url, bucket := MemoryBucket(puts_left=3))
    (source.jobs_directory / "fleet" / "state.db").touch()
    bucket.puts_left = 100
    with pytest.raises(BackupError, match="has run since"):
        move(source, url, bucket)
