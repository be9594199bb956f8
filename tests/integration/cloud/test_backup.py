"""Backup and restore on both databases: what comes back, what is refused, and interruptions."""

from __future__ import annotations

import errno
import hashlib
import io
import itertools
import json
import os
import secrets
import shutil
import signal
import sqlite3
import subprocess
import tarfile
import tempfile
import threading
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import inspect, select, text

from hetertrain._cli import main
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.backup import create
from hetertrain_cloud.backup.archive import CHECKSUMS, ArchiveReader, ArchiveWriter
from hetertrain_cloud.backup.old_state import Revocations
from hetertrain_cloud.backup.restore import restore, verify
from hetertrain_cloud.backup.resume import INCOMPLETE_FILE, check_complete, take_up
from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.access.pki.publisher_list import announced
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.publisher_tables import ListOfPublishers
from hetertrain_cloud.control.db.tables import Job, Node, Release, User, number_after
from hetertrain_cloud.control.jobs.jobs import end_rollback, roll_back
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.operations.forgetting import forget
from hetertrain_cloud.control.releases import releases
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import BackupError, StoreError
from hetertrain_core.protocol.exchanges.model_content import VersionFloor
from hetertrain_core.storage.database import LOCK_FILE, own_directory
from hetertrain_core.storage.notes import seal
from tests.support.builders import make_state
from tests.support.cloud.backups import NOW, backup_of, quiet
from tests.support.cloud.control import JOB, code, control_plane
from tests.support.cloud.jobs.job_driver import LAYOUT, make_versions, start
from tests.support.compat.stored import RELEASES, unpacked
from tests.support.compat.stored_job import aggregator
from tests.support.waiting import WAIT_SECONDS, wait_until

RUN = run_id_at(NOW.timestamp(), 0)
PACKAGE = b"a package " * 1000
PACKAGE_NAME = hashlib.sha256(PACKAGE).hexdigest()
on_both = pytest.mark.parametrize("site", ["sqlite", "postgresql"], indirect=True)


@pytest.fixture
def site(request, tmp_path):
    """Makes the settings of another empty installation."""

    def make(**more):
        name = f"site_{secrets.token_hex(4)}"
        if getattr(request, "param", "") == "postgresql":
            more.setdefault("database_url", request.getfixturevalue("postgres").database(name))
        return CloudSettings(state_directory=tmp_path / name, **more)

    return make


def url_of(settings):
    return settings.database_url and settings.database_url.get_secret_value()


def opened(settings):
    settings.directory.mkdir(parents=True, exist_ok=True)
    return control_plane(settings.directory, url_of(settings))


@pytest.fixture
def source(site):
    settings = site()
    with opened(settings) as bench:
        client = bench.client()
        assert client.post("/api/v1/jobs", json=JOB).is_success
        assert client.put(f"/api/v1/files/{PACKAGE_NAME}", content=PACKAGE).is_success
        bench.enrol(client, "car-1")
        driver = start(settings.jobs_directory / "fleet", run_id=RUN)
        make_versions(driver, 12)
        driver.close(0.0)
        yield settings


def reader(content):
    return ArchiveReader(io.BytesIO(content), "monday.tar", quiet)


def put_back(settings, content, now=NOW, old=None, **revoked):
    place = old and (url_of(old) or str(old.state_directory))
    revoked = Revocations(old_state=place, **{"accepts_missing": True} | revoked)
    restore(settings, reader(content), now, revoked)
    return settings


def execute(settings, *statements):
    with closing(settings.open_database()) as database, database.begin() as transaction:
        for statement in statements:
            transaction.execute(text(statement))


def rows(settings, but=("audit_entry", "audit_head", "login_session")):
    with closing(settings.open_database()) as database, database.read() as transaction:
        connection = transaction.connection()
        return {
            name: sorted(map(repr, connection.exec_driver_sql(f'SELECT * FROM "{name}"')))
            for name in inspect(connection).get_table_names()
            if name not in but
        }


def schema_of(settings):
    if (url := url_of(settings)) is None:
        with closing(sqlite3.connect(settings.directory / "control.db")) as database:
            return database.execute("SELECT sql FROM sqlite_master").fetchall()
    dump = subprocess.check_output(["pg_dump", "-s", url.replace("+psycopg", "")], text=True)
    return [line for line in dump.splitlines() if not line.startswith("\\")]


def files(settings):
    root, changing = settings.state_directory, (LOCK_FILE, ".db", "-wal", "-shm", "newest")
    paths = (p for p in root.rglob("*") if p.is_file() and not p.name.endswith(changing))
    return {str(p.relative_to(root)): p.read_bytes() for p in paths if p.name != "restored"}


@on_both
@pytest.mark.slow
def test_every_table_and_file_comes_back_private_and_the_source_is_unchanged(site, source):
    execute(
        source,
        'CREATE TABLE "Later one" (id SERIAL PRIMARY KEY, node TEXT REFERENCES node (name), '
        "note TEXT DEFAULT '5%' UNIQUE, share FLOAT CHECK (share > 0))",
        """INSERT INTO "Later one" (node, note, share) VALUES ('car-1', 'ä\t\n\\.', 0.1)""",
    )
    before = rows(source, but=()), files(source)

    target = put_back(site(), backup_of(source), old=source)

    root = target.state_directory
    assert [p for p in root.rglob("*") if p.stat().st_mode & 0o77 and p.name != LOCK_FILE] == []
    assert (rows(source, but=()), files(source)) == before
    assert (rows(target), files(target)) == (rows(source), files(source))
    assert schema_of(target) == schema_of(source)
    assert rows(target, but=())["login_session"] == []
    execute(target, """INSERT INTO "Later one" (node) VALUES ('car-1')""")
    with opened(target) as bench:
        client = bench.client()
        assert client.get("/api/v1/audit/verification").json()["broken_at"] is None
        assert "backup_restored" in client.get("/api/v1/audit").text


def assert_whole(settings):
    folder = settings.jobs_directory / "fleet"
    found, newest = replay(folder, LAYOUT), JobHistory(folder).page(None, 1)[0]
    driver = start(folder, run_id=RUN)
    driver.close(0.0)
    assert found.is_clean
    assert found.last_version == driver.machine.checkpoint.version == newest["version"]
    assert driver.machine.checkpoint.digest() == newest["digest"]


@pytest.mark.slow
def test_a_job_that_prunes_all_it_had_at_each_step_of_a_backup_comes_back_whole(
    site, source, monkeypatch
):
    driver, begin = start(source.jobs_directory / "fleet"), create.begin_reading
    bursts = iter([40] * 4)

    def racing(path, stack):
        make_versions(driver, next(bursts, 1))
        database = begin(path, stack)
        make_versions(driver, next(bursts, 1))
        return database

    monkeypatch.setattr(create, "begin_reading", racing)
    content = backup_of(source, lambda name, _: make_versions(driver, 40 * ("jobs" in name)))

    assert_whole(put_back(site(), content))


@pytest.mark.slow
@pytest.mark.variations
@on_both
def test_backups_beside_running_writers_are_consistent(site, source):
    stopping = threading.Event()

    def write():
        driver = start(source.jobs_directory / "fleet")
        with opened(source) as bench:
            while not stopping.is_set():
                make_versions(driver, 1)
                with bench.plane.change("test") as change:
                    change.record("job_changed", "job", "fleet")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_until(lambda: JobHistory(source.jobs_directory / "fleet").newest() > 40, "pruning")
        contents = [backup_of(source) for _ in range(3)]
    finally:
        stopping.set()
        writer.join(WAIT_SECONDS)
    for content in contents:
        assert_whole(target := put_back(site(), content))
        with opened(target) as bench:
            assert bench.client().get("/api/v1/audit/verification").json()["broken_at"] is None


def test_a_job_deleted_meanwhile_fails_the_backup_and_leaves_no_file(source, tmp_path):
    def delete(_name, _num_bytes):
        shutil.rmtree(source.jobs_directory / "fleet")
        (source.jobs_directory / "fleet").mkdir()

    with pytest.raises(BackupError, match="fleet was deleted"):
        create.back_up(source, tmp_path / "a.tar", NOW, delete)
    assert list(tmp_path.iterdir()) == [source.state_directory]


def test_nodes_that_are_far_ahead_take_the_restored_versions_and_orders(site, source):
    target, later = put_back(site(), backup_of(source)), NOW + timedelta(days=9)
    runs = []
    for _ in range(2):
        driver = start(target.jobs_directory / "fleet", run_id=RUN)
        runs.append(driver.machine.gate.run_id)
        driver.close(0.0)

    assert VersionFloor(RUN, 5000, 8).may_follow(runs[0], 12)
    assert runs[0] == runs[1], "only the first start begins a run"
    with closing(target.open_database()) as database:
        take_up(target, database, later)
        with database.read() as transaction:
            assert transaction.scalar(select(Job.order_number)) >= number_after(0, later)


def test_a_job_that_first_ran_after_the_backup_begins_again(site, source):
    shutil.rmtree(source.jobs_directory)
    folder = put_back(site(), backup_of(source)).jobs_directory / "fleet"
    start(folder, run_id=RUN).close(0.0)
    driver, lost = start(folder, run_id=RUN), run_id_at(NOW.timestamp() + 99, 0)

    driver._take_cell(make_state("car-1", run_id=lost, version=70), 0.0)

    assert driver.machine.gate.run_id > lost


@pytest.mark.slow
@on_both
def test_what_was_revoked_later_stays_out_even_with_a_certificate_renewed_later(site, source):
    with opened(source) as bench:
        token = bench.client().headers["Authorization"]
        claim = bench.claim(bench.client(), hours=8000)
    content, target = backup_of(source), site()
    with pytest.raises(BackupError, match="no node 'car-l'"):
        put_back(target, content, nodes=("car-l",))

    put_back(target, content, nodes=("car-1",), accepts_missing=False)

    with opened(target) as bench:
        bench.clock.move(days=35)  # The certificate that the backup knows has expired.
        take_up(target, bench.plane.database, bench.clock.now())
        client = bench.client()
        assert "car-1" not in bench.plane.rights()
        assert client.get("/api/v1/nodes", headers={"Authorization": token}).status_code == 401
        body = {"claim": claim, "request": bench.request("car-1", key="another")}
        assert code(client.post("/api/v1/enrolments", json=body)) == "claim_revoked"
        body["claim"] = bench.claim(client, node="car-1")
        assert code(client.post("/api/v1/enrolments", json=body)) == "old_certificate_valid"


def posted(client, path, **body):
    answer = client.post(f"/api/v1/{path}", json=body)
    assert answer.is_success, answer.text
    return answer.json()


def enrolling(bench, claim, name):
    body = {"claim": claim, "request": bench.request(name)}
    return bench.client(None).post("/api/v1/enrolments", json=body)


def add_release(bench, number):
    wanted = releases.NewRelease(job="fleet", watch="none")
    with bench.plane.change("test") as change:
        release = releases.create(change, wanted, number, Origin())
        release.state = Phase.COMPLETE
    return release.name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("targets", "failure", "repeated"),
    [
        ((0, 20), "", 0),
        ((10, 0), "the disk is full", 10),
        ((20,), "", None),
    ],
)
def test_training_that_was_discarded_after_the_backup_stays_discarded(
    site, source, targets, failure, repeated
):
    with opened(source) as bench:
        content = backup_of(source)
        for version in targets:
            with bench.plane.change("test") as change:
                roll_back(change, "fleet", version)
                end_rollback(change, "fleet", version, failure * (version == targets[-1]))

    with opened(put_back(site(), content, old=source)) as bench:
        assert bench.plane.database.find(Job, "fleet").rollback_to == repeated


@pytest.mark.slow
@on_both
def test_the_old_state_decides_who_has_access_and_what_is_rolled_back(site, source):
    with opened(source) as bench:
        admin, kept = bench.client(), bench.client("operator").headers["Authorization"]
        for name in ("stolen", "sold", "new-key", "faulty"):
            bench.enrol(admin, name)
        fired = bench.client("releaser").headers["Authorization"]
        leaked = posted(admin, "tokens", label="leaked", scopes=["nodes:read"])
        claims = [posted(admin, "claims", role="vehicle") for _ in range(3)]
        posted(admin, "jobs/fleet/start")
        add_release(bench, 1), add_release(bench, 2)
        content = backup_of(source)
        admin.delete(f"/api/v1/tokens/{leaked['token']['id']}").raise_for_status()
        admin.delete(f"/api/v1/claims/{claims[0]['claim']['id']}").raise_for_status()
        enrolling(bench, claims[1]["secret"], "later").raise_for_status()
        again = {
            "claim": bench.claim(admin, node="new-key"),
            "request": bench.request("new-key", "2"),
        }
        posted(admin, "enrolments", **again)
        add_release(bench, 3)
        with bench.plane.change("test") as change:
            enrolment.expel(change, "stolen", "revoked")
            enrolment.expel(change, "sold", "decommissioned")
            forget(change, "sold")
            for name in ("fleet-2", "fleet-3"):
                releases.roll_back(change, change.find(Release, name), "it brakes late")
            same = {"role": None, "is_active": None, "password_hash": None}
            for name, other in (
                ("releaser", {"is_active": False}),
                ("operator", {"role": "viewer"}),
            ):
                users.change_user(change, change.find(User, f"a-{name}"), **same | other)
            change.find(User, "a-admin").password_hash = "another"
            job = change.find(Job, "fleet")
            job.excluded, job.specification = {"faulty": 90}, job.specification | {"task": "a:B"}
            change.transaction.add(ListOfPublishers(id=1, frame=b"without mallory"))
        with bench.plane.database.read() as transaction:
            revoked = sorted(enrolment.revoked_certificates(transaction, NOW))

    with opened(target := put_back(site(), content, old=source)) as bench:
        take_up(target, bench.plane.database, NOW)

        client, find = bench.client(), bench.plane.database.find
        as_ = {"kept": kept, "fired": fired, "leaked": f"Bearer {leaked['secret']}"}
        assert {
            name: client.get("/api/v1/nodes", headers={"Authorization": token}).status_code
            for name, token in as_.items()
        } == {"kept": 200, "fired": 401, "leaked": 401}
        assert (find(User, "a-operator").role, find(User, "a-admin").password_hash) == (
            "viewer",
            "another",
        )
        assert code(enrolling(bench, claims[0]["secret"], "a")) == "claim_revoked"
        assert code(enrolling(bench, claims[1]["secret"], "b")) == "claim_used_up"
        assert code(enrolling(bench, claims[2]["secret"], "sold")) == "name_forgotten"
        assert enrolling(bench, claims[2]["secret"], "c").is_success
        assert set(bench.plane.rights()) & {"car-1", "later", "stolen", "sold"} == {
            "car-1",
            "later",
        }
        with bench.plane.change("test") as change:
            assert sorted(enrolment.revoked_certificates(change.transaction, NOW)) == revoked
            assert announced(change.transaction) == b"without mallory"
            with pytest.raises(ProblemError, match="not an active node with this key"):
                enrolment.renew(change, bench.plane.authority, bench.request("new-key"))
        shown = client.get("/api/v1/releases").json()["items"]
        assert {each["name"]: each["state"] for each in shown} == {
            "fleet-1": "complete",
            "fleet-2": "taken_back",
            "fleet-3": "taken_back",
        }
        assert (find(Job, "fleet").excluded, find(Job, "fleet").wanted) == (
            {"faulty": 12},
            "stopped",
        )
        assert client.get("/api/v1/audit/verification").json()["broken_at"] is None


def test_without_the_old_state_the_operator_names_what_was_revoked(site, source):
    with opened(source) as bench:
        bench.client("viewer")
        add_release(bench, 1)
    content, target = backup_of(source), site()
    for named, refusal in (
        ({}, "(?s)old_state_missing.*--old-state.*--accept old_state_missing"),
        ({"releases": ("fleet-2",)}, "unknown_release"),
        ({"users": ("a-admin",)}, "last_admin"),
    ):
        with pytest.raises(BackupError, match=refusal):
            put_back(target, content, accepts_missing=False, **named)
        assert files(target) == {}

    put_back(target, content, accepts_missing=False, releases=("fleet-1",), users=("a-viewer",))

    with closing(target.open_database()) as database:
        assert database.find(Release, "fleet-1").state == Phase.TAKEN_BACK
        assert not database.find(User, "a-viewer").is_active


@pytest.mark.slow
def test_only_a_readable_continuation_of_the_backup_counts_as_the_old_state(site, source):
    earlier, other, damaged, target = put_back(site(), backup_of(source)), site(), site(), site()
    with opened(source) as bench, opened(other) as stranger:
        bench.enrol(bench.client(), "car-2")
        for _ in range(20):
            stranger.client()
    content, beside = backup_of(source), Path(f"{target.state_directory}.old")
    damaged.directory.mkdir(parents=True)
    (damaged.directory / "control.db").write_bytes(b"no database" * 1000)
    for old in (earlier, other, damaged, site()):
        with pytest.raises(BackupError, match=r"^old_state_unusable"):
            put_back(target, content, old=old)
    shutil.copytree(source.state_directory, beside)
    (nested := beside / target.state_directory.name).mkdir()
    for accepts_missing in (False, True):
        with pytest.raises(BackupError, match=r"^old_state_unusable.*another state directory"):
            put_back(target, content, accepts_missing=accepts_missing)
    nested.rmdir()

    assert rows(put_back(target, content, accepts_missing=False)) == rows(source)
    shutil.rmtree(source.authority)
    with opened(source) as bench:
        bench.clock.move(hours=1)
        bench.enrol(bench.client(), "car-3")
    with pytest.raises(BackupError, match=r"^authority_replaced"):
        put_back(site(), content, old=source)


def fail_at(monkeypatch, owner, function, name, number):
    """Let a function of the file system fail for the files whose paths end with ``name``."""
    original = getattr(owner, function)

    def failing(path, *arguments, **options):
        if str(path).endswith(name):
            raise OSError(number, os.strerror(number), str(path))
        return original(path, *arguments, **options)

    monkeypatch.setattr(owner, function, failing)


@pytest.mark.slow
def test_a_failing_disk_is_never_taken_for_a_lost_old_state(site, source, monkeypatch):
    content, target = backup_of(source), site()
    beside, copy = Path(f"{target.state_directory}.old"), shutil.copyfile
    with opened(source) as bench:
        with bench.plane.change("test") as change:
            enrolment.expel(change, "car-1", "revoked")
        shutil.copytree(source.state_directory, beside)  # The revocation is only in the log.

    def blocking_the_index(path, to):  # SQLite then fails as on a disk without a free inode.
        Path(f"{to}-shm").symlink_to("nowhere/index")
        return copy(path, to)

    for fail in (
        lambda patch: fail_at(patch, shutil, "copyfile", "control.db", errno.ENOSPC),
        lambda patch: fail_at(patch, shutil, "copyfile", "control.db-wal", errno.EDQUOT),
        lambda patch: fail_at(patch, shutil, "copyfile", "control.db", errno.EIO),
        lambda patch: fail_at(patch, os, "stat", ".old/control/control.db", errno.EACCES),
        lambda patch: fail_at(patch, os, "stat", ".old/control/control.db-wal", errno.EIO),
        lambda patch: patch.setattr(shutil, "copyfile", blocking_the_index),
    ):
        for revoked in (
            Revocations(),
            Revocations(accepts_missing=True, nodes=("car-1",)),
            Revocations(old_state=str(beside)),
        ):
            with monkeypatch.context() as patch:
                fail(patch)
                with pytest.raises(StoreError) as raised:
                    restore(target, reader(content), NOW, revoked)
            assert raised.value.code == "store_failed"
            assert "--" not in str(raised.value), "it advises no flag"

    put_back(target, content, accepts_missing=False)

    with closing(target.open_database()) as database:
        assert database.find(Node, "car-1").state == "revoked"


def test_every_cut_and_every_flipped_member_is_noticed(source):
    content = backup_of(source)
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        members = archive.getmembers()
    for member in members:
        for place in (member.offset, member.offset_data, member.offset_data + member.size - 1):
            flipped = bytearray(content)
            flipped[place] ^= 1
            with pytest.raises(BackupError, match="truncated" if place else "foreign"):
                verify(reader(content[:place]))
            with pytest.raises(BackupError, match=r"monday\.tar"):
                verify(reader(flipped))


def test_an_unusable_archive_is_refused_by_name_and_leaves_the_target_empty(site, source):
    good, target, stray = backup_of(source), site(), io.BytesIO()
    writer = ArchiveWriter(stray, reader(good).header, quiet)
    writer.add("jobs/../../stray", io.BytesIO(b"x"), 1)
    writer.finish()
    (source.jobs_directory / "fleet" / "format").write_text(seal("hetertrain-state-10"))
    later_folder = backup_of(source)
    with closing(sqlite3.connect(source.jobs_directory / "fleet" / "state.db")) as store:
        store.execute("PRAGMA user_version = 99")
    later_job = backup_of(source)
    execute(source, "UPDATE alembic_version SET version_num = '0999'")
    for content, refusal in (
        (b"a letter" * 500, "foreign: monday.tar"),
        (tarfile.TarInfo("photo").tobuf() + bytes(1024), "foreign: monday.tar"),
        (good[: len(good) // 2], "truncated: monday.tar"),
        (good.replace(b"a package", b"a pockage", 1), f"damaged: monday.tar.*{PACKAGE_NAME}"),
        (stray.getvalue(), "damaged: monday.tar.*stray"),
        (good.replace(b'"format": 1', b'"format": 2', 1), "newer: monday.tar has format 2"),
        (later_folder, "newer: monday.tar has job format hetertrain-state-10"),
        (later_job, "newer: monday.tar has job schema 99"),
        (backup_of(source), "newer: monday.tar has database schema 0999"),
    ):
        with pytest.raises(BackupError, match=refusal):
            put_back(target, content)
        assert files(target) == {}
    with pytest.raises(BackupError, match="clock_behind"):
        put_back(target, good, NOW - timedelta(days=1))
    put_back(target, good)


@pytest.mark.variations
@on_both
@pytest.mark.slow
def test_a_running_or_used_target_is_refused_and_untouched(site, source):
    content, used = backup_of(source), site()
    before = rows(source, but=()), files(source)
    used.jobs_directory.mkdir(parents=True)
    (used.jobs_directory / "notes").write_text("mine")
    same = url_of(source) or f"sqlite:///{source.directory}/control.db"

    with own_directory(source.directory), pytest.raises(BackupError, match=r"^running"):
        put_back(source, content)
    for target in (source, used, site(database_url=same)):
        with pytest.raises(BackupError, match=r"^not_empty"):
            put_back(target, content)
    if url_of(source):
        with pytest.raises(BackupError, match=r"^other_database"):
            put_back(site(database_url=None), content)

    assert (rows(source, but=()), files(source)) == before
    assert files(used) == {"jobs/notes": b"mine"}


def test_an_authority_kept_elsewhere_needs_its_passphrase_and_replaces_no_other(
    site, source, tmp_path
):
    (secret := tmp_path / "secret").write_text("the passphrase")
    ours, _ = (Authority(tmp_path / name, NOW, secret) for name in ("ours", "theirs"))
    (tmp_path / "ours" / "web.key").write_text("another program's")
    own = {"authority_directory": tmp_path / "ours", "authority_passphrase_file": secret}
    content = backup_of(source.model_copy(update=own))
    assert b"the passphrase" not in content
    assert b"another program's" not in content

    with pytest.raises(BackupError, match=r"^passphrase"):
        put_back(site(), content)
    with pytest.raises(BackupError, match=r"^foreign.*theirs"):
        put_back(site(**own | {"authority_directory": tmp_path / "theirs"}), content)
    put_back(site(**own), content)
    moved = put_back(site(authority_passphrase_file=secret), content)
    assert Authority(moved.authority, NOW, secret).pem == ours.pem


@pytest.mark.slow
@pytest.mark.variations
@on_both
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_restore_killed_at_any_step_blocks_the_cloud_and_is_finished_by_the_next(site, source):
    content, expected = backup_of(source), (rows(source), files(source))
    for step in itertools.count(1):
        target = site()
        if not (child := os.fork()):
            left, rename = iter(range(step, -1, -1)), Path.rename

            def dying(path, to, left=left, rename=rename):
                return rename(path, to) if next(left) else signal.raise_signal(signal.SIGKILL)

            try:
                Path.rename = dying
                put_back(target, content, old=source)
            finally:
                os._exit(0)
        if not os.waitpid(child, 0)[1]:
            break
        with pytest.raises(BackupError, match=r"^incomplete"):
            check_complete(target)
        put_back(target, content, old=source)
        assert (rows(target), files(target)) == expected
    assert step > 8
    assert files(target) == expected[1]


def test_no_command_uses_half_restored_state(tmp_path, capsys):
    (tmp_path / INCOMPLETE_FILE).touch()
    broker = ["broker", "files", "--to", str(tmp_path / "broker"), "--broker-hosts", "localhost"]
    for command in (["cloud"], broker, ["backup", str(tmp_path / "a.tar")]):
        assert main([*command, "--state-directory", str(tmp_path)]) == BackupError.exit_code
        assert "run hetertrain restore again" in capsys.readouterr().err
    assert not (tmp_path / "control" / "authority").exists()


def test_damage_in_the_source_is_named_and_the_rest_is_saved(site, source, tmp_path, capsys):
    (source.jobs_directory / "fleet" / "state.db").write_bytes(b"no database" * 1000)
    (source.files_directory / PACKAGE_NAME).write_bytes(b"flipped")
    file, state = str(tmp_path / "a.tar"), "--state-directory"

    assert main(["backup", file, "--json", state, str(source.state_directory)]) == 1

    package, store = json.loads(capsys.readouterr().out)["warnings"]
    assert PACKAGE_NAME in package
    assert "state.db" in store
    old = ["--old-state", str(source.state_directory)]
    assert main(["restore", file, *old, state, str(site().state_directory)]) == 0


@pytest.mark.slow
def test_the_command_writes_a_private_tar_and_overwrites_nothing(source, tmp_path, capsys):
    file, state = tmp_path / "a.tar", ["--state-directory", str(source.state_directory)]
    killed, running = (tmp_path / f"{create.SCRATCH_PREFIX}{name}" for name in "ab")
    own_directory(killed).close()
    with own_directory(running):
        assert main(["backup", str(file), *state]) == 0
    assert (killed.exists(), running.exists()) == (False, True)
    assert " MB " in capsys.readouterr().err
    assert file.stat().st_mode & 0o777 == 0o600
    subprocess.run(
        f"tar xf {file} && sha256sum -c {CHECKSUMS}", shell=True, cwd=running, check=True
    )
    assert main(["restore", str(file), "--check", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["jobs"] == ["fleet"]
    for arguments, refusal in (
        (["backup", str(file), *state], "exists"),
        (["backup", str(source.directory / "a.tar"), *state], "misplaced"),
        (["backup", f"{file}2", "--state-directory", str(killed)], "no_installation"),
        (["restore", str(file), "--check", "--revoke", "car-1"], "cannot revoke"),
        (["restore", f"{file}2"], "no file"),
    ):
        assert main(arguments)
        assert refusal in capsys.readouterr().err


def test_a_full_disk_is_a_typed_error_and_leaves_nothing(source):
    before = files(source)
    with Path("/dev/full").open("wb", 0) as full, pytest.raises(StoreError, match="No space"):
        create.back_up(source, full, NOW, quiet)
    assert files(source) == before


def test_a_folder_of_keys_that_cannot_be_listed_fails_the_backup(source, tmp_path, monkeypatch):
    Authority(keys := tmp_path / "keys", NOW)
    for function in ("scandir", "listdir"):
        fail_at(monkeypatch, os, function, "keys", errno.EACCES)

    with pytest.raises(StoreError, match="Permission denied"):
        backup_of(source.model_copy(update={"authority_directory": keys}))


def test_jobs_may_be_on_another_file_system(site, source):
    target = site()
    target.state_directory.mkdir()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        target.jobs_directory.symlink_to(other)
        put_back(target, backup_of(source))
        assert_whole(put_back(site(), backup_of(target)))


@pytest.mark.slow
@pytest.mark.variations
@on_both
@pytest.mark.parametrize("commit", RELEASES)
def test_state_of_an_earlier_release_comes_back_as_it_was_and_then_upgrades(site, commit):
    old = site()
    root = unpacked(commit, old.state_directory)
    Authority(old.authority, NOW)
    if url := url_of(old):
        load = ["psql", "-q", "-v", "ON_ERROR_STOP=1", "-f", root / "postgresql.sql"]
        subprocess.run([*load, url.replace("+psycopg", "")], check=True)
    else:
        (root / "control.db").rename(old.directory / "control.db")
    before = schema_of(old), rows(old)
    content = backup_of(old)

    target = put_back(site(), content, old=old)

    assert (schema_of(old), rows(old)) == (schema_of(target), rows(target)) == before
    put_back(site(), content, nodes=("car-1",))
    with opened(target) as bench:
        take_up(target, bench.plane.database, NOW)
        bench.enrol(bench.client(), "another")
        assert bench.client().get("/api/v1/audit/verification").json()["broken_at"] is None
    newest = aggregator(target.state_directory).checkpoint
    assert newest.digest() == aggregator(root).checkpoint.digest()
