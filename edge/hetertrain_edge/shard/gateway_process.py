"""One of a shard's gateways as the shard sees it: started, restarted with backoff, and stopped."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from hetertrain_core.base.child_process import ChildProcess, Function
from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.check_in import GatewayFigures
from hetertrain_core.protocol.exchanges.shards import CellPresence
from hetertrain_core.protocol.frames import pack
from hetertrain_edge.shard_contract import CHECK_IN, DRAINING, OWES_NEWS

HUNG_SECONDS, START_SECONDS = 60.0, 600.0
"""A gateway that is silent for so long is killed. At its start it reads its whole backlog."""
Run = Callable[[dict[str, Any], Connection], None]


class ShardGateway:
    """The cell's main thread owns it."""

    def __init__(self, job: str, run: Run, log: Logger, now: float) -> None:
        self.figures = GatewayFigures(job=job)
        self.has_reported = False
        self.is_draining = False
        """It has confirmed that it takes no more updates."""
        self.wants_check_in = False
        """The cell resets it."""
        self.wanted_at = self.busy_at = now
        """Since when there is to be one, and when it last had a vehicle."""
        self._child = ChildProcess("gateway", log.bind(job=job), self._launch)
        self._run, self._settings = run, dict[str, Any]()
        self._told: CellPresence | None = None

    @property
    def has_ended(self) -> bool:
        """Whether it was stopped, and is gone."""
        return self._child.is_stopping and self._child.process is None

    def start(self, settings: dict[str, Any], now: float) -> None:
        """Start it, unless it runs or it is too soon after a failure."""
        if self._child.process is None:
            self._settings = settings
            self._child.poll(now)

    def _launch(self) -> Function:
        self._told, self._child.kill_at = None, self._child.started_at + START_SECONDS
        return Function(partial(self._run, self._settings))

    def stop(self, now: float) -> None:
        """Ask it to end; ``poll`` kills it if it does not."""
        self._child.terminate(now)

    def poll(self, presence: CellPresence, now: float) -> None:
        """Tell it what to say to its vehicles, take its figures, and notice its end."""
        if self._child.process is None:
            return
        pipe = self._child.process.pipe
        with suppress(OSError, EOFError):
            if presence != self._told:
                pipe.send_bytes(pack(presence))
                self._told = presence
            while pipe.poll():
                self._on_message(pipe.recv_bytes(), now)
        self._child.poll(now)
        if self._child.process is None:
            self.is_draining = False
            self.figures = self.figures.model_copy(update={"is_up": False, "sessions": 0})

    def _on_message(self, said: bytes, now: float) -> None:
        self.figures = GatewayFigures.model_validate_json(said[1:])
        self.has_reported, self.is_draining = True, bool(said[0] & DRAINING)
        self.wants_check_in |= bool(said[0] & CHECK_IN)
        if self.figures.sessions or said[0] & OWES_NEWS:
            self.busy_at = now
        if not self._child.is_stopping:
            self._child.kill_at = now + HUNG_SECONDS
