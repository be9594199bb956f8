"""The API's server shuts down in order, whatever state its connections are in."""

import asyncio
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI, WebSocket

from hetertrain_cloud.control.access.pki.authority import write_server
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server import service
from hetertrain_core.identity.security import utc_now
from hetertrain_core.transport.http.http_limits import HEAD_BYTES_MAX
from tests.support.waiting import WAIT_SECONDS

UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
OPENED = (UPGRADE, b"\r\n\r\n")
CLOSE, TEXT, UNKNOWN = b"\x88", b"\x81", b"\x83"
EMPTY = b"\x80\0\0\0\0"
"""The rest of a client's frame without a payload."""
EXCHANGES = {
    "open": [OPENED],
    "closed by the browser": [OPENED, (CLOSE + EMPTY, CLOSE)],
    "closed by the cloud": [OPENED, (TEXT + EMPTY, CLOSE)],
    "bad frame": [OPENED, (UNKNOWN + EMPTY, CLOSE)],
    "refused upgrade": [(UPGRADE.replace(b"GET /", b"GET /other"), b" 403 ")],
    "bad request": [(b"?\r\n\r\n", b" 400 ")],
    "long head": [(b"x" * HEAD_BYTES_MAX, b" 431 ")],
}
"""What a client sends, and the part of the answer that it waits for."""


def application(events):
    @asynccontextmanager
    async def lifespan(_app):
        yield
        events.append("application ended")

    app = FastAPI(lifespan=lifespan)

    @app.websocket("/")
    async def close_after_a_message(websocket: WebSocket):
        await websocket.accept()
        if "text" in await websocket.receive():
            await websocket.close()

    return app


def exchange(connection, sent, awaited):
    connection.sendall(sent)
    received = b""
    while awaited not in received:
        part = connection.recv(4096)
        assert part, received
        received += part


@pytest.mark.parametrize("state", EXCHANGES)
def test_no_connection_aborts_the_shutdown(bench, tmp_path, state):
    write_server(bench.plane.authority, tmp_path, "api", ["localhost"], utc_now())
    context, events = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), []
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    configuration = service.configure_server(application(events), CloudSettings(), tmp_path / "api")
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        context.wrap_socket(socket.socket()) as client,
        ThreadPoolExecutor() as pool,
    ):
        # The client does not end TLS, so the server has its connection until the shutdown begins.
        server = service._Server(configuration, on_shutdown=client.close)
        served = pool.submit(lambda: asyncio.run(server.serve([listener])))
        try:
            client.settimeout(WAIT_SECONDS)
            client.connect(listener.getsockname())
            for sent, awaited in EXCHANGES[state]:
                exchange(client, sent, awaited)
        finally:
            server.should_exit = True
        served.result(WAIT_SECONDS)
    assert events == ["application ended"]
