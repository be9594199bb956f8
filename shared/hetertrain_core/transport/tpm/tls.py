"""TLS with a key in the TPM: a socket whose other end is a ``relay``, which does the TLS."""

import json
import math
import select
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import LinkError, TpmError
from hetertrain_core.transport.tpm import commands
from hetertrain_core.transport.tpm.key import sign

SYSTEM_PYTHON = "/usr/bin/python3"
"""It uses the OpenSSL for which the provider was installed. Other builds often bring their own."""
NETWORK_SECONDS = 30.0
"""For the handshake of a socket that has no timeout."""
END_SECONDS = 2.0
UNREAD_BYTES = 1 << 13
_ERRORS: dict[str, type[OSError]] = {
    "SSLCertVerificationError": ssl.SSLCertVerificationError,
    "TimeoutError": TimeoutError,
    "timeout": TimeoutError,
}


class TpmContext(ssl.SSLContext):
    """A client's context for paho. It uses the TPM only once a socket shakes hands."""

    files: dict[str, str]
    ca_pem: str | None

    @classmethod
    def of(
        cls, ca_file: str, certificate_file: str, key_file: str, ca_pem: str | None = None
    ) -> TpmContext:
        """Return a context that trusts a CA, and presents a certificate whose key is in the TPM."""
        context = cls(ssl.PROTOCOL_TLS_CLIENT)
        files = {"ca_file": ca_file, "certificate_file": certificate_file, "key_file": key_file}
        context.files = {name: str(Path(file).absolute()) for name, file in files.items()}
        context.ca_pem = ca_pem
        return context

    def wrap_socket(  # type: ignore[override]  # paho and httpx use no more of an SSLSocket
        self, sock: socket.socket, server_hostname: str, do_handshake_on_connect: bool = True
    ) -> RelayedSocket:
        """Hand a connected socket over to a new relay, and return the socket to use instead."""
        order = {"host": server_hostname, "checks_host": self.check_hostname, **self.files}
        relayed = RelayedSocket(sock, order | {"ca_pem": self.ca_pem})
        if do_handshake_on_connect:
            relayed.do_handshake()
        return relayed


class RelayedSocket(socket.socket):
    """Carries the plain bytes of a TLS connection, and raises the errors that its relay meets."""

    def __init__(self, network: socket.socket, order: dict[str, Any]) -> None:
        ours, theirs = socket.socketpair()
        super().__init__(fileno=ours.detach())
        seconds = network.gettimeout() or NETWORK_SECONDS
        self.settimeout(seconds)
        self._key_file = Path(order["key_file"])
        self._seconds_max = math.ceil(seconds + commands.COMMAND_SECONDS)
        python = SYSTEM_PYTHON if Path(SYSTEM_PYTHON).exists() else sys.executable
        self._network = network
        with theirs:
            # An agent that limits its link stops reading, which must soon stop the server too.
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNREAD_BYTES)
            ends = {"network": network.fileno(), "agent": theirs.fileno()}
            order = order | ends | {"seconds": seconds, "seconds_max": self._seconds_max}
            self._relay = subprocess.Popen(  # noqa: S603  # our own program
                [python, "-I", "-S", Path(__file__).with_name("relay.py"), json.dumps(order)],
                bufsize=0,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=commands.environment(),
                pass_fds=tuple(ends.values()),
                start_new_session=True,  # After a Ctrl-C, the agent still says goodbye.
            )

    def do_handshake(self) -> None:
        """Wait for the relay's handshake; close the socket if that fails.

        Raises:
            LinkError: the TPM fails, hangs, or does not know the key.
            OSError: what the handshake of an ``ssl.SSLSocket`` would have raised.
        """
        said = self._hear(self._seconds_max)
        if said == {}:
            return
        self._relay.kill()
        self.close()
        if said is not None and said["kind"] != "tpm":
            raise _error_of(said)
        code = self._relay.returncode
        if said is None and code in (None, -signal.SIGKILL, -signal.SIGALRM):
            error = commands.silent()
        else:
            error = self._diagnose(said["text"] if said else f"its relay ended with code {code}")
        raise LinkError("tls", error.reason, error.advice, is_refusal=error.is_key_lost)

    def _diagnose(self, text: str) -> TpmError:
        """Ask OpenSSL's command for the cause, since Python keeps only the last of its errors."""
        try:
            sign(self._key_file, b"")
        except TpmError as error:
            return error
        advice = f"check tls_certificate_file, and that {SYSTEM_PYTHON} exists and uses OpenSSL 3"
        return TpmError(f"the TPM signs, but TLS cannot use its key: {text}", advice)

    def _hear(self, seconds: float) -> dict[str, Any] | None:
        """Return the relay's next line; None if it has ended or is silent."""
        output = self._relay.stdout
        assert output is not None, "it is a pipe"
        poll = select.poll()
        poll.register(output, select.POLLIN)
        line = output.readline() if poll.poll(1000 * seconds) else b""
        return json.loads(line) if line else None

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """Receive as usual. At the end, raise the relay's error if it had one."""
        data = b""
        with suppress(ConnectionResetError):  # The relay ended before it had read everything.
            data = super().recv(size, flags)
        if not data and (said := self._hear(0)):
            raise _error_of(said)
        return data

    def pending(self) -> int:
        """Return 0: unlike an ``ssl.SSLSocket``, this one buffers nothing that a poll misses."""
        return 0

    def setsockopt(self, *option: Any) -> None:
        """Set an option of the TCP socket."""
        self._network.setsockopt(*option)

    def close(self) -> None:
        """Close the socket, and let the relay deliver what was sent."""
        super().close()
        self._network.close()
        try:
            self._relay.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self._relay.kill()
        if self._relay.stdout is not None:
            self._relay.stdout.close()


def _error_of(said: dict[str, Any]) -> OSError:
    """Rebuild an exception that the relay has described."""
    name, number, text = said.pop("kind"), said.pop("errno"), said.pop("text")
    kind = _ERRORS.get(name, ssl.SSLError if name.startswith("SSL") else OSError)
    error = kind(text) if number is None else kind(number, text)
    for field, value in said.items():
        setattr(error, field, value)
    return error
