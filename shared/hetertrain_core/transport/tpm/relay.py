"""The TLS end of one connection whose key is in the TPM; ``tls`` starts it as a program.

It gets a connected TCP socket and one end of a local pair, and copies bytes between them. On its
output it writes one line of JSON after the handshake, ``{}``, and one that describes an error.

The system's Python runs it, so it imports only the standard library and needs only Python 3.9.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import socket
import ssl
import sys
from contextlib import suppress
from typing import Any

BUFFER_BYTES = 1 << 14
"""A TLS record has at most so many."""
LINGER_SECONDS = 1
"""How long the last bytes may wait for the network, once the agent has closed its end."""
ERROR_FIELDS = ("errno", "reason", "library", "verify_code", "verify_message")
_HANDSHAKE, _CERTIFICATE, _CERTIFICATE_VERIFY = 22, 11, 15
"""The numbers of a record type and of two of its messages (RFC 8446, sections 4 and 5.1)."""
_NOT_NOW = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class TlsRelay:
    """One connection, from its handshake to its end."""

    def __init__(self, order: dict[str, Any]) -> None:
        self._order = order
        self.is_using_tpm = False
        """Whether an error at this moment is the TPM's."""

    def shake_hands(self) -> ssl.SSLSocket:
        """Verify the server, and prove that this machine has the key."""
        order = self._order
        context = ssl.create_default_context(cafile=order["ca_file"], cadata=order.get("ca_pem"))
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # ``client_context`` explains this.
        context.check_hostname = order["checks_host"]
        self.is_using_tpm = True
        self._load_provider()
        context.load_cert_chain(order["certificate_file"], order["key_file"])
        self.is_using_tpm = False
        context._msg_callback = self._follow  # type: ignore[attr-defined]  # Python 3.8 and later
        network = socket.socket(fileno=order["network"])
        network.settimeout(order["seconds"])
        return context.wrap_socket(network, server_hostname=order["host"])

    def _load_provider(self) -> None:
        # Symbols are looked up in a library's dependencies too, so this is Python's own OpenSSL.
        self._openssl = ctypes.CDLL(getattr(sys.modules["_ssl"], "__file__", None))
        for name in (b"default", b"tpm2"):
            self._openssl.OSSL_PROVIDER_load.restype = ctypes.c_void_p
            if not self._openssl.OSSL_PROVIDER_load(None, name):
                raise OSError(f"{ssl.OPENSSL_VERSION} cannot load the provider {name.decode()}")

    def _follow(self, _: object, direction: str, _version: int, *message: Any) -> None:
        """Prefer the TPM's signatures only once the server is verified.

        Providers before 1.3 sign only if they are preferred. Then they verify too, which needs more
        objects than the kernel's resource manager holds, and fails for large RSA keys.
        """
        if direction != "write" or message[0] != _HANDSHAKE:
            return
        if message[1] == _CERTIFICATE:
            self.is_using_tpm = True
            self._openssl.EVP_set_default_properties(None, b"?tpm2.signature=yes")
        elif message[1] == _CERTIFICATE_VERIFY:
            self.is_using_tpm = False


def copy(agent: socket.socket, server: ssl.SSLSocket) -> None:
    """Copy bytes both ways until one side closes, with one buffer for each direction."""
    up = down = b""
    is_open = True
    agent.setblocking(False)
    server.setblocking(False)
    while is_open or down:
        poll = select.poll()
        poll.register(agent, select.POLLIN * (not up) | select.POLLOUT * bool(down))
        if is_open and (wanted := select.POLLIN * (not down) | select.POLLOUT * bool(up)):
            poll.register(server, wanted)  # Otherwise a reset would end each poll at once.
        events = dict(poll.poll(0 if server.pending() and not down else None))
        if events.get(agent.fileno(), 0) & select.POLLHUP:
            return _deliver_rest(agent, server, up)
        with suppress(*_NOT_NOW):
            if is_open and not down:
                down = server.recv(BUFFER_BYTES)
                is_open = bool(down)
        with suppress(BlockingIOError, BrokenPipeError):  # The next poll finds the closed end.
            down = down[agent.send(down) :] if down else down
        with suppress(*_NOT_NOW):
            up = up or agent.recv(BUFFER_BYTES)
            up = up[_send(server, up) :] if up and is_open else b""
    return None


def _send(server: ssl.SSLSocket, data: bytes) -> int:
    try:
        return server.send(data)
    except (ConnectionError, ssl.SSLEOFError):
        with suppress(*_NOT_NOW):
            server.recv(1)  # This raises the server's alert, if it sent one before it closed.
        raise


def _deliver_rest(agent: socket.socket, server: ssl.SSLSocket, up: bytes) -> None:
    signal.alarm(LINGER_SECONDS)
    server.setblocking(True)
    while up := up or agent.recv(BUFFER_BYTES):
        up = up[server.send(up) :]


def main() -> None:
    """Serve the connection that the first argument describes."""
    order = json.loads(sys.argv[1])
    agent, relay = socket.socket(fileno=order["agent"]), TlsRelay(order)
    try:
        signal.alarm(order["seconds_max"])  # The agent may be killed while the TPM hangs.
        server = relay.shake_hands()
        signal.alarm(0)
        os.write(1, b"{}\n")
        copy(agent, server)
    except (OSError, ValueError, AttributeError) as error:  # The last: OpenSSL before version 3.
        said = {name: getattr(error, name, None) for name in ERROR_FIELDS}
        said["kind"] = "tpm" if relay.is_using_tpm else type(error).__name__
        said["text"] = getattr(error, "strerror", None) or str(error)
        os.write(1, json.dumps(said).encode() + b"\n")
    finally:
        os._exit(0)  # Freeing the key would wait for the TPM; its resource manager cleans up.


if __name__ == "__main__":
    main()
