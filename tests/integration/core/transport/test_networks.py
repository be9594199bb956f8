"""Connections pass proxies and slow links, and trust a broker's own CA for MQTT only."""

import base64
import queue
import threading
import time
from dataclasses import replace

import pytest

from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain._cli.doctor import checks_link
from hetertrain._cli.doctor.run import CheckStatus
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_core.base.errors import ControlError, LinkError, SettingsError
from hetertrain_core.identity.certificate_watch import presented_expiry
from hetertrain_core.identity.control import TIMEOUT_SECONDS, ControlClient
from hetertrain_core.identity.security import utc_now
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import dialer, mqtt, single_instance
from hetertrain_core.transport.endpoint import KEEPALIVE_SECONDS, Endpoint
from hetertrain_lab.demo.proxy import ShapingProxy
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.servers.relays import HttpProxy, Relay, use_proxy
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.broker
HOST = "mqtt.invalid"


@pytest.fixture(scope="module")
def hosted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hosted")
    Authority(folder / "fleet", utc_now())
    own = Authority(folder / "own", utc_now())
    write_server(own, folder, "broker", (HOST, "localhost"), utc_now())
    files = f"certfile {folder}/broker.crt\nkeyfile {folder}/broker.key\n"
    broker = Mosquitto(folder, f"{files}allow_anonymous true\n")
    broker.start()
    ca = f"{folder}/fleet/authority.crt"
    yield Endpoint(host=HOST, port=broker.port, client_id="car", ca_file=ca, ca_pem=own.pem)
    broker.stop()


def failure(endpoint) -> str:
    try:
        with StepwiseClient(endpoint, ("a",), lambda: WAIT_SECONDS):
            return ""
    except LinkError as error:
        return f"{error.reason}: {error.advice}"


def test_every_client_passes_a_proxy_without_a_name_server(hosted, monkeypatch):
    with HttpProxy(hosted.port) as proxy:
        use_proxy(monkeypatch, proxy.url)
        assert not failure(hosted)
        assert presented_expiry(hosted) > utc_now()
        findings = checks_link.check_link(hosted, ("a",), ("a",))
        assert "broker_ca_file" in failure(replace(hosted, ca_pem=None))
    assert findings[-1].status is CheckStatus.OK
    assert "through the proxy" in findings[1].found
    assert proxy.requests[0].startswith(f"CONNECT {HOST}:{hosted.port} ")
    assert f"Basic {base64.b64encode(b'car:s3cret@').decode()}\r\n" in proxy.requests[0]


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        ("HTTP/1.1 403 s3cret", "403 Forbidden"),
        ("HTTP/1.1 407 s3cret", "credentials in HTTPS_PROXY"),
        ("HTTP/1.1 401 s3cret", "credentials in HTTPS_PROXY"),
        ("s3cret", "does not answer in HTTP"),
    ],
)
def test_a_proxys_refusal_is_explained_without_the_password(hosted, monkeypatch, answer, words):
    with HttpProxy(hosted.port, answer) as proxy:
        use_proxy(monkeypatch, proxy.url)
        text = failure(hosted)
    assert words in text
    assert "s3cret" not in text


@pytest.mark.parametrize("url", ["http://car:s3cret/x@p.invalid", "ftp://car:s3cret@p.invalid"])
def test_a_malformed_proxy_is_named_without_its_password(hosted, monkeypatch, url):
    use_proxy(monkeypatch, url)
    with pytest.raises(SettingsError) as caught:
        ControlClient("https://api.invalid")
    for text in (failure(hosted), str(caught.value)):
        assert "HTTPS_PROXY" in text
        assert "s3cret" not in text


def test_what_is_reachable_exempt_or_local_is_not_proxied(hosted, monkeypatch):
    with HttpProxy(hosted.port) as proxy:
        use_proxy(monkeypatch, proxy.url, known=(HOST,))
        monkeypatch.setenv("NO_PROXY", "a.invalid, .depot.invalid")
        closed = replace(hosted, port=reserve_port())
        assert not failure(hosted)
        assert failure(replace(closed, is_local=True))
        for host in ("localhost", "127.0.0.1", "mqtt.depot.invalid"):
            assert failure(replace(closed, host=host))
        with pytest.raises(ControlError), ControlClient(f"https://localhost:{closed.port}") as api:
            api.ready()
    assert not proxy.requests


def test_a_firewall_that_accepts_and_breaks_connections_leads_to_the_proxy(hosted, monkeypatch):
    with HttpProxy(hosted.port) as proxy, Relay(reserve_port()) as firewall:
        use_proxy(monkeypatch, proxy.url, known=(HOST,))
        assert not failure(replace(hosted, port=firewall.port))


def test_each_deadline_allows_a_round_trip_of_ten_seconds(hosted):
    client = mqtt.Connection(hosted, (), print)._client
    assert min(dialer.TCP_SECONDS, TIMEOUT_SECONDS / 2, KEEPALIVE_SECONDS / 2) > 10
    assert client.connect_timeout > 20
    assert min(single_instance.CONNECT_SECONDS, checks_link.NETWORK_SECONDS_MAX) > 100


def test_slow_handshakes_leave_the_time_for_the_answers(hosted, monkeypatch):
    # The handshakes take 1.2 s. paho's clock is so fast that this exceeds its keep-alive.
    began = mqtt.paho.time_func()
    clock = mqtt.paho.time_func
    monkeypatch.setattr(mqtt.paho, "time_func", lambda: min(30 * (clock() - began), 40.0))
    monkeypatch.setattr(checks_link, "LINK_SECONDS", 0.0)
    with Relay(hosted.port, 0.6) as link:
        slow = replace(hosted, host="localhost", port=link.port)
        assert checks_link.check_link(slow, ("a",), ("a",))[-1].status is CheckStatus.OK


def test_a_handshake_that_outlasts_its_connection_starts_no_session(hosted, monkeypatch):
    events, wrap = queue.SimpleQueue(), mqtt.paho.Client._ssl_wrap_socket
    connection = mqtt.Connection(replace(hosted, host="localhost"), (), events.put)
    monkeypatch.setattr(
        mqtt.paho.Client, "_ssl_wrap_socket", lambda *given: connection.abort() or wrap(*given)
    )
    monkeypatch.setattr(mqtt.paho.Client, "_send_connect", lambda *_: pytest.fail("CONNECT"))
    connection.run()
    assert "stopped" in events.get_nowait().reason


def test_an_attempt_that_was_abandoned_is_awaited_once(hosted):
    own, stopping, awaited = dialer.Dialer(), threading.Event(), []

    def shake_hands(_open):
        awaited.append(own.is_under_way(time.monotonic()))
        raise TimeoutError

    stopping.set()
    for event in (stopping, None, None):
        with pytest.raises(LinkError):
            own.connect(replace(hosted, host="localhost"), shake_hands, event)
        own.hang_up()
    assert awaited == [False, True, False]


@pytest.mark.parametrize("step", ["_shake_hands", "_search_on"])
def test_stopping_does_not_wait_for_a_silent_broker_or_api(hosted, monkeypatch, step):
    hangs, ends, waits = threading.Event(), threading.Event(), []
    connection = mqtt.Connection(replace(hosted, host="localhost", port=reserve_port()), (), print)
    monkeypatch.setattr(connection, step, lambda *_: hangs.set() or ends.wait(WAIT_SECONDS))
    monkeypatch.setattr(connection, "join", waits.append)
    connection.start()
    assert hangs.wait(WAIT_SECONDS)
    connection.stop(WAIT_SECONDS)
    ends.set()
    assert waits[0] <= 1


def test_a_quiet_connection_sends_no_pings_but_gives_up_on_a_frame_without_an_answer(
    hosted, monkeypatch
):
    monkeypatch.setattr(mqtt, "KEEPALIVE_SECONDS", 1)
    for module in ("mqtt", "endpoint"):
        monkeypatch.setattr(f"hetertrain_core.transport.{module}.QUIET_KEEPALIVE_SECONDS", 3600)
    events = queue.SimpleQueue()
    with ShapingProxy("127.0.0.1", hosted.port) as link:
        quiet = replace(hosted, host="localhost", port=link.port, is_quiet=True)
        connection = mqtt.Connection(quiet, ("a",), events.put)
        connection.start()
        try:
            while not isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected):
                pass
            time.sleep(0.5)  # The relay counts bytes after it has passed them on.
            before = link.bytes_up
            time.sleep(2.5)
            assert link.bytes_up == before
            link.round_trip_seconds = 3600
            connection.publish((Outgoing("b", b"news"),))
            assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)
        finally:
            connection.abort()


def test_a_quiet_connection_keeps_the_short_keep_alive_that_web_proxies_need(hosted):
    quiet = replace(hosted, is_quiet=True)
    assert quiet.keepalive_seconds > KEEPALIVE_SECONDS
    assert replace(quiet, websocket_path="/mqtt").keepalive_seconds == KEEPALIVE_SECONDS
