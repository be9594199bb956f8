"""A change of rights reaches a real Mosquitto that is still loading the change before."""

import re
import signal
import socket
import ssl
import time
from contextlib import ExitStack
from functools import partial

import pytest

from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_cloud.server.mosquitto import OPTIONS
from hetertrain_core.base.errors import TransportError
from hetertrain_core.identity.broker_renewal import reload_broker
from hetertrain_core.identity.security import rewrite, utc_now
from hetertrain_core.transport.brokers import reload
from hetertrain_core.transport.brokers.mosquitto import Mosquitto
from tests.support.paths import ROOT
from tests.support.processes.production import shipped_mosquitto
from tests.support.programs import need_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
ALLOWED, REVOKED = "user control\ntopic write a\n", "user control\ntopic deny #\n"
CONNECT, PUBLISH = b"\x10\x0e\0\4MQTT\5\2\0\0\0\0\1x", b"\x32\6\0\1a\0\1\0"
NOT_AUTHORISED = b"\x87"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(reload, "CONFIRM_SECONDS", WAIT_SECONDS)
    monkeypatch.setattr(reload, "REPEAT_SECONDS", 0.1)
    authority = Authority(tmp_path / "authority", utc_now())
    write_broker_files(authority, tmp_path, ("localhost",), utc_now())
    write_own(authority, tmp_path, utc_now())
    rewrite(tmp_path / "acl", ALLOWED)
    return tmp_path


def start(path, folder, ends):
    """Return a broker's port and process, and the product's way to reload it."""
    if path == "child":  # The managed broker, and a shard's.
        need_mosquitto()
        port = reserve_port()
        child = Mosquitto(folder, "127.0.0.1", port, lambda _: OPTIONS, "")
        ends.enter_context(child)

        def reload_child():
            child.reload()
            wait_until(lambda: child.poll(time.monotonic()) or not child.is_reloading, "a reload")

        return port, child.process, reload_child
    broker = shipped_mosquitto(folder, "mosquitto.conf")
    if path == "sidecar":
        broker.command[:1] = [ROOT / "broker_cfg/mosquitto-reloading", folder / "broker.crt"]
    broker.start()
    ends.callback(broker.stop)
    command = ["sh", "-c", f"kill -HUP {broker._process.pid}"] if path == "command" else None
    again = partial(reload_broker, folder, command, watches=path == "sidecar")
    return broker.port, broker._process, again


@pytest.mark.parametrize(
    "path",
    ["child", *(pytest.param(p, marks=pytest.mark.slow) for p in ("signal", "command", "sidecar"))],
)
def test_a_revocation_during_a_slow_reload_takes_effect(path, folder):
    def may_publish():
        session.sendall(PUBLISH)
        return session.recv(64)[4:5] != NOT_AUTHORISED

    context = ssl.create_default_context(cafile=folder / "authority.crt")
    context.load_cert_chain(folder / "control.crt", folder / "control.key")
    with ExitStack() as ends:
        port, process, reload_again = start(path, folder, ends)
        plain = socket.create_connection(("127.0.0.1", port), WAIT_SECONDS)
        session = ends.enter_context(context.wrap_socket(plain, server_hostname="localhost"))
        session.sendall(CONNECT)
        assert session.recv(64)
        assert may_publish()
        num = 7000 if path == "sidecar" else 3000  # A sidecar takes up to a second to signal.
        members = "".join(f"user car-{n}\n" + "topic read a\n" * 6 for n in range(num))
        rewrite(folder / "acl", ALLOWED + members)
        reload.reload_until_confirmed(folder, partial(process.send_signal, signal.SIGHUP))

        rewrite(folder / "acl", REVOKED)
        reload_again()

        assert not may_publish()


def test_a_broker_that_never_reads_its_files_is_reported(folder, monkeypatch):
    monkeypatch.setattr(reload, "CONFIRM_SECONDS", 0.0)
    with pytest.raises(TransportError, match=re.escape(str(folder))):
        reload.reload_until_confirmed(folder, lambda: None)


@pytest.mark.parametrize(
    ("read", "has_inotify", "num"),
    [("broker.crt broker.key acl", True, 1), ("broker.crt broker.key", True, 3), ("", False, 3)],
)
def test_a_reload_is_repeated_only_as_often_as_needed(folder, monkeypatch, read, has_inotify, num):
    if not has_inotify:
        monkeypatch.setattr(reload, "_watch", lambda _: None)
    reloads = []
    reload.reload_until_confirmed(
        folder, lambda: reloads.append([(folder / name).read_bytes() for name in read.split()])
    )
    assert len(reloads) == num
