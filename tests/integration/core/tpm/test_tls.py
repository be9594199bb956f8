"""A connection whose key is in a TPM behaves like one whose key is in a file."""

import queue
import random
import socket
import ssl
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.endpoint import Endpoint, tls_context
from hetertrain_core.transport.tpm import commands, tls
from hetertrain_core.transport.tpm.key import create_key
from tests.support.processes.sandbox import run
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.servers.relays import HttpProxy, use_proxy
from tests.support.servers.tpm import tpm, tpm_in_use
from tests.support.servers.websocket_proxy import WebSocketProxy
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["tpm"]
pytestmark = [pytest.mark.slow, pytest.mark.broker]


@pytest.fixture
def endpoint(tpm, tmp_path):  # noqa: ARG001
    """An endpoint with a key in the TPM; ``file.key`` and ``file.crt`` are beside that."""
    authority = Authority(tmp_path / "authority", utc_now())
    write_server(authority, tmp_path, "broker", ("localhost",), utc_now())
    (tmp_path / "tpm.key").write_bytes(create_key())
    for name in ("tpm", "file"):
        public = load_or_make_key(tmp_path / f"{name}.key").public_key()
        issued = authority.issue_node(name, "vehicle", public, utc_now(), timedelta(days=1))
        (tmp_path / f"{name}.crt").write_text(issued.pem)
    return Endpoint(
        host="localhost",
        port=0,
        client_id="car",
        ca_file=str(tmp_path / "authority" / "authority.crt"),
        certificate_file=str(tmp_path / "tpm.crt"),
        key_file=str(tmp_path / "tpm.key"),
    )


@contextmanager
def broker(endpoint):
    folder = Path(endpoint.key_file).parent
    server = Mosquitto(
        folder,
        f"cafile {folder}/authority/authority.crt\ncertfile {folder}/broker.crt\n"
        f"keyfile {folder}/broker.key\nrequire_certificate true\nuse_identity_as_username true\n",
    )
    server.start()
    try:
        yield replace(endpoint, port=server.port)
    finally:
        server.stop()


@contextmanager
def connected(endpoint, will=None):
    events = queue.SimpleQueue()
    connection = mqtt.Connection(endpoint, (f"echo/{endpoint.client_id}",), events.put, will)
    connection.start()
    try:
        yield connection, lambda: events.get(timeout=WAIT_SECONDS)
    finally:
        connection.stop(WAIT_SECONDS)


def echoes(endpoint, num_bytes=10):
    frames = [random.Random(seed).randbytes(num_bytes) for seed in range(4)]
    with connected(endpoint) as (connection, next_event):
        assert next_event() == mqtt.Connected(connection.packet_bytes_max)
        connection.publish(tuple(Outgoing(f"echo/{endpoint.client_id}", each) for each in frames))
        return [next_event().frame for _ in frames] == frames


def refusal(endpoint):
    with connected(endpoint) as (_, next_event):
        error = next_event().error
        return error.layer, error.reason, error.advice, error.is_refusal


def with_file_key(endpoint):
    folder = Path(endpoint.key_file).parent
    return replace(endpoint, certificate_file=f"{folder}/file.crt", key_file=f"{folder}/file.key")


def test_threads_shake_hands_at_the_same_time_and_exchange_large_frames(endpoint):
    with broker(endpoint) as endpoint, ThreadPoolExecutor(4) as pool:
        endpoints = [replace(endpoint, client_id=f"car-{number}") for number in range(8)]
        assert all(pool.map(lambda each: echoes(each, 1 << 20), endpoints))


def test_a_broker_of_another_ca_is_reached_through_a_proxy(endpoint, tmp_path, monkeypatch):
    other = Authority(tmp_path / "other", utc_now())
    write_server(other, tmp_path, "broker", ("mqtt.invalid",), utc_now())
    with broker(endpoint) as endpoint, HttpProxy(endpoint.port) as proxy:
        use_proxy(monkeypatch, proxy.url)
        assert echoes(replace(endpoint, host="mqtt.invalid", ca_pem=other.pem))


@pytest.mark.parametrize("newest", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_mqtt_passes_over_websocket(endpoint, tmp_path, newest):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=endpoint.ca_file)
    context.load_cert_chain(tmp_path / "broker.crt", tmp_path / "broker.key")
    context.verify_mode, context.maximum_version = ssl.CERT_REQUIRED, newest
    plain = Mosquitto(tmp_path, "allow_anonymous true")
    plain.start()
    try:
        with WebSocketProxy("127.0.0.1", plain.port, context) as proxy:
            assert echoes(replace(endpoint, port=proxy.port, websocket_path="/mqtt"), 100_000)
    finally:
        plain.stop()


def test_a_broker_with_a_key_that_the_tpm_could_not_verify_is_accepted(endpoint, tmp_path):
    request = "openssl req -x509 -newkey rsa:4096 -nodes -subj /CN=localhost"
    files = "-addext subjectAltName=DNS:localhost -keyout broker.key -out broker.crt"
    subprocess.run(f"{request} {files}".split(), cwd=tmp_path, check=True, capture_output=True)
    with broker(endpoint) as endpoint:
        assert echoes(replace(endpoint, ca_file=str(tmp_path / "broker.crt")))


def test_a_wrong_broker_is_refused_in_the_same_words_as_with_a_key_file(endpoint, tmp_path):
    Authority(tmp_path / "other", utc_now())
    with broker(endpoint) as endpoint:
        for wrong in (
            replace(endpoint, host="127.0.0.1"),
            replace(endpoint, ca_file=str(tmp_path / "other" / "authority.crt")),
            replace(endpoint, port=reserve_port()),
        ):
            assert refusal(wrong) == refusal(with_file_key(wrong))
        assert echoes(replace(endpoint, host="127.0.0.1", checks_host=False))


def test_the_last_frame_arrives_and_a_power_cut_publishes_the_will(endpoint):
    with broker(endpoint) as endpoint:
        watcher, will = replace(endpoint, client_id="watcher"), Outgoing("echo/watcher", b"will")
        with connected(with_file_key(watcher)) as (_, heard):
            assert isinstance(heard(), mqtt.Connected)
            with connected(endpoint, will) as (connection, next_event):
                next_event()
                connection.publish((Outgoing("echo/watcher", b"goodbye"),))
            with connected(replace(endpoint, client_id="other"), will) as (connection, next_event):
                next_event()
                connection.publish((Outgoing("echo/watcher", b"again"),))
                assert [heard().frame, heard().frame] == [b"goodbye", b"again"]
                connection.abort()
                assert heard().frame == b"will"


def test_a_connection_outlasts_a_hanging_tpm_and_leaves_no_relay(tpm, endpoint, monkeypatch):
    relays, start = [], subprocess.Popen

    def spy(*arguments, **options):
        relays.append(start(*arguments, **options))
        return relays[-1]

    with broker(endpoint) as endpoint:
        monkeypatch.setattr(tls.subprocess, "Popen", spy)
        with monkeypatch.context() as patch, tpm.hanging():
            patch.setattr(commands, "COMMAND_SECONDS", -29.0)  # Of the 30 for a handshake.
            assert "the TPM did not answer" in refusal(endpoint)[1]
        assert echoes(endpoint)
        wait_until(lambda: all(each.poll() is not None for each in relays), "the relays' end")


def test_a_copied_key_cannot_connect(endpoint):
    with broker(endpoint) as endpoint, tpm_in_use():
        layer, reason, advice, is_refusal = refusal(endpoint)
    assert (layer, is_refusal) == ("tls", True)
    assert "does not belong to this TPM" in reason
    assert advice.startswith("enroll again")


def test_a_node_with_a_key_file_imports_nothing_for_a_tpm(endpoint):
    files = with_file_key(endpoint)
    program = f"""
import sys, hetertrain_vehicle.agent, hetertrain_core.identity.enrolment
from hetertrain_core.transport.endpoint import Endpoint, tls_context
from hetertrain_vehicle.settings import VehicleSettings
tls_context({files!r})
keys = dict(tls_key_file={files.key_file!r}, tls_certificate_file={files.certificate_file!r})
VehicleSettings(node="car", **keys).signer()(b"")
print([name for name in sys.modules if "tpm" in name or "background_signer" in name])
"""
    assert run(program).strip() == "[]"


def test_a_reader_that_pauses_stops_the_server_and_its_relay_sleeps(endpoint, tmp_path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.crt", tmp_path / "broker.key")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        network = socket.create_connection(listener.getsockname(), WAIT_SECONDS)
        client = tls_context(endpoint).wrap_socket(network, "localhost", False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        assert network.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * 4096
        with context.wrap_socket(listener.accept()[0], server_side=True) as server:
            client.do_handshake()
            server.settimeout(0.5)
            with pytest.raises(TimeoutError):
                server.sendall(bytes(1 << 25))
            server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with closing(client):
        status = Path(f"/proc/{client._relay.pid}/status")
        wait_until(lambda: all("sleeping" in status.read_text() for _ in range(200)), "its sleep")
        assert len(client.recv(1 << 20)) <= 1 << 15
