"""Keeps the files of a Mosquitto current from the broker's own machine, and has it reload them.

The credential is the broker's key with its certificate, even an expired one, so any folder that
``hetertrain broker files`` wrote will do. A cell's broker also gets the expelled nodes as rules in
its ACL file. Unlike a revocation list, these apply to open sessions, and do not expire while the
cell is cut off.
"""

from __future__ import annotations

import hashlib
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from cryptography import x509

from hetertrain.errors import ControlError, HetertrainError, StoreError, TransportError
from hetertrain.identity.control import ControlClient
from hetertrain.identity.enrolment import AUTHORITY_FILE, install_renewal
from hetertrain.identity.security import make_request, read_certificate, read_key, rewrite
from hetertrain.logging import get_logger
from hetertrain.wire import topics

CERTIFICATE_FILE, KEY_FILE = "broker.crt", "broker.key"
ACL_FILE, REVOCATIONS_FILE = "edge-acl", "revocations.pem"
"""These are kept current only where they exist."""
RELOAD_SECONDS = 60.0
_BEGIN = "# Expelled nodes: `hetertrain broker renew` rewrites this block.\n"
_END = "# End of expelled nodes.\n"
_BLOCK = re.compile(f"{re.escape(_BEGIN)}(.*?){re.escape(_END)}", re.DOTALL)


class BrokerRenewer:
    """Looks after one broker's folder."""

    def __init__(self, directory: Path, url: str, reload: Callable[[], None]) -> None:
        """Read the credential.

        Raises:
            CredentialError: the folder is not a broker's.
        """
        self._url, self._reload = url, reload
        names = (CERTIFICATE_FILE, AUTHORITY_FILE, ACL_FILE, REVOCATIONS_FILE)
        self._files = [directory / name for name in names]
        for path in self._files[:2]:
            read_certificate(path)
        self._request = make_request(read_key(directory / KEY_FILE), "broker")
        self._loaded: list[bytes] | None = None
        """The files at the last reload. An earlier process may have ended just before one."""

    def renew(self) -> None:
        """Fetch what is new, and reload if the files have changed, by whomever.

        Raises:
            ControlError: the control plane refuses, or cannot be reached.
            StoreError: a file cannot be read or written.
            TransportError: the broker was not reloaded; the next call tries again.
        """
        try:
            try:
                self._fetch()
            except HetertrainError:
                with suppress(TransportError):  # The first error is the one to report.
                    self._reload_changed()
                raise
            self._reload_changed()
        except (OSError, UnicodeError) as error:
            raise StoreError(f"cannot use the broker's files: {error}") from error
        except (ValueError, KeyError, TypeError) as error:
            raise ControlError("answer_invalid", f"{self._url}: {error!r}") from error

    def _fetch(self) -> None:
        certificate, authority, acl, revocations = self._files
        body = {"request": self._request, "certificate": certificate.read_text("ascii")}
        if acl.exists():
            body["expelled_digest"] = names_digest(_expelled_in(acl.read_text("utf-8")))
        with ControlClient(self._url, authority_pem=authority.read_text("ascii")) as client:
            answer = client.post("/broker-renewals", body)
            if install_renewal(answer, certificate, authority):
                get_logger().info("certificate_renewed", file=str(certificate))
            if answer["expelled"] is not None:
                rewrite(acl, _with_expelled(acl.read_text("utf-8"), answer["expelled"]))
            if revocations.exists():
                pem = client.ask("GET", "/authority/revocations").text
                x509.load_pem_x509_crl(pem.encode())  # A malformed one would lock everybody out.
                rewrite(revocations, pem)

    def _reload_changed(self) -> None:
        files = [path.read_bytes() for path in self._files if path.exists()]
        if files != self._loaded:
            self._reload()
            self._loaded = files


def names_digest(names: Iterable[str]) -> str:
    """Return the SHA-256 of a set of node names, in hexadecimal."""
    return hashlib.sha256(" ".join(sorted(names)).encode()).hexdigest()


def _expelled_in(acl: str) -> list[str]:
    return re.findall(r"^user (.+)$", "".join(_BLOCK.findall(acl)), re.MULTILINE)


def _with_expelled(acl: str, names: Iterable[str]) -> str:
    rules = "".join(f"user {name}\ntopic deny #\n" for name in names if topics.is_name(name))
    return f"{_BLOCK.sub('', acl).rstrip()}\n\n{_BEGIN}{rules}{_END}"


def signal_mosquitto(directory: Path) -> None:
    """Send SIGHUP to the Mosquitto whose configuration file is in a folder.

    Raises:
        TransportError: there is none that this user may signal.
    """
    num_signalled = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has ended, or is another user's.
            if _configuration_folder(process) == directory.resolve():
                os.kill(int(process.name), signal.SIGHUP)
                get_logger().info("broker_signalled", pid=int(process.name))
                num_signalled += 1
    if not num_signalled:
        raise TransportError(
            f"the broker was not reloaded: no Mosquitto of this user runs with a configuration "
            f"file in {directory}; start it, or give --reload-command"
        )


def _configuration_folder(process: Path) -> Path | None:
    if (process / "comm").read_bytes() != b"mosquitto\n":
        return None
    for flag, value in pairwise(os.fsdecode((process / "cmdline").read_bytes()).split("\0")):
        if flag in ("-c", "--config-file"):
            return (process / "cwd" / value).parent.resolve()
    return None


def run_reload(command: Sequence[str]) -> None:
    """Run the operator's command that reloads the broker.

    Raises:
        TransportError: it failed, or took too long.
    """
    try:
        subprocess.run(command, check=True, timeout=RELOAD_SECONDS)  # noqa: S603  # the operator's
    except (OSError, subprocess.SubprocessError) as error:
        raise TransportError(f"the broker was not reloaded: {error}") from error
