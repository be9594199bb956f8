"""What managed databases do: failovers, rotated passwords, transaction poolers, and silence."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count

import psycopg
import pytest
from sqlalchemy import event, func, select, text, update
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.cluster.lease import LeaseError, take_lease
from hetertrain_cloud.control.db import engines
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import SharedInstallation
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.leader.election import Election
from tests.support.cloud.backups import backup_of
from tests.support.cloud.control import JOB, code, control_plane
from tests.support.cloud.shared_store import with_a_job
from tests.support.servers.postgres import Address, Postgres, pooler
from tests.support.waiting import WAIT_SECONDS, wait_until

NUMBERS = count()


def url_of(host, name="fleet", user="hetertrain"):
    return f"postgresql://{user}@/{name}?host={host}"


@contextmanager
def replica(directory, url):
    with control_plane(directory, url) as bench:
        bench.plane.leadership = Election(bench.plane, WAIT_SECONDS)
        bench.plane.leadership.start()
        try:
            yield bench
        finally:
            bench.plane.leadership.stop()


def write(client):
    return client.post("/api/v1/jobs", json=JOB | {"name": f"job-{next(NUMBERS)}"})


def wait_for_readiness(client, status):
    wait_until(lambda: client.get("/readyz").status_code == status, f"readiness {status}")


def reaches_standby(host):
    with suppress(psycopg.OperationalError), psycopg.connect(url_of(host)) as connection:
        return connection.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)
    return False


def configure(server, name, value):
    server.sql(f"ALTER SYSTEM SET {name} = '{value}'")
    server.sql("SELECT pg_reload_conf()")
    wait_until(lambda: server.sql(f"SHOW {name}") == [(value,)], name)


@pytest.fixture
def servers():
    """A primary with the database ``fleet``, and its standby."""
    with ExitStack() as stack:
        primary = Postgres()
        stack.callback(primary.stop)
        primary.database("fleet")
        standby = Postgres(primary)
        stack.callback(standby.stop)
        yield primary, standby


@pytest.mark.slow
@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pooled"])
def test_a_leader_and_writes_return_after_a_failover_with_a_stale_address(
    servers, tmp_path, is_pooled
):
    (old, new), address = servers, Address(servers[0])
    with ExitStack() as stack:
        host = stack.enter_context(pooler(old, address)) if is_pooled else address.directory
        bench = stack.enter_context(replica(tmp_path, url_of(host)))
        client, leadership = bench.client(), bench.plane.leadership
        before = write(client).json()["name"]

        old.switch_over(new)
        wait_until(lambda: reaches_standby(host), "the former primary")
        wait_until(lambda: leadership.term is None, "the resignation")
        wait_for_readiness(client, 503)
        assert {code(write(client)) for _ in range(5)} == {"store_unavailable"}
        assert client.get("/healthz").status_code == 200

        address.point_at(new)
        wait_until(lambda: leadership.term is not None, "a leader")
        wait_for_readiness(client, 200)
        wait_until(lambda: write(client).is_success, "a write")
        assert all(write(client).is_success for _ in range(10))
        assert client.get(f"/api/v1/jobs/{before}").is_success


@pytest.mark.slow
def test_a_standby_serves_backups_and_takes_writes_once_it_is_promoted(servers, tmp_path):
    primary, standby = servers
    both = f"postgresql://hetertrain@/fleet?host={standby.directory},{primary.directory}"
    settings = CloudSettings(state_directory=tmp_path, database_url=url_of(standby.directory))
    with control_plane(settings.directory, both) as bench:  # It finds the primary.
        assert write(bench.client()).is_success
    [(position,)] = primary.sql("SELECT pg_current_wal_lsn()::text")
    replayed = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
    wait_until(lambda: standby.sql(replayed) == [(True,)], "the standby")
    assert backup_of(settings)

    with pooler(standby, Address(standby)) as host, closing(Database(url_of(host))) as database:
        with pytest.raises(OperationalError, match="read-only"), database.begin() as transaction:
            transaction.execute(select(1))
        standby.sql("SELECT pg_promote()")
        with database.begin() as transaction:  # PgBouncer still greets as a standby.
            transaction.execute(update(SharedInstallation).values(term=1))


@pytest.mark.slow
def test_a_replica_is_not_ready_and_answers_503_while_its_database_is_read_only(postgres, tmp_path):
    with replica(tmp_path, postgres.database("frozen")) as bench:
        client = bench.client()
        wait_for_readiness(client, 200)
        configure(postgres, "default_transaction_read_only", "on")  # Connections stay open.
        try:
            assert code(write(client)) == "store_unavailable"
            wait_for_readiness(client, 503)
        finally:
            configure(postgres, "default_transaction_read_only", "off")
        wait_for_readiness(client, 200)
        assert write(client).is_success


def test_a_replica_is_not_ready_while_commits_wait_for_a_lost_standby(
    postgres, tmp_path, monkeypatch
):
    with replica(tmp_path, postgres.database("unconfirmed")) as bench:
        client = bench.client(None)
        wait_for_readiness(client, 200)
        configure(postgres, "synchronous_standby_names", "lost")
        try:
            with monkeypatch.context() as patch:
                patch.setattr("hetertrain_cloud.control.db.readiness.SILENCE_SECONDS", 0.2)
                wait_for_readiness(client, 503)
        finally:
            configure(postgres, "synchronous_standby_names", "")
        wait_for_readiness(client, 200)


def test_a_leader_whose_lock_outlives_its_term_resigns(postgres, tmp_path):
    """As when its lock is on a former primary, and another replica was elected on the new one."""
    with replica(tmp_path, postgres.database("deposed")) as bench:
        with bench.plane.database.begin() as transaction:
            transaction.execute(update(SharedInstallation).values(term=7))
        wait_until(lambda: bench.plane.leadership.term == 8, "the next election")


def test_a_rotated_password_is_read_without_a_restart(postgres, tmp_path):
    postgres.sql("CREATE ROLE rotated LOGIN PASSWORD 'first'")
    rules = postgres.directory / "data" / "pg_hba.conf"
    rules.write_text(f"local all rotated scram-sha-256\n{rules.read_text()}")
    configure(postgres, "application_name", "reloaded")
    (file := tmp_path / "password").write_text("first\n")
    url = url_of(postgres.directory, "postgres", "rotated")
    settings = CloudSettings(database_url=url, database_password_file=file)

    def user(database):
        database.engine.dispose()
        with database.read() as transaction:
            return transaction.scalar(select(func.current_user()))

    with closing(settings.open_database()) as database:
        private = database.private()  # As the election and the probe have.
        assert user(database) == user(private) == "rotated"
        postgres.sql("ALTER ROLE rotated PASSWORD 'second'")
        with pytest.raises(OperationalError, match="password authentication failed"):
            user(database)
        file.write_text("second\n")
        assert user(database) == user(private) == "rotated"
        file.unlink()
        with pytest.raises(OperationalError, match="cannot read database_password_file"):
            user(database)


@pytest.mark.slow
def test_migration_election_and_leases_work_through_a_transaction_pooler(postgres, tmp_path):
    postgres.database("pooled")
    with ExitStack() as stack:
        url = url_of(stack.enter_context(pooler(postgres, Address(postgres))), "pooled")
        first, second = (stack.enter_context(replica(tmp_path, url)) for _ in range(2))
        assert [each.plane.leadership.term for each in (first, second)] == [1, None]
        cluster = with_a_job(first)
        old = take_lease(first.plane.database, "fleet", cluster.folder("a"))
        for _ in range(30):
            old.confirm()
        with ExitStack() as paused:
            paused.enter_context(pytest.raises(OperationalError))
            paused.enter_context(old.begin())
            new = take_lease(second.plane.database, "fleet", cluster.folder("a"))
        for _ in range(30):
            new.confirm()
        with pytest.raises(LeaseError):
            old.confirm()
        first.plane.leadership.stop()
        wait_until(lambda: second.plane.leadership.term == 2, "the takeover")


def test_a_connection_to_a_frozen_server_is_given_up(postgres, monkeypatch):
    def backend_of(transaction):
        return transaction.scalar(select(func.pg_backend_pid()))

    def freeze(backend):
        os.kill(backend, signal.SIGSTOP)
        stack.callback(os.kill, backend, signal.SIGCONT)

    with closing(Database(postgres.database("silent"))) as database, ExitStack() as stack:
        with database.read() as transaction:
            freeze(backend_of(transaction))
            engines.limit_silence(transaction.connection(), 0.2)
            with pytest.raises(OperationalError, match="has not answered"):
                transaction.execute(select(1))

        with database.read() as transaction:
            backend = backend_of(transaction)
            engines.limit_silence(transaction.connection(), 0.2)
        with database.read() as transaction:  # The limit ended with that transaction.
            transaction.execute(text("SELECT pg_sleep(0.4)"))
        freeze(backend)  # While its connection is idle in the pool.
        monkeypatch.setattr(engines, "PING_SECONDS", 1)
        with database.read() as transaction:
            assert backend_of(transaction) != backend


@pytest.mark.slow
def test_a_lease_is_confirmed_again_after_its_server_froze_within_a_commit(
    postgres, tmp_path, monkeypatch
):
    with control_plane(tmp_path, postgres.database("leased")) as bench, ExitStack() as stack:
        database = bench.plane.database
        lease = take_lease(database, "fleet", with_a_job(bench).folder("a"))

        @event.listens_for(database.engine, "commit", once=True)
        def freeze(connection):
            backend = connection.connection.driver_connection.info.backend_pid
            os.kill(backend, signal.SIGSTOP)
            stack.callback(os.kill, backend, signal.SIGCONT)
            monkeypatch.undo()

        monkeypatch.setattr("hetertrain_cloud.cluster.lease.CONFIRM_SECONDS", 1.0)
        with pytest.raises(OperationalError, match="not answered for 1 s"):
            lease.confirm()
        stack.close()
        lease.confirm()
