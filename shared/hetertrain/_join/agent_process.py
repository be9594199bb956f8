"""The agent of a session (``client``): a process of its own, whose log explains how it ended."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import IO

from pydantic import SecretStr

from hetertrain_core.base.config import PREFIX, SECRET_WORDS, flag_name
from hetertrain_core.base.errors import AgentError, SettingsError

END_SECONDS = 15.0
"""How long the agent may take to end before it is killed."""
LAST_WORDS_BYTES = 2000
LOG_BYTES_MAX = 1 << 20
"""Of the unnamed log; one that the user names is theirs to rotate."""


class AgentProcess:
    """The agent of a session."""

    def __init__(
        self,
        job: str,
        config: Path | str | None,
        log: Path | str | None,
        settings: Mapping[str, object],
    ) -> None:
        self._arguments = ["--job", job]
        if config is not None:
            self._arguments += ["--config", str(config)]
        self._secrets: dict[str, str] = {}
        for name, value in settings.items():
            if name.endswith(SECRET_WORDS) and value is not None:
                text = value.get_secret_value() if isinstance(value, SecretStr) else str(value)
                self._secrets[f"{PREFIX}VEHICLE_{name}".upper()] = text
            else:
                self._arguments += _flags(name, value)
        self._log_path = log
        self._log: IO[bytes] | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> Connection:
        """Start it; return the trainer's end of its pipe.

        Raises:
            SettingsError: the log cannot be opened.
        """
        if self._process is not None:
            raise AgentError("a session cannot be reused: join again")
        self._log, level = self._open_log()
        ours, theirs = Pipe()
        command = [sys.executable, "-P", "-m", "hetertrain", "vehicle", "--log-level", level]
        command += ["--trainer-fd", str(theirs.fileno()), *self._arguments]
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603  # ours
                command,
                pass_fds=(theirs.fileno(),),
                env=os.environ | self._secrets,
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                # Ctrl-C is for the loop, which then ends the agent.
                start_new_session=True,
            )
        return ours

    def _open_log(self) -> tuple[IO[bytes], str]:
        """Return where the agent logs to, and what; without a file only what explains its end."""
        if self._log_path is None:
            return tempfile.TemporaryFile("a+b"), "warning"
        try:
            return Path(self._log_path).open("a+b"), "info"
        except OSError as error:
            raise SettingsError(f"cannot open agent_log {self._log_path}: {error}") from error

    @property
    def is_alive(self) -> bool:
        """Whether it runs."""
        return self._process is not None and self._process.poll() is None

    def wait(self, seconds: float) -> None:
        """Wait for its end, but no longer than this."""
        if self._process is not None:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(seconds)

    def error(self) -> AgentError:
        """Return what its end means."""
        self.wait(END_SECONDS)
        code = None if self._process is None else self._process.poll()
        how = "closed its pipe" if code is None else f"ended with exit code {code}"
        return AgentError(f"the agent {how}: {self.last_line()}", code, self.last_words())

    def last_line(self) -> str:
        """Return the last line of its log."""
        words = self.last_words()
        return words.splitlines()[-1] if words else "nothing"

    def last_words(self) -> str:
        """Return the end of its log."""
        if self._log is None:
            return ""
        size = os.fstat(self._log.fileno()).st_size
        tail = os.pread(self._log.fileno(), LAST_WORDS_BYTES, max(0, size - LAST_WORDS_BYTES))
        return tail.decode(errors="replace").strip()

    def trim_log(self) -> None:
        """Cut the unnamed log down to its last words, if it is over its bound."""
        if self._log is not None and self._log_path is None:
            with suppress(OSError):
                if os.fstat(descriptor := self._log.fileno()).st_size > LOG_BYTES_MAX:
                    words = self.last_words()
                    os.ftruncate(descriptor, 0)
                    os.lseek(descriptor, 0, os.SEEK_SET)  # The agent shares this position.
                    os.write(descriptor, f"{words}\n".encode())

    def ask_to_end(self) -> None:
        """Have it end once it has taken what was published."""
        if self._process is not None:
            self._process.terminate()

    def stop(self, seconds: float) -> None:
        """Wait for the end that it was asked for, and kill it where that takes longer."""
        if self._process is None or self._log is None:
            return
        try:
            self.wait(seconds)
        finally:
            if self.is_alive:
                self._process.kill()
                self.wait(END_SECONDS)
            self._log.close()


def _flags(name: str, value: object) -> list[str]:
    """Return a setting as the agent's command line has it."""
    flag = flag_name(name)
    match value:
        case None:
            return []
        case bool():
            return [flag if value else flag.replace("--", "--no-", 1)]
        case Mapping():
            return [f"{flag}={key}={each}" for key, each in value.items()]
        case list() | tuple():
            return [f"{flag}={each}" for each in value]
        case _:
            return [f"{flag}={value}"]
