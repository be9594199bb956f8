"""One of a cell's gateways as the cell sees it: started, restarted with backoff, and stopped."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from contextlib import suppress
from math import inf
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from hetertrain.core.frames import pack
from hetertrain.core.retry import RetryDelay
from hetertrain.identity.check_in import GatewayFigures
from hetertrain.logging import Logger
from hetertrain.wire.cells import CellPresence

HUNG_SECONDS, START_SECONDS = 60.0, 600.0
"""A gateway that is silent for so long is killed. At its start it reads its whole backlog."""
STOP_SECONDS = 15.0
Run = Callable[[dict[str, Any], Connection], None]


class GatewayProcess:
    """The cell's main thread owns it."""

    def __init__(self, job: str, run: Run, log: Logger, now: float) -> None:
        self.figures = GatewayFigures(job=job)
        self.has_reported = False
        self.is_draining = False
        """It has confirmed that it takes no more updates."""
        self.wanted_at = self.busy_at = now
        """Since when there is to be one, and when it last had a vehicle."""
        self._run, self._log = run, log.bind(job=job)
        self._child: tuple[BaseProcess, Connection] | None = None
        self._told: CellPresence | None = None
        self._delay = RetryDelay()
        self._started_at = self._retry_at = now
        self._kill_at = inf
        self.is_stopping = False

    @property
    def has_ended(self) -> bool:
        """Whether it was stopped, and is gone."""
        return self.is_stopping and self._child is None

    def start(self, settings: dict[str, Any], now: float) -> None:
        """Start it, unless it runs or it is too soon after a failure."""
        if self._child is not None or self.is_stopping or now < self._retry_at:
            return
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        process = context.Process(target=self._run, args=(settings, theirs), daemon=True)
        with theirs:
            process.start()
        self._child, self._told = (process, ours), None
        self._started_at, self._kill_at = now, now + START_SECONDS
        self._log.info("process_started", process=settings["node"], pid=process.pid)

    def stop(self, now: float) -> None:
        """Ask it to end; ``look`` kills it if it does not."""
        if not self.is_stopping and self._child is not None:
            self._child[0].terminate()
            self._kill_at = now + STOP_SECONDS
        self.is_stopping = True

    def look(self, presence: CellPresence, now: float) -> None:
        """Tell it what to say to its vehicles, take its figures, and notice its end."""
        if self._child is None:
            return
        process, pipe = self._child
        with suppress(OSError, EOFError):
            if presence != self._told:
                pipe.send_bytes(pack(presence))
                self._told = presence
            while pipe.poll():
                self._take(pipe.recv_bytes(), now)
        if process.exitcode is None:
            if now >= self._kill_at:
                self._log.error("gateway_hung")
                process.kill()
            return
        pipe.close()
        self._child, self.is_draining = None, False
        self.figures = self.figures.model_copy(update={"is_up": False, "sessions": 0})
        if not self.is_stopping:
            self._log.error("gateway_ended", code=process.exitcode)
            self._retry_at = now + self._delay.failed(now - self._started_at)

    def _take(self, said: bytes, now: float) -> None:
        self.figures = GatewayFigures.model_validate_json(said[1:])
        self.has_reported, self.is_draining = True, bool(said[0])
        if self.figures.sessions:
            self.busy_at = now
        if not self.is_stopping:
            self._kill_at = now + HUNG_SECONDS
