"""Relays on loopback: an HTTP proxy, and a link with a long round trip."""

from __future__ import annotations

import os
import queue
import socket
import threading
import time
from contextlib import suppress

import pytest


def forget_proxies(patch: pytest.MonkeyPatch) -> None:
    """Remove the machine's proxies from the environment."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        patch.delenv(name)


def use_proxy(patch: pytest.MonkeyPatch, url: str | None, known: tuple[str, ...] = ()) -> None:
    """Replace the machine's proxies. Of the names under .invalid, only the ``known`` resolve."""
    forget_proxies(patch)
    if url is not None:
        patch.setenv("HTTPS_PROXY", url)
    resolve = socket.getaddrinfo

    def without_name_server(host, *arguments, **more):
        if host not in (*known, "localhost", "127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve("127.0.0.1", *arguments, **more)

    patch.setattr(socket, "getaddrinfo", without_name_server)


class Relay:
    """Passes connections to one port, and delays them like a link, with TCP's handshake."""

    def __init__(self, target: int, round_trip_seconds: float = 0.0) -> None:
        self._target, self._seconds = target, round_trip_seconds
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        self.num_bytes = 0

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while client := self._server.accept()[0]:
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _admits(self, _client: socket.socket) -> bool:
        time.sleep(self._seconds)
        return True

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client:
            if self._admits(client):
                with socket.create_connection(("127.0.0.1", self._target)) as server:
                    back = threading.Thread(target=self._pass, args=(server, client), daemon=True)
                    back.start()
                    self._pass(client, server)
                    back.join()

    def _pass(self, source: socket.socket, sink: socket.socket) -> None:
        line: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

        def read() -> None:
            with suppress(OSError):
                while data := source.recv(1 << 16):
                    self.num_bytes += len(data)
                    line.put((time.monotonic() + self._seconds / 2, data))
            line.put(None)

        threading.Thread(target=read, daemon=True).start()
        with suppress(OSError):
            for due, data in iter(line.get, None):
                time.sleep(max(0.0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class HttpProxy(Relay):
    """Answers each CONNECT with ``answer``. Every tunnel leads to the same port."""

    def __init__(self, target: int, answer: str = "HTTP/1.1 200 OK") -> None:
        super().__init__(target)
        self.answer, self.requests = answer, list[str]()
        self.url = f"http://car:s3cret%40@127.0.0.1:{self.port}"

    def _admits(self, client: socket.socket) -> bool:
        self.requests.append(client.recv(4096).decode())
        client.sendall(f"{self.answer}\r\n\r\n".encode())
        return " 200 " in self.answer
