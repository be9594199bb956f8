"""The Mosquitto that the cloud runs itself."""

from __future__ import annotations

import os
import resource
import signal
import socket
import ssl
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest

from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_cloud.control.broker.access import CONTROL
from hetertrain_cloud.control.settings import MANAGED_FOLDER, CloudSettings
from hetertrain_cloud.server.mosquitto import OPTIONS, RENEWAL_SECONDS, ManagedMosquitto
from hetertrain_core.base.errors import SettingsError, TransportError
from hetertrain_core.identity.security import read_certificate, utc_now
from tests.support.paths import ROOT
from tests.support.programs import need_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01x"
ACCEPTED = b"\x20\x02\x00\x00"


@pytest.fixture
def settings(tmp_path: Path) -> CloudSettings:
    need_mosquitto()
    state = tmp_path / "with space"
    return CloudSettings(broker="managed", broker_port=reserve_port(), state_directory=state)


def managed(settings: CloudSettings, now=utc_now) -> ManagedMosquitto:
    authority = Authority(settings.authority, utc_now() - timedelta(days=100))
    write_own(authority, settings.directory / "credentials", utc_now())
    database = settings.open_database()
    database.migrate()
    return ManagedMosquitto(settings, authority, database, now)


def log_in(settings: CloudSettings, *, has_certificate: bool = True) -> str:
    """Return the serial number of the broker's certificate; empty: it did not let us in."""
    files = settings.credential(CONTROL)
    context = ssl.create_default_context(cafile=files["tls_ca_file"])
    if has_certificate:
        context.load_cert_chain(files["tls_certificate_file"], files["tls_key_file"])
    try:
        with (
            socket.create_connection(("127.0.0.1", settings.broker_port), WAIT_SECONDS) as plain,
            context.wrap_socket(plain, server_hostname=settings.advertised_host) as secured,
        ):
            secured.sendall(CONNECT)
            return secured.getpeercert()["serialNumber"] if secured.recv(4) == ACCEPTED else ""
    except OSError:
        return ""


def test_its_options_are_the_shipped_ones() -> None:
    shipped = (ROOT / "broker_cfg" / "mosquitto.conf").read_text()
    lines = shipped.replace("/etc/mosquitto/hetertrain/", "").splitlines()
    assert [each for each in lines if each[:1].isalpha()][1:] == OPTIONS.splitlines()


def test_its_address_follows_the_apis_unless_it_is_set() -> None:
    def address(**given):
        found = CloudSettings(**given)
        return found.broker_host, found.broker_port, found.advertised_host

    assert address() == ("127.0.0.1", 8883, "localhost")
    assert address(listen_host="0.0.0.0", hosts="a.example, b") == ("127.0.0.1", 8883, "a.example")
    assert address(listen_host="127.0.0.2", broker_port=1, advertised_host="b") == (
        "127.0.0.2",
        1,
        "b",
    )
    with pytest.raises(SettingsError, match="no WebSocket"):
        CloudSettings(broker_websocket_path="/mqtt").check_broker_files()


def test_it_demands_a_certificate_and_is_renewed_and_restarted(settings: CloudSettings) -> None:
    clock = [utc_now() - timedelta(days=80)]
    with managed(settings, lambda: clock[0]) as broker:
        old = read_certificate(
            settings.state_directory / MANAGED_FOLDER / "broker.crt"
        ).serial_number
        assert not log_in(settings), "its revocation list has expired"
        clock[0] = utc_now()
        began = time.monotonic()
        wait_until(
            lambda: (
                broker.poll(began + RENEWAL_SECONDS)
                or int(log_in(settings) or "0", 16) not in (0, old)
            ),
            "the renewed files",
        )
        assert not log_in(settings, has_certificate=False)
        broker.process.kill()
        broker.process.wait(WAIT_SECONDS)
        broker.poll(began + 100.0)
        broker.poll(began + 100.1)
        assert not log_in(settings)
        broker.poll(began + 200.0)
        assert log_in(settings)
    assert not log_in(settings)


def test_a_crash_is_explained_and_the_broker_comes_back(settings: CloudSettings) -> None:
    with managed(settings) as broker:
        resource.prlimit(broker.process.pid, resource.RLIMIT_CORE, (0, 0))
        broker.process.send_signal(signal.SIGSEGV)
        broker.process.wait(WAIT_SECONDS)
        assert broker.poll(time.monotonic()) == "Mosquitto crashed with SIGSEGV"
        broker.start()
        assert log_in(settings)


def test_a_reload_keeps_connections_and_the_log_names_no_client(settings, capfd) -> None:
    def visit(name: str) -> StepwiseClient:
        endpoint = settings.model_copy(update=settings.credential(CONTROL)).endpoint(name)
        return StepwiseClient(endpoint, ("ht/1/cells",), lambda: WAIT_SECONDS)

    with managed(settings) as broker, visit("driving") as driving:
        parked = visit("parked").__enter__()
        parked.connection.abort()
        parked.connection.join(WAIT_SECONDS)
        broker.reload()
        wait_until(lambda: broker.poll(time.monotonic()) or not broker.is_reloading, "the reload")
        assert log_in(settings)
        assert broker.is_running
        assert driving.connection._is_ready
        assert driving._events.empty(), "a client that is online keeps its connection"

    assert driving.connection._endpoint.client_id not in "".join(capfd.readouterr())


def test_a_port_that_is_taken_is_an_error(settings: CloudSettings) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = settings.model_copy(update={"broker_port": other.getsockname()[1]})
        with pytest.raises(TransportError, match=r"--broker-port.*in use"), managed(taken):
            pass


def test_a_missing_mosquitto_is_named(settings: CloudSettings, monkeypatch) -> None:
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    with pytest.raises(SettingsError, match=r"Mosquitto 2.*--broker embedded"):
        managed(settings)


@pytest.mark.slow
def test_it_ends_with_a_cloud_that_is_killed(settings: CloudSettings) -> None:
    managed(settings)  # Our credential.
    flags = [
        f"--state-directory={settings.state_directory}",
        f"--broker-port={settings.broker_port}",
    ]
    command = [sys.executable, "-m", "hetertrain", "cloud", "--listen-port=0"]
    with subprocess.Popen([*command, *flags]) as cloud:
        try:
            wait_until(lambda: log_in(settings), "the broker")
        finally:
            os.kill(cloud.pid, signal.SIGKILL)
    wait_until(lambda: not log_in(settings), "the broker's end")
