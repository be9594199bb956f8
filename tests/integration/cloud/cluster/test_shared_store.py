"""A control plane and supervisors that share a database and a bucket, and no disk."""

from __future__ import annotations

import hashlib
import shutil
from dataclasses import asdict, replace

import numpy as np
import pytest
from safetensors.numpy import load, save
from sqlalchemy import func, select, update
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.cluster import handover, member
from hetertrain_cloud.cluster.lease import LeaseError, take_lease
from hetertrain_cloud.cluster.publisher import MIRRORED, models_in
from hetertrain_cloud.control.bucket.history import SharedHistory
from hetertrain_cloud.control.bucket.opening import check_store
from hetertrain_cloud.control.db.shared_tables import HISTORY, RetiredFolder
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.store import history
from hetertrain_cloud.store.history import ALL, JobHistory, add_metrics, add_row
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.evaluation.evaluation import Result, summarise
from tests.support.builders import make_status
from tests.support.cloud.control import JOB, code
from tests.support.cloud.jobs.job_driver import make_versions
from tests.support.cloud.shared_store import with_a_job
from tests.support.servers.postgres import num_waiting


@pytest.fixture(autouse=True)
def _no_waits(monkeypatch):
    monkeypatch.setattr(member, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(handover, "LEASE_SECONDS", 0.0)


@pytest.fixture
def cluster(bench):
    return with_a_job(bench)


@pytest.fixture
def any_cluster(any_bench):
    return with_a_job(any_bench)


def answers(of):
    return [
        *(of.newest(), of.page(None, 5), of.page(30, ALL), of.row(40), of.row(1), of.after(35)),
        *(of.times(4), of.metrics(), of.measured(38), of.metrics_after(30, 3), of.roster()),
        *(of.contributors(3), of.parameters(40), of.headline(), of.thinned_metrics(4)),
        *(of.evaluations([]), of.evaluations([38, 39]), of.newest_evaluations("cloud", 2)),
        *(of.results(40), of.refusals(ALL, node="n1"), of.refused_by_reason(None, "norm")),
        *(of.refusals_since(), of.evaluations_at("cloud", [0, 38, 99]), of.judged_from()),
        *(of.first_contribution("n1"), of.first_contribution("nobody", 38), of.notes([])),
        of.parameter_changes(-1, 40),
    ]


@pytest.mark.slow
def test_the_shared_history_answers_as_the_jobs_own_does_with_its_bounds(any_cluster, monkeypatch):
    monkeypatch.setattr(history, "VERSIONS_BYTES_MAX", 8000)
    job = any_cluster.aggregate("a")
    refusal = {"at": 1.0, "first_at": 0.5, "count": 2, "node": "n1", "reason": "norm"}
    summary = asdict(summarise([Result(node="n1", metrics={"r2": 0.5})]))
    for version in range(1, 41):
        make_versions(job.driver, 1)
        record = {"version": version, "source": "cloud", "digest": "d", "summary": summary}
        row = {"version": version, "source": "cloud", "record": record}
        job.driver.store.write(lambda db, v=version: add_metrics(db, v, {"r2": v / 50}))
        job.driver.store.write(lambda db, row=row: add_row(db, "evaluations", row))
        if version % 10 == 0:
            job.driver.store.write(lambda db: add_row(db, "refusals", refusal))
            job.driver.store.commit(0.0)
            job.publisher.publish_history()
    own = JobHistory(any_cluster.folder("a"))

    assert own.row(1) is None, "the bound has deleted it"
    assert own.evaluations([38])
    assert answers(SharedHistory(any_cluster.database, "fleet")) == answers(own)
    assert SharedHistory(any_cluster.database, "other").newest() is None


def test_a_row_that_the_database_would_refuse_does_not_block_the_others(any_cluster):
    job = any_cluster.aggregate("a")
    job.driver.store.write(lambda db: add_row(db, "refusals", {"count": "damaged"}))
    job.driver.store.write(lambda db: add_row(db, "refusals", {"count": 1, "detail": "a\0b"}))
    job.train(1)

    shared = SharedHistory(any_cluster.database, "fleet")
    assert [row["detail"] for row in shared.refusals(ALL)] == ["a\ufffdb"]
    assert shared.newest() == 1


@pytest.mark.slow
def test_the_bucket_has_each_kept_model_once_and_deletes_only_its_own(cluster):
    cluster.bucket.objects["jobs/fleet/foreign"] = b"another program's"
    job = cluster.aggregate("a")
    cluster.bucket.puts_left = 100
    for _ in range(8):
        job.train(10)
    own = {name: path.read_bytes() for name, path in models_in(cluster.folder("a")).items()}
    named = cluster.objects.named("fleet")

    assert {name: cluster.bucket.objects[row.key] for name, row in named.items()} == own
    assert any(name.startswith("checkpoints/older/") for name in own)
    assert 100 - cluster.bucket.puts_left == 1 + 9, "the mark, and each checkpoint once"
    assert len(cluster.bucket.objects) == len(own) + 2


@pytest.mark.slow
def test_download_promotion_and_rollback_need_no_disk_of_the_aggregator(any_cluster):
    cluster, job = any_cluster, any_cluster.aggregate("a")
    job.train(25)
    job.driver.close(0.0)

    model = cluster.client.get("/api/v1/jobs/fleet/versions/10/model")
    assert "fleet-version-00000010.safetensors" in model.headers["content-disposition"]
    assert list(load(model.content)) == ["weight"]
    shutil.rmtree(cluster.objects.cache.directory)  # As at another replica.
    again = cluster.client.get("/api/v1/jobs/fleet/versions/10/model")
    assert (again.content, again.headers["etag"]) == (model.content, model.headers["etag"])
    assert cluster.post("jobs/fleet/versions/10/promote")["promoted"] == [10]
    cluster.post("jobs/fleet/versions/10/rollback")
    assert cluster.supervise() == {"fleet": None}
    job = cluster.aggregate("a")
    job.publisher.mark_kept()
    job.train(0)

    newest = cluster.get("jobs/fleet/versions")["items"][0]
    assert (newest["version"], newest["rolled_back_to"]) == (26, 10)
    assert (job.driver.machine.checkpoint.vector == load(model.content)["weight"]).all()
    assert (cluster.folder("a") / "promoted" / "version-00000010.safetensors").exists()
    assert not cluster.bench.plane.jobs_directory.exists()


def test_new_jobs_go_to_the_least_loaded_live_supervisor_and_stay(cluster):
    cluster.create("second")
    cluster.supervise()
    del cluster.members["a"]
    cluster.bench.clock.move(seconds=60)
    cluster.create("third")
    cluster.supervise()

    listed = cluster.get("supervisors")["items"]
    assert [(each["name"], each["is_live"], each["jobs"]) for each in listed] == [
        ("a", False, ["fleet"]),
        ("b", True, ["second", "third"]),
    ]
    assert [each.serves_files for each in cluster.members.values()] == [True]
    refused = cluster.client.post("/api/v1/jobs/fleet/move", json={})
    assert code(refused) == "supervisor_silent"
    assert code(cluster.client.post("/api/v1/jobs/third/move", json={})) == "supervisor_unknown"


@pytest.mark.slow
def test_a_job_is_running_only_while_its_aggregator_and_its_supervisor_are_heard(cluster):
    def state():
        return cluster.get("jobs/fleet")["state"]

    with cluster.database.begin() as transaction:
        transaction.execute(update(Job).values(state="running"))
    assert state() == "starting"
    cluster.bench.clock.move(seconds=61)
    cluster.supervise()
    assert state() == "silent"
    cluster.bench.plane.live.on_status(make_status(job="fleet", cell="cloud"))
    assert state() == "running"
    cluster.bench.clock.move(seconds=21)
    assert state() == "silent"
    assert "supervisor_silent" in cluster.alerts()


def test_a_move_keeps_the_journal_and_the_run_even_if_the_bucket_was_away(any_cluster):
    cluster, job = any_cluster, any_cluster.aggregate("a")
    job.train(10)
    make_versions(job.driver, 17)
    before = job.driver.machine
    job.driver.store.abandon()  # A kill, with 17 versions that are published nowhere.
    cluster.bucket.puts_left = 0

    assert cluster.post("jobs/fleet/move")["waiting_for"]["code"] == "job_moving"
    assert cluster.supervise() == {"fleet": ("failed", "the bucket is away")}
    assert "store_behind" in cluster.alerts()
    cluster.bucket.puts_left = 100
    assert cluster.supervise() == {"fleet": None}

    after = cluster.aggregate("b")
    assert after.driver.machine.checkpoint.digest() == before.checkpoint.digest()
    assert after.driver.machine.gate.run_id == before.gate.run_id
    after.train(1)
    shown = cluster.get("jobs/fleet")
    assert (shown["version"], shown["supervisor"], shown["warnings"]) == (28, "b", [])
    assert not cluster.folder("a").exists()
    assert {name.rpartition("/")[0] for name in cluster.objects.named("fleet")} <= set(MIRRORED)


def test_a_forced_move_fences_the_old_holder_and_says_what_is_lost(any_cluster):
    cluster, old = any_cluster, any_cluster.aggregate("a")
    old.train(27)
    del cluster.members["a"]
    stored, checkpoint = dict(cluster.bucket.objects), cluster.get("jobs/fleet/versions/20")

    (loss,) = cluster.post("jobs/fleet/move", to="b", force=True)["warnings"]
    make_versions(old.driver, 10)
    for write in (old.lease.confirm, old.publisher.publish_history, old.publisher.publish_models):
        with pytest.raises(LeaseError):
            write()
    with pytest.raises(LeaseError):
        take_lease(cluster.database, "fleet", cluster.folder("a"))

    assert "checkpoint of version 20" in loss
    assert "versions 21 to 27" in loss
    assert (cluster.bucket.objects, cluster.get("jobs/fleet")["version"]) == (stored, 27)
    assert cluster.supervise() == {"fleet": None}
    cluster.aggregate("b").train(1)
    resumed = cluster.get("jobs/fleet/versions/28")
    assert (resumed["rolled_back_to"], resumed["run_id"] > checkpoint["run_id"]) == (20, True)
    assert JobHistory(cluster.folder("b")).row(5)["digest"]


@pytest.mark.slow
@pytest.mark.parametrize("any_bench", ["postgresql"], indirect=True)
def test_a_takeover_does_not_wait_for_a_holder_that_was_paused_in_a_transaction(any_cluster):
    old = any_cluster.aggregate("a")
    paused = old.lease.begin()
    paused.__enter__().connection().exec_driver_sql("UPDATE job_placement SET version = 99")

    any_cluster.post("jobs/fleet/move", to="b", force=True)

    assert num_waiting(any_cluster.database) == 0
    with pytest.raises(OperationalError):
        paused.__exit__(None, None, None)


def test_of_two_copies_of_a_volume_only_the_last_to_take_the_lease_has_it(cluster):
    old = cluster.aggregate("a")
    shutil.copytree(cluster.folder("a"), cluster.folder("copy"))

    assert take_lease(cluster.database, "fleet", cluster.folder("copy")).epoch > old.lease.epoch

    with pytest.raises(LeaseError):
        old.lease.confirm()
    state, reason = cluster.supervise()["fleet"]
    assert state == "failed"
    assert "job move fleet --force" in reason


def test_a_supervisors_full_volume_raises_an_alert(cluster, monkeypatch):
    monkeypatch.setattr(member, "disk_free", lambda path: (0.01 if path.name == "b" else 0.5, 9))
    cluster.supervise()
    found = cluster.get("alerts")["items"]
    assert {each["name"] for each in found if each["code"] == "disk_low"} - {""} == {"b"}


def test_a_second_supervisor_of_one_name_runs_nothing(cluster):
    twin = member.ClusterMember(cluster.objects, "a", cluster.bench.directory / "twin")
    with cluster.database.read() as transaction:
        assert twin.look(list(transaction.scalars(select(Job)))) == []


@pytest.mark.slow
def test_a_deleted_job_leaves_nothing_and_a_new_one_of_its_name_begins_afresh(any_cluster):
    cluster, job = any_cluster, any_cluster.aggregate("a")
    job.train(12)
    job.driver.close(0.0)
    cluster.post("jobs/fleet/versions/10/promote")
    (cluster.folder("a", "unknown") / "kept").mkdir(parents=True)
    with cluster.database.begin() as transaction:
        transaction.execute(update(Job).values(wanted="stopped", state="stopped"))

    assert cluster.client.delete("/api/v1/jobs/fleet?confirm=true").is_success
    cluster.objects.sweep(cluster.database.begin)
    cluster.supervise()

    assert [key.partition("/")[0] for key in cluster.bucket.objects] == ["installations"]
    assert [path.name for path in cluster.folder("a").parent.glob("[!.]*")] == ["unknown"]
    with cluster.database.read() as transaction:
        for table in (*HISTORY.values(), RetiredFolder):
            assert transaction.scalar(select(func.count()).select_from(table)) == 0
    cluster.create()
    cluster.supervise()
    assert cluster.aggregate("a").driver.machine.checkpoint.version == 0


def test_an_altered_object_is_never_served_and_an_upload_repairs_it(cluster):
    content, files = b"a package", cluster.bench.plane.files
    name = hashlib.sha256(content).hexdigest()
    assert cluster.client.put(f"/api/v1/files/{name}", content=content).is_success
    cluster.bucket.objects[cluster.objects.named("")[name].key] = b"a pockage"
    shutil.rmtree(cluster.objects.cache.directory)

    with pytest.raises(StoreError, match="altered"):
        files.fetch(name)
    assert "file_damaged" in cluster.alerts()
    cluster.client.put(f"/api/v1/files/{name}", content=content)
    assert files.fetch(name).read_bytes() == content
    assert "file_damaged" not in cluster.alerts()

    cluster.bench.clock.move(days=2)
    cluster.bench.plane.forget_files()
    assert files.fetch(name) is None


def test_the_cache_keeps_its_bound_but_for_what_was_just_used(cluster, monkeypatch):
    cluster.objects.cache = replace(cluster.objects.cache, bytes_max=25)

    def upload(content):
        path = f"/api/v1/files/{hashlib.sha256(content).hexdigest()}"
        assert cluster.client.put(path, content=content).is_success
        return len(list(cluster.objects.cache.directory.glob("*/*")))

    assert [upload(bytes([n]) * 10) for n in range(4)] == [1, 2, 3, 4]
    monkeypatch.setattr("hetertrain_cloud.control.bucket.cache.IN_USE_SECONDS", -1.0)
    assert upload(b"x" * 10) == 2


def test_another_bucket_is_refused_and_an_absent_one_leaves_the_api_working(cluster):
    job = cluster.aggregate("a")
    job.train(10)
    cluster.bucket.puts_left = 0
    with pytest.raises(StoreError, match="away"):
        job.train(10)

    assert cluster.get("jobs/fleet")["version"] == 20
    assert code(cluster.client.get("/api/v1/jobs/fleet/versions/10/model")) == "store_unavailable"
    cluster.bucket.objects, cluster.bucket.puts_left = {}, 100
    with pytest.raises(StoreError, match="not the store of this database"):
        job.publisher.publish_models()
    assert cluster.bucket.objects == {}


def test_a_database_is_refused_with_a_store_that_it_does_not_have_its_files_in(bench):
    assert bench.client().post("/api/v1/jobs", json=JOB).is_success
    assert code(bench.client().post("/api/v1/jobs/fleet/move", json={})) == "store_not_shared"
    with pytest.raises(SettingsError, match="hetertrain migrate"):
        check_store(bench.plane.database, is_shared=True)
    bench.client().delete("/api/v1/jobs/fleet")
    check_store(bench.plane.database, is_shared=True)
    with pytest.raises(SettingsError, match="set store_url"):
        check_store(bench.plane.database, is_shared=False)


@pytest.mark.slow
def test_a_stopped_jobs_supervisor_gets_the_initial_model_of_its_new_code(cluster):
    job = cluster.aggregate("a")
    job.train(1)
    job.driver.close(0.0)
    cluster.post("jobs/fleet/stop")
    content = save({"weight": np.ones(3, np.float32)})
    name = hashlib.sha256(content).hexdigest()
    assert cluster.client.put(f"/api/v1/files/{name}", content=content).is_success
    path = "/api/v1/jobs/fleet"
    changed = cluster.client.put(
        path,
        json={"initial_model": name, "generation": 1},
        headers={"If-Match": cluster.client.get(path).headers["ETag"]},
    )
    assert changed.json()["waiting_for"]["code"] == "code_changing"

    assert cluster.supervise() == {"fleet": None}
    assert (cluster.folder("a") / handover.INITIAL_FILE).read_bytes() == content
