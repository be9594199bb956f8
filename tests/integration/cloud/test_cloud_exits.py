"""What a process of the cloud leaves behind when it is stopped, killed or paused."""

from __future__ import annotations

import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx2
import paho.mqtt.client as paho
import pytest
from paho.mqtt.enums import CallbackAPIVersion
from sqlalchemy import event
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.aggregator.file_service import FileService
from hetertrain_cloud.cluster.lease import take_lease
from hetertrain_cloud.control.access.pki.authority import Authority, write_own, write_server
from hetertrain_cloud.control.api.brokers import WAIT_SECONDS_MAX
from hetertrain_cloud.control.bucket import cache, placement
from hetertrain_cloud.control.db.database import Database, set_timeouts
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server import service
from hetertrain_core.base.errors import StoreError
from hetertrain_core.identity.security import make_request, read_key, utc_now
from tests.support.cloud.control import Bench, Clock
from tests.support.cloud.shared_store import with_a_job
from tests.support.servers.paho_loop import turn_loop
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until


def control_service(settings):
    authority = Authority(settings.authority, utc_now())
    write_own(authority, settings.directory / "credentials", utc_now())
    return service.ControlService(settings)


def has_session(broker, client_id):
    found = []
    client = paho.Client(CallbackAPIVersion.VERSION2, client_id, protocol=paho.MQTTv5)
    client.on_connect = lambda _client, _data, flags, *_: found.append(flags.session_present)
    client.connect(broker.host, broker.port, clean_start=False)
    wait_until(lambda: bool(found), "the broker's answer", meanwhile=lambda: turn_loop(client))
    client.disconnect()
    return found[0]


@pytest.mark.broker
@pytest.mark.parametrize("make", [control_service, lambda s: FileService(s, s.files_directory)])
def test_the_broker_queues_nothing_for_a_client_id_that_never_returns(make, broker, tmp_path):
    settings = CloudSettings(state_directory=tmp_path, broker="embedded", broker_port=broker.port)
    connection = make(settings)._connection
    connection.start()
    wait_until(lambda: connection._is_ready, "the session")
    connection.abort()
    connection.join(WAIT_SECONDS)

    assert not has_session(broker, connection._endpoint.client_id)


@pytest.mark.slow
def test_a_control_plane_that_stops_ends_long_polls_and_streams_in_order(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "SHUTDOWN_SECONDS", WAIT_SECONDS_MAX / 2)
    settings = CloudSettings(
        state_directory=tmp_path, broker="embedded", listen_port=reserve_port()
    )
    control = control_service(settings)
    plane = control.plane
    plane.database.migrate()
    write_server(plane.authority, tmp_path, "broker", ("broker",), utc_now())
    asked = {
        "certificate": (tmp_path / "broker.crt").read_text(),
        "request": make_request(read_key(tmp_path / "broker.key"), "broker"),
        "known": plane.acl.rights().digest,
        "wait_seconds": WAIT_SECONDS_MAX,
    }
    api = httpx2.Client(
        base_url=f"https://127.0.0.1:{settings.listen_port}/api/v1",
        headers={
            "Authorization": Bench(plane, Clock(), tmp_path).client().headers["Authorization"]
        },
        verify=ssl.create_default_context(cadata=plane.authority.pem),
        timeout=WAIT_SECONDS,
        trust_env=False,
    )
    server = control._server()
    (serving := threading.Thread(target=server.run, daemon=True)).start()
    with closing(plane.database), api, ThreadPoolExecutor() as pool:
        try:
            wait_until(lambda: server.started, "the API")
            poll = pool.submit(api.post, "/broker-rights", json=asked)
            stream = pool.submit(api.get, "/events")
            wait_until(lambda: len(server.server_state.tasks) == 2, "both requests")
        finally:
            server.should_exit = True
            serving.join(WAIT_SECONDS)

        assert (poll.result().status_code, poll.result().text) == (200, '{"files":null}')
        assert stream.result().status_code == 200


@pytest.mark.slow
@pytest.mark.parametrize("any_bench", ["postgresql"], indirect=True)
def test_a_takeover_does_not_wait_for_one_that_was_paused_while_taking_the_lease(any_bench):
    cluster = with_a_job(any_bench)
    paused = cluster.database.private()

    @event.listens_for(paused.engine, "commit")
    def take_over(_connection):
        with any_bench.plane.change("test") as change:
            connection = change.transaction.connection()
            set_timeouts(connection, idle_seconds=WAIT_SECONDS, lock_seconds=20)
            placement.move(change, "fleet", "b", is_forced=True)

    with pytest.raises(OperationalError):
        take_lease(paused, "fleet", cluster.folder("a"))

    assert cluster.get("jobs/fleet")["supervisor"] == "b"


def test_a_supervisor_deletes_what_it_was_fetching_when_it_was_killed(bench):
    cluster = with_a_job(bench)
    for name in (".arriving-moved-on", ".replaced-fleet-0"):
        (cluster.folder("a", name) / "checkpoints").mkdir(parents=True)

    cluster.join("a")

    left = {path.name for path in cluster.folder("a").parent.iterdir()}
    assert left == {".volume", ".replaced-fleet-0", "fleet"}


def test_the_cache_evicts_only_from_its_own_folders(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "IN_USE_SECONDS", -60.0)
    foreign, draft = tmp_path / "other" / "file", tmp_path / "models" / "draft.tmp"
    for path in (foreign, draft):
        path.parent.mkdir()
        path.write_bytes(b"content")

    cache.ObjectCache(tmp_path, 1).add(draft.with_name("model"), draft, utc_now())

    assert list(tmp_path.glob("*/*")) == [foreign]


@pytest.mark.parametrize("secret", ["password", "sslpassword"])
def test_an_absent_database_is_named_without_its_secrets(secret, tmp_path):
    with pytest.raises(StoreError, match="the database postgresql") as refusal:
        Database(f"postgresql://cloud@/fleet?host={tmp_path}&{secret}=hunter2").migrate()
    assert "hunter2" not in str(refusal.value)
