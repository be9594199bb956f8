"""Keeps the files of a Mosquitto current from the broker's own machine, and has it reload them.

The credential is the broker's key with its certificate, even an expired one, so any folder that
``hetertrain broker files`` wrote will do. Access rights come by long poll, as an ACL file and a
revocation list. A folder with a static ``edge-acl`` gets only the expelled nodes, as rules in it.
"""

import hashlib
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_core.base.errors import (
    ControlError,
    CredentialError,
    HetertrainError,
    SettingsError,
    StoreError,
    TransportError,
)
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.identity.acl_folder import (
    ACL_FILE,
    REVOCATIONS_FILE,
    RIGHTS_BYTES_MAX,
    AclFiles,
    AclFolder,
    verified_revocations,
)
from hetertrain_core.identity.control import TIMEOUT_SECONDS, ControlClient
from hetertrain_core.identity.enrolment import AUTHORITY_FILE, install_renewal
from hetertrain_core.identity.security import make_request, read_certificate, read_key, rewrite
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import Name
from hetertrain_core.transport.brokers.reload import CERTIFICATE_FILE as CERTIFICATE_FILE
from hetertrain_core.transport.brokers.reload import KEY_FILE as KEY_FILE
from hetertrain_core.transport.brokers.reload import STATIC_ACL_FILE, reload_until_confirmed

REQUEST_FILE = "reload-request"
"""broker_cfg/mosquitto-reloading creates it, and signals its broker whenever it changes."""
RELOAD_SECONDS = 60.0
POLL_SECONDS = 50.0
"""How long a request waits for a change of rights; proxies commonly allow 60 s."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 1.0, 30.0
_BEGIN = "# Expelled nodes: `hetertrain broker renew` rewrites this block.\n"
_END = "# End of expelled nodes.\n"
_BLOCK = re.compile(f"{re.escape(_BEGIN)}(.*?){re.escape(_END)}", re.DOTALL)


class BrokerRenewer:
    """Looks after one broker's folder."""

    def __init__(
        self,
        directory: Path,
        url: str,
        reload: Callable[[], None],
        *,
        gateways: Sequence[str] = (),
        credential: Path | None = None,
    ) -> None:
        """Read the credential.

        Args:
            directory: where the broker reads its files.
            url: the control plane.
            reload: makes the broker read them again; may raise ``TransportError``.
            gateways: those whose cells the broker carries; empty: it is the cloud's.
            credential: a folder from ``broker files``, which may be read-only, to copy key and
                certificates from; ``directory`` may then be empty.

        Raises:
            CredentialError: the folder is not a broker's.
            SettingsError: a gateway's name is invalid.
            StoreError: the credential cannot be copied.
        """
        self._directory, self._url, self._reload = directory, url, reload
        self._gateways = [topics.check_name("gateway", name) for name in gateways]
        if credential is not None:
            _copy_credential(credential, directory)
        names = (CERTIFICATE_FILE, AUTHORITY_FILE, STATIC_ACL_FILE, REVOCATIONS_FILE, ACL_FILE)
        self._files = [directory / name for name in names]
        for path in self._files[:2]:
            read_certificate(path)
        self._request = make_request(read_key(directory / KEY_FILE), "broker")
        has_acl = (directory / ACL_FILE).exists() and not (directory / STATIC_ACL_FILE).exists()
        folder = AclFolder(directory, directory / AUTHORITY_FILE)
        self._acl = folder if has_acl or gateways or credential else None
        self._loaded: list[bytes] | None = None
        """The files at the last reload. An earlier process may have ended just before one."""

    def renew(self) -> None:
        """Fetch what is new, and reload if the files have changed, by whomever.

        Raises:
            ControlError: the control plane refuses, or cannot be reached.
            StoreError: a file cannot be read or written.
            TransportError: the broker was not reloaded; the next call tries again.
        """
        with self._fetching():
            with self._client(TIMEOUT_SECONDS) as client:
                self._fetch_certificate(client)
                if self._acl is not None:
                    self._fetch_rights(client, self._acl, 0.0)
            self._reload_changed()

    def keep(self, every_seconds: float, stopping: threading.Event) -> None:
        """``renew`` so often, and install changes of rights as they happen; failures are logged and
        retried. It returns within ``POLL_SECONDS`` of ``stopping``: give it a daemon thread.

        Raises:
            SettingsError: the control plane's address is invalid.
        """
        # A revocation may be waiting for this broker when the control plane is back.
        most = RETRY_SECONDS_MAX if self._acl is None or self._gateways else 5.0
        delay = RetryDelay(RETRY_SECONDS_MIN, seconds_max=most)
        while not stopping.is_set():
            due_at = time.monotonic() + every_seconds
            try:
                self.renew()
                delay.reset()
                if self._acl is not None:
                    self._follow(self._acl, due_at, stopping)
            except SettingsError:
                raise
            except HetertrainError as error:
                get_logger().warning("broker_not_renewed", error=str(error))
                due_at = min(due_at, time.monotonic() + delay.failed())
            stopping.wait(max(0.0, due_at - time.monotonic()))

    def _follow(self, acl: AclFolder, until: float, stopping: threading.Event) -> None:
        with self._fetching(), self._client(POLL_SECONDS + TIMEOUT_SECONDS) as client:
            while not stopping.wait(max(0.0, acl.urgent_at - time.monotonic())):
                now = time.monotonic()
                if now >= until:
                    return
                # While other changes must wait, ask for urgent ones.
                ends_at = min(until, acl.due_at) if now < acl.due_at else until
                self._fetch_rights(client, acl, min(ends_at - now, POLL_SECONDS))
                self._reload_changed()

    @contextmanager
    def _fetching(self) -> Iterator[None]:
        try:
            try:
                yield
            except ControlError, CredentialError, StoreError:
                with suppress(TransportError):  # The first error is the one to report.
                    self._reload_changed()
                raise
        except (OSError, UnicodeError) as error:
            raise StoreError(f"cannot use the broker's files: {error}") from error
        except (ValueError, KeyError, TypeError) as error:
            raise ControlError("answer_invalid", f"{self._url}: {error!r}") from error

    def _client(self, timeout_seconds: float) -> ControlClient:
        pem = (self._directory / AUTHORITY_FILE).read_text("ascii")
        return ControlClient(self._url, authority_pem=pem, timeout_seconds=timeout_seconds)

    def _credential(self) -> dict[str, object]:
        certificate = (self._directory / CERTIFICATE_FILE).read_text("ascii")
        return {"request": self._request, "certificate": certificate}

    def _fetch_certificate(self, client: ControlClient) -> None:
        certificate, authority, static, revocations, _ = self._files
        body = self._credential()
        if static.exists():
            body["expelled_digest"] = names_digest(_expelled_in(static.read_text("utf-8")))
        answer = client.request_as_node("/broker-renewals", body, RIGHTS_BYTES_MAX)
        if install_renewal(answer, certificate, authority):
            get_logger().info("certificate_renewed", file=str(certificate))
        if answer["expelled"] is not None:
            expelled = TypeAdapter(list[Name]).validate_python(answer["expelled"])
            rewrite(static, _with_expelled(static.read_text("utf-8"), expelled))
        if self._acl is None and revocations.exists():
            pem = client.ask("GET", "/authority/revocations").text
            rewrite(revocations, verified_revocations(pem, authority))

    def _fetch_rights(self, client: ControlClient, acl: AclFolder, seconds: float) -> None:
        asked = {"gateways": self._gateways, "known": acl.known(time.monotonic())}
        body = self._credential() | asked | {"wait_seconds": seconds}
        files = client.request_as_node("/broker-rights", body, RIGHTS_BYTES_MAX)["files"]
        if files is not None:
            acl.install(TypeAdapter(AclFiles).validate_python(files), time.monotonic())
            get_logger().info("rights_installed", digest=files["digest"])

    def _reload_changed(self) -> None:
        files = [path.read_bytes() for path in self._files if path.exists()]
        if files != self._loaded:
            self._reload()
            self._loaded = files


def _copy_credential(source: Path, directory: Path) -> None:
    """Copy key and certificates, unless the folder has that key: its certificate may be newer."""
    read_key(source / KEY_FILE)
    try:
        key = directory / KEY_FILE
        if not key.exists() or key.read_bytes() != (source / KEY_FILE).read_bytes():
            for name in (AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE):
                rewrite(directory / name, (source / name).read_text("ascii"))
    except (OSError, UnicodeError) as error:
        raise StoreError(f"cannot copy the broker's credential from {source}: {error}") from error


def names_digest(names: Iterable[str]) -> str:
    """Return the SHA-256 of a set of node names, in hexadecimal."""
    return hashlib.sha256(" ".join(sorted(names)).encode()).hexdigest()


def _expelled_in(acl: str) -> list[str]:
    return re.findall(r"^user (.+)$", "".join(_BLOCK.findall(acl)), re.MULTILINE)


def _with_expelled(acl: str, names: Iterable[str]) -> str:
    rules = "".join(f"user {name}\ntopic deny #\n" for name in names)
    return f"{_BLOCK.sub('', acl).rstrip()}\n\n{_BEGIN}{rules}{_END}"


def reload_broker(directory: Path, command: Sequence[str] | None, *, watches: bool) -> None:
    """Reload the broker of a folder until it confirms that: with the operator's ``command``,
    through the entry point of a broker that ``watches`` its files, or else with SIGHUP.

    Raises:
        TransportError: the broker was not reloaded.
        StoreError: the request for its entry point cannot be written.
    """
    if watches:
        if (file := directory / REQUEST_FILE).exists():
            reload_until_confirmed(directory, lambda: rewrite(file, str(time.time_ns())))
    elif not command:
        reload_until_confirmed(directory, partial(signal_mosquitto, directory))
    elif any(_mosquittos()):
        reload_until_confirmed(directory, partial(run_reload, command))
    else:  # Another kind of broker, or one on another machine, may never open these files.
        run_reload(command)
        get_logger().warning("reload_not_confirmed", error="no Mosquitto runs on this machine")


def signal_mosquitto(directory: Path) -> None:
    """Send SIGHUP to the Mosquitto whose configuration file is in a folder.

    Raises:
        TransportError: there is none that this user may signal.
    """
    num_signalled = 0
    for process in _mosquittos():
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


def _mosquittos() -> Iterator[Path]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has ended.
            if (process / "comm").read_bytes() == b"mosquitto\n":
                yield process


def _configuration_folder(process: Path) -> Path | None:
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
