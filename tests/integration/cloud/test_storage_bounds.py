"""What grows has a bound; users' records go only where a setting says so."""

from __future__ import annotations

import os
import re
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest
from sqlalchemy import delete, func, select
from sqlalchemy.exc import DBAPIError

from hetertrain._join.agent_process import LOG_BYTES_MAX, AgentProcess
from hetertrain_cloud.control.db import audit
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    EnrolmentToken,
    LoginSession,
    Table,
    Token,
)
from hetertrain_cloud.control.jobs import jobs, models
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.control.upkeep import retention
from hetertrain_cloud.store import thinning
from hetertrain_cloud.store.checkpoints import checkpoint_path, kept_versions
from hetertrain_cloud.store.history import LADDER, add_metrics, add_row
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_vehicle.releases.assignment import JOBS_KEPT
from tests.support.builders import SilentLink, write_now
from tests.support.cloud.jobs.job_driver import make_versions, start
from tests.support.nodes.assignments import choice, order
from tests.support.paths import ROOT


def test_every_table_has_a_stated_bound():
    page = (ROOT / "docs/reference/storage.md").read_text().partition("## Storage bounds")[2]
    tables = {*Table.metadata.tables, *re.findall(r"CREATE TABLE (\w+)", "".join(LADDER))}
    assert {name for name in tables if f"`{name}`" not in page} == set(), (
        "add to the storage bounds in docs/reference/storage.md"
    )


def sweep(bench, **settings):
    retention.Retention(bench.plane, CloudSettings(**settings)).tick()


def counts(bench, *tables):
    with bench.plane.database.read() as transaction:
        return [transaction.scalar(select(func.count()).select_from(each)) for each in tables]


def verified(bench):
    with bench.plane.database.read() as transaction:
        return audit.verify(transaction)


def delete_entry(bench, number):
    with bench.plane.database.engine.begin() as connection, retention._unguarded(connection):
        connection.execute(delete(AuditEntry).where(AuditEntry.number == number))


def test_expired_credentials_stay_until_a_setting_bounds_them(any_bench):
    bench, client = any_bench, any_bench.client()
    bench.enrol(client, "car-1")
    bench.claim(client)
    before = counts(bench, Token, EnrolmentToken, AuditEntry)
    bench.clock.move(days=1000)

    sweep(bench)
    sweep(bench, credential_retention_days=1000, audit_retention_days=1000)
    assert counts(bench, Token, EnrolmentToken, AuditEntry, LoginSession) == [*before, 0]

    bench.claim(bench.client())
    sweep(bench, credential_retention_days=30)
    assert counts(bench, Token, EnrolmentToken) == [1, 2], "the valid ones, and the claim of car-1"


def test_a_pruned_audit_trail_verifies_stays_guarded_and_keeps_evidence(any_bench):
    bench = any_bench
    for _ in range(20):
        bench.clock.move(days=10)
        with bench.plane.change("test") as change:
            change.record("job_changed", "job", "fleet")
        sweep(bench, audit_retention_days=30)
        assert verified(bench).broken_at is None
    assert counts(bench, AuditEntry) == [verified(bench).entries] == [8]
    with pytest.raises(DBAPIError, match="append-only"), bench.plane.database.begin() as each:
        each.execute(delete(AuditEntry))

    with bench.plane.database.read() as transaction:
        oldest = transaction.scalar(select(func.min(AuditEntry.number)))
    delete_entry(bench, oldest)
    bench.clock.move(days=100)
    sweep(bench, audit_retention_days=30)
    assert (verified(bench).broken_at, counts(bench, AuditEntry)) == (oldest, [7])


def test_pruning_during_a_verification_is_no_break(any_bench, monkeypatch):
    any_bench.client()
    any_bench.clock.move(days=10)

    def racing(transaction):
        monkeypatch.undo()
        sweep(any_bench, audit_retention_days=1)
        return audit.beginning(transaction)

    monkeypatch.setattr(audit, "beginning", racing)
    assert verified(any_bench).broken_at is None


def test_what_kills_leave_and_files_that_nothing_names_go_after_a_day(bench):
    young = "jobs/a/exports/version-00000009.tmp"
    stay = ["jobs/a/notes.tmp", f"files/{'a' * 64}", young]
    go = ["jobs/a/exports/version-00000007-0123abcd.tmp", "jobs/.deleted-b-00/state.db"]
    go += ["jobs/a/checkpoints/version-00000007.tmp", f"files/{'b' * 64}"]
    for name in stay + go:
        (path := bench.directory / name).parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (0, bench.clock.now().timestamp() - 3600 * (23 if name == young else 25)))
    with bench.plane.change("test") as change:
        named = jobs.JobSpecification(initial_model="a" * 64)
        jobs.create(change, jobs.NewJob(name="a", specification=named))

    sweep(bench)
    bench.plane.forget_files()

    assert [name for name in stay + go if (bench.directory / name).exists()] == stay


def measure(directory, num, **options):
    """Make and evaluate versions; return all that have metrics, and all that have evaluations."""
    driver = start(directory, **options)
    for _ in range(num):
        make_versions(driver, 1)
        row = {"version": driver.machine.checkpoint.version, "source": "cloud", "record": {}}
        driver.store.write(lambda database, row=row: add_row(database, "evaluations", row))
        driver.store.write(lambda database, row=row: add_metrics(database, row["version"], {}))
    driver.close(0.0)
    with closing(sqlite3.connect(directory / FILE)) as database:
        tables = ("metrics", "evaluations")
        return [{v for (v,) in database.execute(f"SELECT version FROM {t}")} for t in tables]


@pytest.fixture
def _forty_rows(monkeypatch):
    monkeypatch.setattr(thinning, "ROWS_MAX", 40)
    monkeypatch.setattr(thinning, "LOOK_VERSIONS", 5)


@pytest.mark.slow
@pytest.mark.usefixtures("_forty_rows")
def test_old_metrics_are_thinned_evenly_but_not_those_of_promoted_versions(tmp_path):
    (tmp_path / "promoted").mkdir()
    checkpoint_path(tmp_path / "promoted", 7).touch()
    measure(tmp_path, 150)

    metrics, evaluations = measure(tmp_path, 150)

    assert {1, 7, *range(32, 300, 32), *range(281, 301)} <= metrics <= evaluations
    assert len(evaluations) <= 45


@pytest.mark.usefixtures("_forty_rows")
def test_metrics_from_before_the_bound_and_of_a_kept_journal_all_stay(tmp_path):
    before, _ = measure(tmp_path, 60, keep_journal=True)
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        database.execute("DELETE FROM notes WHERE name = ?", (thinning._NOTE.name,))

    after, _ = measure(tmp_path, 80)

    assert set(range(1, 61)) == before < after
    assert len(after - before) <= 45


def test_downloads_leave_a_bounded_number_of_exports(tmp_path):
    driver = start(tmp_path)
    for version in range(10, 130, 10):
        make_versions(driver, 10)
        models.model_file(tmp_path, version)
    assert len(kept_versions(tmp_path / "exports")) == models.EXPORTS_KEPT + 1


def test_a_store_that_is_damaged_again_and_again_keeps_its_first_and_newest_copies(tmp_path):
    (own := tmp_path / f"{FILE}.damaged-1-saved").write_bytes(b"x")
    for life in range(6):
        (tmp_path / FILE).write_bytes(b"%d" % life * 5000)
        Store(tmp_path / FILE).close(0.0)
    assert sorted(p.read_text()[0] for p in tmp_path.glob("*damaged*[0-9]")) == ["0", "4", "5"]
    assert own.exists()


def test_a_gateway_at_its_bound_still_keeps_the_newest_orders(tmp_path, monkeypatch):
    monkeypatch.setattr("hetertrain_edge.relay.cell_assignments.CELL_NODES_MAX", 2)
    orders, frames = CellAssignments(tmp_path, SilentLink(), silent_logger(), write_now), {}
    for number, node in enumerate("abac"):
        frames[node] = pack(replace(order(number), node=node))
        orders.handle_north(mqtt.Received("inbox", frames[node]), 0.0)
        os.utime(tmp_path / node, (0, number))
    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == {n: frames[n] for n in "ac"}


def test_a_vehicle_keeps_the_folders_of_its_newest_jobs(tmp_path):
    folder = tmp_path / "car-1" / "jobs"
    for age in range(JOBS_KEPT + 5):
        (folder / str(age)).mkdir(parents=True)
        (folder / str(age) / FILE).touch()
        os.utime(folder / str(age), (0, 1000 - age))
    choice(tmp_path).take(order(1, "0"))
    assert {int(path.name) for path in folder.iterdir()} == set(range(JOBS_KEPT))


def test_the_unnamed_log_of_an_agent_is_cut_to_its_last_words():
    agent = AgentProcess("fleet", None, None, {})
    agent._log, _ = agent._open_log()
    with agent._log as log:
        os.write(log.fileno(), b"a warning\n" * (LOG_BYTES_MAX // 9) + b"the last\n")
        agent.trim_log()
        os.write(log.fileno(), b"the next\n")
        assert os.fstat(log.fileno()).st_size < 3000
        assert agent.last_words().endswith("the last\nthe next")
