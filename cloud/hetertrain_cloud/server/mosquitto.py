"""The managed broker: a Mosquitto that the cloud configures, starts, restarts and reloads."""

from __future__ import annotations

import ctypes
import os
import resource
import shutil
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import IO

from sqlalchemy.exc import SQLAlchemyError

from hetertrain.core.retry import RetryDelay
from hetertrain.errors import HetertrainError, SettingsError, TransportError
from hetertrain.identity.acl_folder import AclFolder
from hetertrain.identity.security import write_private
from hetertrain.logging import get_logger
from hetertrain_cloud.control.authority import Authority, write_broker_files, write_server
from hetertrain_cloud.control.broker.acl_source import AclSource
from hetertrain_cloud.control.database import Database
from hetertrain_cloud.control.settings import CloudSettings

FOLDER = "managed-broker"
"""In the state directory."""
START_SECONDS, STOP_SECONDS, RENEWAL_SECONDS = 60.0, 15.0, 60.0
OPEN_FILES_MAX = 1 << 20
_SET_PARENT_DEATH_SIGNAL = 1
_HARMLESS = "Warning: ACL pattern"
"""At each reload, about each pattern without %u: those of the jobs that are open to all."""
OPTIONS = """\
cafile authority.crt
certfile broker.crt
keyfile broker.key
crlfile revocations.pem
tls_version tlsv1.2
require_certificate true
use_identity_as_username true
allow_anonymous false
acl_file acl
plugin mosquitto_dynamic_security.so
plugin_opt_config_file sessions.json
set_tcp_nodelay true
max_packet_size 262144
max_queued_messages 1000000
max_queued_bytes 67108864
max_inflight_messages 100
persistent_client_expiration 1d
persistence false
"""
"""Those of broker_cfg/mosquitto.conf, which gives the reasons."""
_LOGGING = "log_timestamp false\nlog_type error\nlog_type warning\nlog_type information\n"


class ManagedMosquitto:
    """A broker for the time of a ``with`` block. Use it in the main thread: it ends with the
    thread that started it, even if that is killed.
    """

    def __init__(
        self,
        settings: CloudSettings,
        authority: Authority,
        database: Database,
        now: Callable[[], datetime],
    ) -> None:
        """Find the program.

        Raises:
            SettingsError: Mosquitto is not installed.
        """
        path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/usr/local/sbin"])
        program = shutil.which("mosquitto", path=path)
        if program is None:
            raise SettingsError(
                "the managed broker needs Mosquitto 2: install it, as with apt install mosquitto"
            )
        self._program = os.path.abspath(program)  # noqa: PTH100  # It starts in another folder.
        self._settings, self._authority, self._now = settings, authority, now
        self._folder = settings.state_directory / FOLDER
        hosts = (*settings.host_names, settings.advertised_host, settings.broker_host)
        self._hosts = tuple(dict.fromkeys(filter(None, hosts)))
        self._log = get_logger(part="broker")
        self._process: subprocess.Popen[str] | None = None
        self._rights, self._acl = AclSource(database, authority, now), AclFolder(self._folder)
        self._delay = RetryDelay()
        self._started_at = self._retry_at = self._renews_at = 0.0

    def __enter__(self) -> ManagedMosquitto:
        self._start(time.monotonic())
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def look(self, moment: float) -> None:
        """Restart it with exponential backoff if it has ended, and keep its files current."""
        try:
            if self._process is None:
                if moment >= self._retry_at:
                    self._start(moment)
            elif (code := self._process.poll()) is not None:
                self._process = None
                raise TransportError(f"Mosquitto ended with code {code}")
            elif moment >= self._renews_at:
                self._renews_at = moment + RENEWAL_SECONDS
                if write_server(self._authority, self._folder, "broker", self._hosts, self._now()):
                    self._process.send_signal(signal.SIGHUP)
                    self._log.info("certificate_renewed", file=str(self._folder / "broker.crt"))
            if self._process is not None and self._install_rights(moment):
                self._process.send_signal(signal.SIGHUP)
        except (HetertrainError, OSError) as error:
            self._log.error("broker_failed", error=str(error))
            self._retry_at = moment + self._delay.failed(moment - self._started_at)

    def _install_rights(self, moment: float) -> bool:
        """Write the access rights if they have changed and a reload is due; return whether."""
        if moment < self._acl.urgent_at:
            return False
        try:
            files = self._rights.files(self._acl.known(moment))
        except SQLAlchemyError as error:  # The broker goes on with the rights that it has.
            self._log.error("rights_not_read", error=type(error).__name__)
            return False
        if files is not None:
            self._acl.install(files, moment)
        return files is not None

    def _start(self, moment: float) -> None:
        self._started_at, settings = moment, self._settings
        write_broker_files(self._authority, self._folder, self._hosts, self._now())
        self._acl = AclFolder(self._folder)  # Expired rights were just set aside, if any.
        self._install_rights(moment)
        # Started by root it would become the user mosquitto, who cannot read its key.
        user = "user root\n" if os.geteuid() == 0 else ""
        listener = f"listener {settings.broker_port} {settings.listen_host}\n"
        text = f"# hetertrain cloud rewrites this file.\n{user}{listener}{OPTIONS}{_LOGGING}"
        write_private(self._folder / "mosquitto.conf", text.encode())
        raise_open_files_limit()  # It inherits ours, and needs a file for each session.
        prctl = ctypes.CDLL(None).prctl
        process = self._process = subprocess.Popen(  # noqa: S603  # our own file
            [self._program, "-c", "mosquitto.conf"],
            cwd=self._folder,
            env={k: v for k, v in os.environ.items() if not k.startswith("HETERTRAIN_")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,  # After Ctrl-C it must outlast the aggregators.
            preexec_fn=lambda: prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGTERM, 0, 0, 0),  # noqa: PLW1509  # one system call
        )
        said, is_decided = deque[str](maxlen=3), threading.Event()
        arguments = (process.stdout, said, is_decided)
        threading.Thread(target=self._relay, args=arguments, name="broker-log", daemon=True).start()
        is_decided.wait(START_SECONDS)
        if not any(map(_says_running, tuple(said))):
            self._stop()
            raise TransportError(
                f"Mosquitto did not start on {settings.listen_host}:{settings.broker_port} (see "
                f"--listen-host and --broker-port): {' '.join(said) or 'it said nothing'}"
            )
        self._log.info("process_started", process="mosquitto", pid=process.pid)

    def _relay(self, output: IO[str], said: deque[str], is_decided: threading.Event) -> None:
        """Log what it prints; keep the last lines until it runs or has ended."""
        with output:
            for line in map(str.strip, output):
                if line.startswith(_HARMLESS):
                    continue
                self._log.info("broker_said", text=line)
                if not is_decided.is_set():
                    said.append(line)
                if _says_running(line):
                    is_decided.set()
        is_decided.set()

    def _stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            for end in (process.terminate, process.kill):
                end()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(STOP_SECONDS)


def raise_open_files_limit() -> int:
    """Raise this process's limit of open files, often 1,024, as far as allowed; return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(soft, wanted)


def _says_running(line: str) -> bool:
    # An open port proves nothing: it may be another program's.
    return line.startswith("mosquitto version") and line.endswith(" running")
