"""Two control planes as real processes, which share PostgreSQL, Mosquitto and an authority."""

from __future__ import annotations

import json
import os
import queue
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import httpx2
import pytest
from sqlalchemy import select, text

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import NodeEvent, SharedInstallation
from hetertrain_cloud.operator.access.login import NOT_READY
from hetertrain_core.base.errors import CredentialError, SettingsError
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, NodeState
from hetertrain_core.transport import mqtt
from tests.support.cloud.control import JOB
from tests.support.processes.commands import Forked
from tests.support.processes.replicas import Replicas
from tests.support.servers.ports import reserve_port
from tests.support.servers.postgres import Postgres, num_waiting
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture
def cloud(request: pytest.FixtureRequest, postgres: Postgres, tmp_path: Path) -> Iterator[Replicas]:
    made = Replicas(tmp_path, postgres.database(tmp_path.name))
    made.broker = getattr(request, "param", made.broker)
    try:
        made.prepare()
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def heard(events: queue.Queue[mqtt.Event], *jobs: str, after: int = 0) -> int:
    """Wait for an assignment to these jobs with a number above ``after``; return its number."""
    while True:
        event = events.get(timeout=WAIT_SECONDS)
        order = unpack(event.frame) if isinstance(event, mqtt.Received) else None
        is_new = isinstance(order, Assignment) and order.number > after
        if is_new and {each.job for each in order.jobs} == set(jobs):
            return order.number


# Only dynamic security needs the leader for an enrolment, which a follower must pass on.
@pytest.mark.parametrize("cloud", ["mosquitto"], indirect=True)
def test_the_other_replica_takes_over_from_a_leader_that_is_paused_killed_or_ended(
    cloud: Replicas,
) -> None:
    secret = {path.name: path.read_bytes() for path in cloud.secret.iterdir()}
    cloud.add("one")
    cloud.add("two")
    wait_until(lambda: cloud.is_well("one") and cloud.is_well("two"), "both replicas")
    cloud.log_in("two")
    wait_until(lambda: cloud.leads("one") or cloud.leads("two"), "a leader")
    first, second = ("one", "two") if cloud.leads("one") else ("two", "one")
    copy = cloud.directory / "one" / "control" / "bootstrap-token"
    wait_until(lambda: not copy.exists(), "the end of the other replica's token")

    # Through the follower: an enrolment is in force when it is answered, and a job arrives.
    cloud.through(second)
    claim = cloud.post(second, "/claims", {"role": "vehicle"})["secret"]
    cloud.join("car-1", claim)
    car, events = cloud.connect("car-1", topics.jobs("car-1"))
    database = Database(str(cloud.database_url))

    def tiers_changed() -> int:
        with database.read() as transaction:
            counts = select(NodeEvent.count).where(NodeEvent.kind == "tier_changed")
            return sum(transaction.scalars(counts))

    def say(tier: str, *listeners: str) -> None:
        """Repeat a heartbeat as a vehicle does, since a change of rights can end a session."""
        state = NodeState(
            node="car-1", job="fleet", cell="cloud", tier=tier, role="vehicle", is_online=True
        )

        def is_heard() -> bool:
            car.publish((Outgoing(topics.state("car-1", "fleet", "cloud"), pack(state)),))
            shown = (cloud.get(name, "/nodes/car-1")["live"] for name in listeners)
            return all(live and live["tier"] == tier for live in shown)

        wait_until(is_heard, f"the heartbeat with tier {tier}")

    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        cloud.post(second, "/jobs", JOB)
        cloud.post(second, "/jobs/fleet/start")
        number = heard(events, "fleet")
        say("t1", first, second)
        say("t2", first, second)
        wait_until(tiers_changed, "the event that both have heard")

        paused = cloud.child(first)
        os.kill(paused, signal.SIGSTOP)
        try:
            number = heard(events, "fleet", after=number)  # The new leader sends all again.
            wait_until(lambda: cloud.leads(second), "the takeover")
            say("t1", second)  # It waits in the paused one's socket, too.
            wait_until(lambda: tiers_changed() > 1, "the new leader's event")
        finally:
            os.kill(paused, signal.SIGCONT)
        number = heard(events, "fleet", after=number)  # The deposed one has asked for that.
        assert not cloud.leads(first)
        assert tiers_changed() == 2

        os.kill(cloud.child(second), signal.SIGKILL)
        heard(events, "fleet", after=number)
        wait_until(lambda: cloud.leads(first) and cloud.is_well(second), "takeover and restart")

        # A revocation through the follower ends the session.
        cloud.post(second, "/nodes/car-1/revoke")
        wait_until(lambda: isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected), "it")

        cloud.processes[first].terminate()
        assert cloud.processes[first].wait(WAIT_SECONDS) == 0
        assert "it is stopping" in cloud.logs(first)
        wait_until(lambda: cloud.leads(second), "the handover")
        assert tiers_changed() == 2
        with database.read() as transaction:
            assert transaction.scalar(select(SharedInstallation.term)) == 4
    finally:
        car.stop()
        database.close()
    assert "upkeep_failed" not in cloud.logs("one") + cloud.logs("two")

    cloud.mosquitto.kill()
    wait_until(lambda: not cloud.is_well(second), "the loss of the broker")
    trust = ("--authority-file", str(cloud.secret / "authority.crt"))
    assert json.loads(cloud.run("health", "--url", cloud.url, *trust, code=NOT_READY))["is_ready"]
    assert {path.name: path.read_bytes() for path in cloud.secret.iterdir()} == secret


def test_a_follower_revokes_a_node_at_a_broker_with_an_acl_file(cloud: Replicas) -> None:
    cloud.add("cloud")
    cloud.add("other")
    cloud.start_broker("other")
    wait_until(lambda: cloud.is_well("cloud") and cloud.is_well("other"), "both at the broker")
    cloud.log_in("other")
    wait_until(lambda: cloud.leads("cloud") or cloud.leads("other"), "a leader")
    follower = "other" if cloud.leads("cloud") else "cloud"
    cloud.through(follower)
    cloud.join("car-1", cloud.post(follower, "/claims", {"role": "vehicle"})["secret"])
    car, events = cloud.connect("car-1", topics.jobs("car-1"))
    try:
        cloud.post(follower, "/jobs", JOB)
        cloud.post(follower, "/jobs/fleet/start")
        heard(events, "fleet")
        cloud.post(follower, "/nodes/car-1/revoke")
        wait_until(lambda: isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected), "it")
    finally:
        car.stop()
    assert not cloud.leads(follower)


def test_role_aggregators_answers_probes_and_needs_the_databases_authority(cloud: Replicas) -> None:
    cloud.run("cloud", "--role", "aggregators", code=SettingsError.exit_code)
    (key := cloud.directory / "key").write_text("unused")
    cloud.environment |= {  # Without a job, the store is never asked.
        "HETERTRAIN_CLOUD_STORE_URL": "s3://models",
        "HETERTRAIN_CLOUD_STORE_ENDPOINT": f"http://127.0.0.1:{reserve_port()}",
        "HETERTRAIN_CLOUD_STORE_ACCESS_KEY_FILE": str(key),
        "HETERTRAIN_CLOUD_STORE_SECRET_KEY_FILE": str(key),
    }
    cloud.add("workers", "aggregators")
    url = f"http://127.0.0.1:{cloud.ports['workers']}"

    def is_ready() -> bool:
        with suppress(httpx2.TransportError):
            return httpx2.get(f"{url}/readyz", trust_env=False).status_code == 200
        return False

    wait_until(is_ready, "readiness")
    health = httpx2.get(f"{url}/healthz", trust_env=False, timeout=WAIT_SECONDS)
    assert health.json() == {"status": "ok"}
    assert "control-plane" not in cloud.logs("workers")

    other = ("--authority-directory", str(cloud.directory / "other"))
    cloud.run("authority", "create", *other)
    cloud.run("cloud", "--role", "aggregators", *other, code=CredentialError.exit_code)
    cloud.run("authority", "adopt", *other)
    cloud.run("cloud", "--role", "aggregators", code=CredentialError.exit_code)


@pytest.mark.parametrize("is_old", [False, True])
def test_processes_that_start_together_all_get_the_schema(postgres: Postgres, is_old: bool) -> None:
    url = postgres.database(f"migrated_{is_old}".lower())
    code = (
        "import sys; from hetertrain_cloud.control.db.database import Database; "
        "Database(sys.argv[1]).migrate()"
    )
    with closing(Database(url)) as database:
        if is_old:
            make_old(database)
        with database.begin() as transaction:  # Holds each one up at its first new table.
            transaction.execute(text("LOCK TABLE pg_catalog.pg_depend IN SHARE MODE"))
            started = [Forked([sys.executable, "-c", code, url]) for _ in range(2)]
            wait_until(lambda: num_waiting(database) == len(started), "both migrations")
        assert [each.wait(WAIT_SECONDS) for each in started] == [0, 0]
        with database.read() as transaction:
            assert transaction.scalar(select(SharedInstallation.term)) is None


def make_old(database: Database) -> None:
    """Leave a database of revision 0008, by removing what was added since."""
    database.migrate()
    kept = """user_account login_session saved_filter api_token claim node node_event fleet_sample
        certificate job version_groups model_release release_verdict audit_entry audit_head
        alembic_version"""
    with database.begin() as transaction:
        tables = text("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        for table in set(transaction.scalars(tables)) - set(kept.split()):
            transaction.execute(text(f"DROP TABLE {table} CASCADE"))
        transaction.execute(text("ALTER TABLE claim DROP COLUMN cell_hosts"))
        transaction.execute(text("ALTER TABLE node DROP software, DROP share"))
        transaction.execute(text("ALTER TABLE node DROP inventory, DROP inventory_digest"))
        for column in ("route", "contested_at", "signed_at", "ignored_at"):
            transaction.execute(text(f"ALTER TABLE node DROP {column}"))
        transaction.execute(text("DROP INDEX ix_node_public_key"))
        transaction.execute(text("ALTER TABLE login_session DROP authenticated_at"))
        of_sso = "issuer subject sso_grant confirmed_at rechecked_at recheck_error"
        for column in (*of_sso.split(), "groups_sent_for", "groups_omitted_for"):
            transaction.execute(text(f"ALTER TABLE user_account DROP {column}"))
        for column in ("field", "model", "shadow_frame", "facts"):
            transaction.execute(text(f"ALTER TABLE model_release DROP {column}"))
        for column in ("recent", "recent_at", "is_unchecked", "paired", "codes", "relayed_by"):
            transaction.execute(text(f"ALTER TABLE release_verdict DROP {column}"))
        added = "earlier_code assigned_code code_failure excluded included yields yields_at"
        for column in (
            *added.split(),
            "declaration",
            "parent",
            "tally",
            "libraries",
            "last_rollback",
        ):
            transaction.execute(text(f"ALTER TABLE job DROP COLUMN {column}"))
        transaction.execute(text("UPDATE alembic_version SET version_num = '0008'"))
