"""How much has crossed a gateway's link to the cloud in this calendar month, over its restarts."""

from datetime import datetime
from pathlib import Path

from hetertrain_core.base.logging import Logger
from hetertrain_core.storage.counts import MONTH, CountsFile, turn_to
from hetertrain_core.storage.records import RecordFile
from hetertrain_core.storage.store import Store


class MonthTraffic:
    """Counts bytes by month; one thread owns it."""

    def __init__(self, directory: Path, log: Logger) -> None:
        """Go on from the count in ``directory``."""
        self._file = CountsFile(RecordFile[dict[str, int]]("traffic.json", {}), directory, log)
        self._months = self._file.load()
        self._counted = 0

    @property
    def num_bytes(self) -> int:
        """Of this month."""
        return next(reversed(self._months.values()), 0)

    def count(self, total_bytes: int, wall: datetime) -> None:
        """Take the bytes that the link has carried since the gateway's start, at local time
        ``wall``.
        """
        turn_to(wall, MONTH, self._months, 0)
        self._months[next(reversed(self._months))] += total_bytes - self._counted
        self._counted = total_bytes

    def save(self, now: float, store: Store | None = None) -> None:
        """Keep the count, as ``CountsFile.save`` does."""
        self._file.save(self._months, now, store)
