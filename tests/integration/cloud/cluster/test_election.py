"""Two control planes in one process, on a real PostgreSQL: what they share, and who may act."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx2
import pytest
from anyio import to_thread
from sqlalchemy import func, select, text, update

from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.access.pki.shared_authority import bind, open_authority
from hetertrain_cloud.control.api.users import GUESS_SECONDS, GUESSES_MAX
from hetertrain_cloud.control.db.tables import AuditHead, Job, RateLimit, SharedInstallation
from hetertrain_cloud.control.nodes.events import Event
from hetertrain_cloud.control.replicas import leader_requests, shared_limits
from hetertrain_cloud.control.replicas.leadership import NotLeaderError
from hetertrain_cloud.control.replicas.shared_limits import SharedLimiter
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server import bootstrap
from hetertrain_cloud.server.leader import election
from hetertrain_cloud.server.leader.election import Election
from hetertrain_cloud.server.leader.follower import Follower, RequestDesk
from hetertrain_core.base.errors import CredentialError, SettingsError, TransportError
from tests.support.cloud.control import JOB, PASSWORD, Bench, code, control_plane
from tests.support.servers.postgres import Postgres
from tests.support.waiting import WAIT_SECONDS, wait_until

REPLICA: dict[str, Any] = {
    "role": "control",
    "database_url": "postgresql://fleet@db/fleet",
    "broker": "mosquitto",
}


@pytest.fixture
def pair(postgres: Postgres, tmp_path: Path) -> Iterator[tuple[Bench, Bench]]:
    """The leader and a follower."""
    url = postgres.database(f"test_{abs(hash(tmp_path)) % 10**9}")
    with ExitStack() as stack:
        benches = [stack.enter_context(control_plane(tmp_path, url)) for _ in range(2)]
        for bench in benches:
            bench.plane.leadership = Election(bench.plane, WAIT_SECONDS)
            bench.plane.leadership.start()
            stack.callback(bench.plane.leadership.stop)
        yield benches[0], benches[1]


@pytest.fixture
def desk(pair: tuple[Bench, Bench]) -> Iterator[RequestDesk]:
    stopping = threading.Event()
    desk = RequestDesk(pair[0].plane, stopping)
    thread = threading.Thread(target=desk.run)
    thread.start()
    yield desk
    stopping.set()
    thread.join(WAIT_SECONDS)


def test_a_leader_that_has_not_noticed_its_successor_writes_nothing(pair) -> None:
    plane = pair[0].plane
    with plane.leadership.fenced(1), plane.change("upkeep") as change:
        change.record("first", "job", "fleet")
    with pair[1].plane.database.begin() as transaction:
        transaction.execute(update(SharedInstallation).values(term=2))

    assert plane.leadership.term == 1
    with plane.leadership.fenced(1), pytest.raises(NotLeaderError), plane.change("late") as change:
        change.record("second", "job", "fleet")
    with plane.database.begin() as transaction:  # The API's writes are not fenced.
        assert transaction.scalar(select(AuditHead.number)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "loses the broker"])
def test_a_leader_that_cannot_work_hands_over_and_orders_get_greater_numbers(pair, fault) -> None:
    leader, follower = (bench.plane for bench in pair)
    pair[0].client().post("/api/v1/jobs", json=JOB)

    def order_number() -> int:
        with leader.database.read() as transaction:
            return transaction.scalars(select(Job.order_number)).one()

    before = order_number()
    if fault == "hangs":
        leader.leadership._progress_at -= 2 * election.STALL_SECONDS
    else:
        leader.live.broker_error = "connection refused"
        leader.broker_lost_at = leader.now() - timedelta(hours=1)
    wait_until(lambda: follower.leadership.term == 2, "the takeover")

    assert order_number() > before
    with pytest.raises(NotLeaderError):
        leader.leadership.check()
    assert "hetertrain_leader 0.0" in pair[0].client().get("/metrics").text
    assert "hetertrain_leader 1.0" in pair[1].client().get("/metrics").text


@pytest.mark.slow
def test_it_is_an_alert_if_nobody_leads(pair) -> None:
    for bench in reversed(pair):
        bench.plane.leadership._progress_at -= 2 * election.STALL_SECONDS
    plane = pair[1].plane
    wait_until(lambda: not any(m.is_leader for m in plane.leadership.members()), "the vacancy")
    assert "no_leader" not in {alert.code for alert in alerts.alerts(plane)}
    pair[1].clock.move(hours=1)
    assert "no_leader" in {alert.code for alert in alerts.alerts(plane)}


@pytest.mark.slow
def test_a_replica_that_is_paused_within_a_change_does_not_block_the_others(pair) -> None:
    paused, other = (bench.plane for bench in pair)
    paused.database.idle_seconds_max = 0.5
    with pytest.raises(Exception, match=r"idle|closed"), paused.change("paused") as change:  # noqa: PT012
        change.record("lost", "job", "fleet")
        with other.change("other") as second:
            second.transaction.execute(text(f"SET LOCAL lock_timeout = '{WAIT_SECONDS:g}s'"))
            second.record("made", "job", "fleet")
    with other.database.read() as transaction:
        assert transaction.scalar(select(AuditHead.number)) == 1


class Broker:
    """Rights that can be made to fail."""

    def __init__(self) -> None:
        self.error, self.users = "it is busy", set[str]()

    def apply(self, user: str, read: Callable[[], object]) -> None:
        if self.error:
            raise TransportError(self.error)
        self.users = self.users | {user} if read() else self.users - {user}


@pytest.mark.slow
@pytest.mark.usefixtures("desk")
def test_a_follower_answers_an_enrolment_only_once_the_leader_has_granted_its_rights(pair) -> None:
    leader, follower = pair
    broker = leader.plane.access = Broker()
    client = follower.client()
    body = {"claim": follower.claim(client), "request": follower.request("car-1")}

    for _ in range(2):
        refused = client.post("/api/v1/enrolments", json=body)
        assert code(refused) == "broker_unreachable"
        assert "it is busy" in refused.json()["detail"]
    broker.error = ""
    assert client.post("/api/v1/enrolments", json=body).status_code == 200
    assert broker.users == {"car-1"}
    assert client.post("/api/v1/nodes/car-1/revoke").status_code == 200
    assert broker.users == set()


def test_a_change_that_no_leader_confirms_is_no_success(pair, monkeypatch) -> None:
    monkeypatch.setattr(leader_requests, "ANSWER_SECONDS", 0.05)
    follower, client = pair[1], pair[1].client()
    body = {"claim": follower.claim(client), "request": follower.request("car-1")}
    assert "no leading" in client.post("/api/v1/enrolments", json=body).json()["detail"]
    assert follower.plane.access_changed.is_set()


@pytest.mark.usefixtures("desk")
def test_a_follower_passes_on_what_only_it_knows(pair) -> None:
    leader, follower = (bench.plane for bench in pair)
    leader.access_changed.clear()
    for kind in ("online", "renewed"):
        follower.live.events.add(Event("car-1", kind, "", 0.0))

    Follower(follower).tick(is_changed=True)

    assert leader.access_changed.wait(WAIT_SECONDS)
    found: list[Event] = []
    wait_until(lambda: found.extend(leader.live.events.pop_due(0.0)) or found, "the renewal")
    assert [event.kind for event in found] == ["renewed"]
    assert follower.live.events.pop_due(0.0, is_last=True) == []


def test_a_leader_keeps_its_events_through_an_outage_unless_another_has_led(pair) -> None:
    plane = pair[0].plane
    follower = Follower(plane)
    follower.begin_term(1)
    for term, num_kept in ((2, 1), (4, 0)):
        plane.live.events.add(Event("car-1", "online", "", 0.0))
        follower.tick(is_changed=False)
        follower.begin_term(term)
        assert len(plane.live.events.pop_due(0.0, is_last=True)) == num_kept


@pytest.mark.slow
def test_replicas_count_wrong_passwords_together(pair) -> None:
    clock = pair[0].clock
    for bench in pair:
        bench.app.state.limiter = SharedLimiter(
            bench.plane.database, lambda: clock.now().timestamp()
        )
    admin = pair[1].client()

    def log_in(index: int, password: str) -> int:
        body = {"name": "a-admin", "password": password}
        return pair[index % 2].client(None).post("/api/v1/sessions", json=body).status_code

    assert log_in(0, PASSWORD) == 201, "and it does not count"
    assert {log_in(index, "wrong") for index in range(GUESSES_MAX)} == {401}
    assert (log_in(0, PASSWORD), log_in(1, PASSWORD)) == (429, 429)
    assert admin.get("/api/v1/users/a-admin").json()["locked_until"] is not None
    clock.move(seconds=GUESS_SECONDS / GUESSES_MAX)
    assert log_in(1, PASSWORD) == 201


def test_the_table_of_limits_is_bounded(pair, monkeypatch) -> None:
    monkeypatch.setattr(shared_limits, "CALLERS_MAX", 3)
    bench = pair[0]
    limiter = SharedLimiter(bench.plane.database, lambda: bench.clock.now().timestamp())
    for index in range(6):
        bench.clock.move(seconds=1)
        assert limiter.take("login", f"192.0.2.{index}", 1, 60.0) == 0
    with bench.plane.database.read() as transaction:
        assert transaction.scalar(select(func.count()).select_from(RateLimit)) == 3
    assert limiter.take("login", "192.0.2.5", 1, 60.0) == 60


def test_another_authority_is_refused_and_replaces_only_that_of_an_idle_database(pair) -> None:
    plane, now = pair[0].plane, pair[0].clock.now()
    other = Authority(pair[0].directory / "other", now)

    def bound(authority: Authority, *, may_replace: bool = False) -> None:
        with plane.database.begin() as transaction:
            bind(transaction, authority, may_replace=may_replace)

    plane.authority.extend(now)
    bound(plane.authority)
    with pytest.raises(CredentialError, match="is using"):
        bound(other, may_replace=True)
    for bench in pair:
        bench.plane.leadership.stop()
        bench.plane.leadership._thread.join(WAIT_SECONDS)
    with pytest.raises(CredentialError, match="authority adopt"):
        bound(other)
    bound(other, may_replace=True)
    with pytest.raises(CredentialError):
        Election(plane, WAIT_SECONDS).start()


def test_a_replica_creates_neither_an_authority_nor_a_token_of_its_own(bench: Bench) -> None:
    state, given = bench.directory / "replica", bench.directory / "given"
    settings = CloudSettings(state_directory=state, **REPLICA)
    with pytest.raises(CredentialError, match="authority create"):
        open_authority(settings, bench.clock.now())
    with pytest.raises(SettingsError, match="set bootstrap_token_file"):
        bootstrap.offer(settings, bench.plane.database)
    given.write_text("short\n")
    settings = CloudSettings(state_directory=state, bootstrap_token_file=given, **REPLICA)
    with pytest.raises(SettingsError, match="16 to 128"):
        bootstrap.offer(settings, bench.plane.database)
    assert not state.exists()


def test_probes_are_answered_while_all_threads_and_connections_are_taken(any_bench: Bench) -> None:
    engine = any_bench.plane.database.engine

    async def probe() -> list[int]:
        threads = to_thread.current_default_thread_limiter()
        threads.total_tokens = 1
        await threads.acquire_on_behalf_of("a slow request")
        transport = httpx2.ASGITransport(any_bench.app)
        async with httpx2.AsyncClient(transport=transport, base_url="https://testserver") as api:
            return [(await api.get(path)).status_code for path in ("/readyz", "/healthz")]

    with ExitStack() as stack:
        while engine.pool.checkedout() < engine.pool.size() + engine.pool._max_overflow:
            stack.enter_context(engine.connect())
        assert asyncio.run(asyncio.wait_for(probe(), WAIT_SECONDS)) == [200, 200]


@pytest.mark.slow
def test_a_replica_without_its_database_is_alive_but_not_ready(
    postgres: Postgres, tmp_path
) -> None:
    with control_plane(tmp_path, postgres.database("dropped")) as bench:
        client = bench.client(None)
        assert client.get("/readyz").status_code == 200
        postgres._run("dropdb", "-f", "-h", str(postgres.directory), "-U", "hetertrain", "dropped")
        wait_until(lambda: client.get("/readyz").status_code == 503, "the verdict")
        assert client.get("/readyz").json()["database"] == "OperationalError"
        assert client.get("/healthz").status_code == 200
