"""Keeps the heartbeats that the cloud has not acknowledged in a file, over a gateway's restarts."""

from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path

import msgpack

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.exchanges.cell_status import Relayed, compressed, expanded
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.model_cache import WriteFile
from hetertrain_edge.relay.cell_report import CellReport
from hetertrain_edge.relay.interface import Relay

FILE = "statuses"
"""It holds a msgpack array: the time of writing, and then the payloads of a report."""
ENTRIES_PER_SECOND = 200
"""A long list is rewritten less often, to spare the flash memory."""
RETRY_SECONDS = 30.0


class SavedStatuses(Relay):
    """One report's file; the thread that owns the report owns it too."""

    def __init__(
        self,
        report: CellReport,
        directory: Path,
        wall_seconds: Callable[[], float],
        writer: WriteFile,
        log: Logger,
    ) -> None:
        """``wall_seconds`` returns the seconds since 1970."""
        self._report, self._path = report, directory / FILE
        self._wall_seconds, self._writer, self._log = wall_seconds, writer, log
        self._due_at = -inf
        self._is_empty = not self._path.exists()

    def recover(self, now: float) -> None:
        """Give the report what was saved. Damage is logged, and vehicles repeat their verdicts."""
        try:
            saved_at, *payloads = msgpack.unpackb(self._path.read_bytes())
            for payload in payloads:
                self._report.restore(
                    expanded(payload), now - max(0, self._wall_seconds() - saved_at)
                )
        except FileNotFoundError:
            pass
        except (OSError, FrameError, ValueError, TypeError) as error:
            self._log.error("statuses_not_read", file=str(self._path), error=str(error))

    def tick(self, now: float) -> None:
        """Rewrite the file if that is due."""
        if self._report.must_save and now >= self._due_at:
            self.close(now)
        self.wakes_at = self._due_at if self._report.must_save else inf

    def close(self, now: float) -> None:
        """Rewrite the file."""
        self._report.must_save = False
        entries, saved_at = self._report.unacknowledged(now), self._wall_seconds()
        if entries or not self._is_empty:
            self._due_at, self._is_empty = inf, False
            self._writer(lambda: self._write(entries, saved_at, now), now)

    def _write(self, entries: Sequence[Relayed], saved_at: float, now: float) -> None:
        try:
            write_whole(self._path, (msgpack.packb([saved_at, *compressed(entries)]),))
        except StoreError as error:
            self._log.error("statuses_not_saved", error=str(error))
            self._report.must_save, self._due_at = True, now + RETRY_SECONDS
        else:
            self._is_empty, self._due_at = (
                not entries,
                now + len(entries) / ENTRIES_PER_SECOND,
            )
