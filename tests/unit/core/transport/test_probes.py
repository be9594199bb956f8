"""The server of ``/healthz`` and ``/readyz`` for cells and for the role aggregators."""

import json
import select
import socket
import time
from contextlib import suppress

import pytest

from hetertrain_core.transport.http import probes
from hetertrain_core.transport.http.http_limits import HEAD_BYTES_MAX
from tests.support.waiting import WAIT_SECONDS


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", lambda *_: pytest.fail("it asks DNS for its name"))
    made = probes.ProbeServer("127.0.0.1", 0)
    yield made
    made.stop()


def ask(server, sent):
    with socket.create_connection(server.server_address, WAIT_SECONDS) as caller:
        caller.sendall(sent)
        with caller.makefile("rb") as answer:
            head, _, body = answer.read().partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body)


def statuses(server):
    return [ask(server, b"GET /%b HTTP/1.1\r\n\r\n" % p)[0] for p in (b"healthz", b"readyz", b"x")]


def test_the_answers_follow_the_reports_and_fail_once_those_stop(server, monkeypatch):
    assert statuses(server) == [200, 503, 404]
    server.report({"is_ready": True})
    assert statuses(server) == [200, 200, 404]
    monkeypatch.setattr(probes, "STALL_SECONDS", 0.0)
    assert statuses(server) == [503, 503, 404]


def test_a_head_may_be_as_large_as_the_apis_and_no_larger(server):
    start = b"GET /healthz HTTP/1.1\r\nX-Filler: "
    assert ask(server, start.ljust(HEAD_BYTES_MAX - 4, b"a") + b"\r\n\r\n")[0] == 200
    assert ask(server, start.ljust(HEAD_BYTES_MAX, b"a")) == (431, {"code": "headers_too_large"})


def test_a_head_that_trickles_is_cut_off(server, monkeypatch):
    monkeypatch.setattr(probes, "HEAD_SECONDS", 0.2)
    deadline, is_closed = time.monotonic() + WAIT_SECONDS, False
    with socket.create_connection(server.server_address, WAIT_SECONDS) as caller:
        poller = select.poll()
        poller.register(caller, select.POLLIN)
        while not is_closed and time.monotonic() < deadline:
            with suppress(ConnectionError):
                caller.sendall(b"G")
            is_closed = bool(poller.poll(20))
    assert is_closed
