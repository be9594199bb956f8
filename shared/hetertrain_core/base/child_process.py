"""Supervises a child process of cloud, gateway or cell: starts it, restarts it with exponential
backoff, and stops it. Times are monotonic seconds, which the owner passes in.
"""

import multiprocessing
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from multiprocessing.connection import Connection
from typing import Any, Self

from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import RetryDelay

STOP_SECONDS = 15.0
"""From SIGTERM to SIGKILL."""


class Program(subprocess.Popen[str]):
    """Another program, which does not get our settings; ``options`` are those of ``Popen``."""

    def __init__(self, command: Sequence[str], **options: Any) -> None:
        environment = {k: v for k, v in os.environ.items() if not k.startswith("HETERTRAIN_")}
        super().__init__(command, env=environment, errors="replace", **options)

    def close(self) -> None:
        """Free what is left of it after its end."""
        if self.stdin is not None:
            self.stdin.close()


class Function:
    """A function in a new interpreter, with the methods of a ``Program``. Its argument is the other
    end of ``pipe``. Only one that is no daemon may use ``multiprocessing`` itself.
    """

    def __init__(self, target: Callable[[Connection], object], *, is_daemon: bool = True) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(target=target, args=(theirs,), daemon=is_daemon)
        with theirs:
            self._process.start()
        self.pid = self._process.pid
        self.terminate, self.kill = self._process.terminate, self._process.kill
        self.wait = self._process.join

    def poll(self) -> int | None:
        """Return its exit code; None: it runs."""
        return self._process.exitcode

    def close(self) -> None:
        """Free what is left of it after its end."""
        self.pipe.close()
        self._process.close()


class ChildProcess[P: Program | Function]:
    """One child through all its restarts; one thread owns it. It runs within a ``with`` block, or
    from the first ``poll`` to ``stop``.
    """

    def __init__(
        self,
        name: str,
        log: Logger,
        launch: Callable[[], P],
        explain: Callable[[P], str] = lambda _: "",
    ) -> None:
        """``launch`` starts the process, or raises ``HetertrainError`` or ``OSError``. ``explain``
        says why one has ended; empty: only its exit code is known.
        """
        self.launch, self._explain = launch, explain
        self.process: P | None = None
        """Also one that has ended, until ``poll`` notices that."""
        self.exit_code: int | None = None
        """Of the last one that has ended."""
        self.exit_reason = ""
        """Why the last process has ended."""
        self.started_at, self.kill_at = 0.0, inf
        self.delay, self.is_stopping = RetryDelay(), False
        self._log, self._retry_at = log.bind(process=name), -inf

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def is_running(self) -> bool:
        """Whether its process lives."""
        return self.process is not None and self.process.poll() is None

    def start(self, now: float | None = None) -> None:
        """Start it unless it runs; raise what ``launch`` raises."""
        if not self.is_running:
            self._release()
            self.started_at, self.is_stopping = time.monotonic() if now is None else now, False
            self.process = self.launch()
            self._log.info("process_started", pid=self.process.pid)

    def poll(self, now: float) -> str:
        """Notice its end, restart it when that is due, and kill it at ``kill_at``. Return why it
        has failed, once.
        """
        if self.process is None:
            try:
                if not self.is_stopping and now >= self._retry_at:
                    self.start(now)
            except (HetertrainError, OSError) as error:
                return self._note_failure(str(error), now)
        elif (code := self.process.poll()) is not None:
            reason = self._explain(self.process) or f"the process ended with code {code}"
            self.exit_reason = reason
            self._release()
            return "" if self.is_stopping else self._note_failure(reason, now)
        elif now >= self.kill_at:
            self._log.error("process_killed")
            self.process.kill()
        return ""

    def terminate(self, now: float, seconds: float | None = None) -> None:
        """Ask it to end, without waiting; ``poll`` kills it after ``seconds``, by default
        ``STOP_SECONDS``.
        """
        if self.process is not None and not self.is_stopping:
            self.process.terminate()
            self.kill_at = now + (STOP_SECONDS if seconds is None else seconds)
        self.is_stopping = True

    def expect_end(self, deadline: float) -> None:
        """Let the process end by itself, without a restart; ``poll`` kills it at ``deadline``."""
        self.kill_at, self.is_stopping = deadline, True

    def stop(self) -> None:
        """End it, and wait for that."""
        self.terminate(0.0)
        for _ in range(2):  # The first round kills it if need be.
            if self.process is not None:
                with suppress(subprocess.TimeoutExpired):
                    self.process.wait(STOP_SECONDS)
                ChildProcess.poll(self, inf)

    def _release(self) -> None:
        process, self.process, self.kill_at = self.process, None, inf
        if process is not None and (code := process.poll()) is not None:
            self.exit_code = code
            process.close()

    def _note_failure(self, reason: str, now: float) -> str:
        seconds = self.delay.failed(now - self.started_at)
        self._retry_at = now + seconds
        self._log.error("process_failed", reason=reason, restart_seconds=seconds)
        return reason
