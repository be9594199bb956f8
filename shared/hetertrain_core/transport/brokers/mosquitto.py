"""A Mosquitto as a child process: started, restarted with backoff, reloaded and stopped."""

import ctypes
import os
import re
import resource
import shutil
import signal
import subprocess
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path

from hetertrain_core.base.child_process import ChildProcess, Program
from hetertrain_core.base.errors import SettingsError, StoreError, TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.transport.brokers import apparmor
from hetertrain_core.transport.brokers.reload import Reload

START_SECONDS = 60.0
OPEN_FILES_MAX = 1 << 20
TLS_OPTIONS = """\
tls_version tlsv1.2
require_certificate true
use_identity_as_username true
allow_anonymous false
"""
LIMIT_OPTIONS = """\
set_tcp_nodelay true
max_packet_size 262144
max_queued_messages 1000000
max_queued_bytes 67108864
max_inflight_messages 100
persistent_client_expiration 1h
persistence false
"""
"""Both are those of broker_cfg/mosquitto.conf, which gives the reasons."""
PLUGIN_OPTIONS = """\
plugin mosquitto_dynamic_security.so
plugin_opt_config_file sessions.json
"""
"""The dynamic security plugin beside an ACL file: only to end sessions, which an ACL cannot."""
PLUGIN_TOPIC = "$CONTROL/dynamic-security/v1"
_LOGGING = "log_timestamp false\n" + "".join(
    f"log_type {level}\n" for level in ("error", "warning", "notice", "information")
)
_SET_PARENT_DEATH_SIGNAL = 1
_UNLOGGED = re.compile(
    r"Warning: ACL pattern|.*\b([Cc]lient|[Cc]onnection from|PUBLISH for) "
    r"|OpenSSL Error.*unexpected eof while reading"
)
"""Each reload warns of the patterns without %u, which are those of the jobs that are open to all.
Lines about connections are many, and whoever knows a client id can end that client's session.
OpenSSL 3 reports an error for each connection that is merely cut, as a vehicle's often is."""
_CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)
_LOOPBACKS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  # binds nothing


def local_host(listen_host: str) -> str:
    """Return where this machine reaches what listens on an address."""
    return _LOOPBACKS.get(listen_host, listen_host)


def raise_open_files_limit(most: int = OPEN_FILES_MAX) -> int:
    """Raise this process's limit of open files, often 1,024, towards ``most``; return the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = most if hard == resource.RLIM_INFINITY else min(hard, most)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(soft, wanted)


def find_mosquitto() -> str | None:
    """Return the path of the program, or None if it is not installed."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/usr/local/sbin"])
    return shutil.which("mosquitto", path=path)


class Mosquitto(ChildProcess[Program]):
    """Use it in the main thread: it ends with the thread that started it, even a killed one."""

    def __init__(
        self, folder: Path, host: str, port: int, prepare: Callable[[float], str], port_flag: str
    ) -> None:
        """Find the program. Before each start, ``prepare`` writes its files into ``folder`` and
        returns its options; ``port_flag`` is named if it does not start.

        Raises:
            SettingsError: Mosquitto is not installed.
        """
        program = find_mosquitto()
        if program is None:
            raise SettingsError(
                "the managed broker needs Mosquitto 2: install it, as with apt install mosquitto"
            )
        self._program = os.path.abspath(program)  # noqa: PTH100  # It starts in another folder.
        self._folder, self._host, self._port = folder, host, port
        self._prepare, self._port_flag = prepare, port_flag
        self._reload: Reload | None = None
        super().__init__("mosquitto", get_logger(part="broker"), self._launch, self._why_ended)

    @property
    def is_reloading(self) -> bool:
        """Whether it has yet to confirm the last ``reload``."""
        return self._reload is not None

    def reload(self) -> None:
        """Have it read its certificate and access rights again; ``poll`` asks until it has."""
        self._end_reload()
        if self.process is not None:
            self._reload = Reload(self._folder, self._signal)
            self._reload.poll()

    def poll(self, now: float) -> str:
        """Restart it with backoff if it has ended, and repeat a reload that it has missed."""
        failure = super().poll(now)
        if self._reload is not None and self._reload.poll():
            self._end_reload()
        return failure

    def _release(self) -> None:
        self._end_reload()  # The next process reads the files when it starts.
        super()._release()

    def _end_reload(self) -> None:
        if self._reload is not None:
            self._reload.close()
        self._reload = None

    def _signal(self) -> None:
        assert self.process is not None, "a reload ends with its process"
        self.process.send_signal(signal.SIGHUP)

    def _why_ended(self, process: Program) -> str:
        """Describe a crash; empty: there was none."""
        if -process.returncode not in _CRASHES:
            return ""
        return f"Mosquitto crashed with {signal.Signals(-process.returncode).name}"

    def _launch(self) -> Program:
        """Start it, and wait until it runs.

        Raises:
            TransportError: it does not.
            StoreError: its files cannot be written.
        """
        file = self._folder / "mosquitto.conf"
        # Started by root it would become the user mosquitto, who cannot read its key.
        user = "user root\n" if os.geteuid() == 0 else ""
        listener = f"listener {self._port} {self._host}\n"
        options = self._prepare(self.started_at)
        text = f"# Rewritten at each start.\n{user}{listener}{options}{_LOGGING}"
        try:
            file.write_text(text, encoding="utf-8")
        except OSError as error:
            raise StoreError(f"cannot write {file}: {error}") from error
        raise_open_files_limit()  # It inherits ours, and needs a file for each session.
        prctl = ctypes.CDLL(None).prctl
        process = Program(
            [self._program, "-c", file.name],
            cwd=self._folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # After Ctrl-C it must outlast its clients.
            preexec_fn=lambda: prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGTERM, 0, 0, 0),
        )
        said, is_decided = deque[str](maxlen=8), threading.Event()
        arguments = (process, said, is_decided)
        threading.Thread(target=self._relay, args=arguments, name="broker-log", daemon=True).start()
        is_decided.wait(START_SECONDS)
        if not any(map(_says_running, tuple(said))):
            process.kill()
            process.wait()
            if advice := apparmor.remedy(text := " ".join(said), self._folder, options):
                raise TransportError(f"Mosquitto cannot read its files: {text} {advice}")
            raise TransportError(
                f"Mosquitto did not start on {self._host}:{self._port} (see --listen-host and "
                f"{self._port_flag}): {' '.join(said) or 'it said nothing'}"
            )
        return process

    def _relay(self, process: Program, said: deque[str], is_decided: threading.Event) -> None:
        """Log what it prints; keep the last lines until it runs or has ended."""
        assert process.stdout is not None, "it writes to a pipe"
        with process.stdout as output:
            for line in map(str.strip, output):
                if _UNLOGGED.match(line):
                    continue
                self._log.info("broker_output", text=line)
                if not is_decided.is_set():
                    said.append(line)
                if _says_running(line):
                    is_decided.set()
        is_decided.set()


def _says_running(line: str) -> bool:
    # An open port proves nothing: it may be another program's.
    return line.startswith("mosquitto version") and line.endswith(" running")
