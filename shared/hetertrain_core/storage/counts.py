"""Counts that a part keeps over its restarts, in a small JSON file beside its store: by month and
day of the machine's own clock.

A board without a battery starts with some old date until the network tells the time. So the last
few months and days keep their counts, a clock that jumps gives nothing away, and one that is not
set (before ``CLOCK_SET``) begins no new month and no new day.
"""

from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.records import RecordFile
from hetertrain_core.storage.store import Store

SAVE_SECONDS = 60.0
"""How much of the counts a power cut may lose: a shorter time would wear the flash out."""

CLOCK_SET = datetime(2026, 1, 1)  # local time, as an owner's months are
PERIODS_MAX = 8
"""This many months or days keep their counts: those that the clock showed last."""
MONTH, DAY = "%Y-%m", "%Y-%m-%d"


def turn_to[Count](wall: datetime, period: str, counts: dict[str, Count], new: Count) -> None:
    """Make the month or day that the clock shows the last one in ``counts``, with the count that it
    has already, or a ``new`` one.
    """
    if wall >= CLOCK_SET or not counts:
        name = wall.strftime(period)
        counts[name] = counts.pop(name, new)
        if len(counts) > PERIODS_MAX:
            del counts[next(iter(counts))]


class CountsFile[T]:
    """The file of one kind of counts; one thread owns it."""

    def __init__(self, record: RecordFile[T], folder: Path, log: Logger) -> None:
        self._record, self._path, self._log = record, folder / record.name, log
        self._saved = b""
        self._is_queued = False
        """Whether a write waits for the disk. It takes the newest counts, so one is enough."""
        self._save_at: float | None = None

    def load(self) -> T:
        """Return the saved counts. If they cannot be read, counting begins again, and the log says
        so.
        """
        try:
            return self._record.read(self._path.parent)
        except StoreError as error:
            self._log.error("counts_damaged", file=str(self._path), error=str(error)[:200])
            with suppress(OSError):  # The next save would overwrite it.
                self._path.replace(self._path.with_name(f"{self._path.name}.damaged"))
            return self._record.default

    def save(
        self, counts: T, now: float, store: Store | None = None, *, is_urgent: bool = False
    ) -> None:
        """Write the counts, if they have changed and it is time or urgent: beside a ``store``,
        else at once. If the disk does not take them, the log says so.
        """
        if self._save_at is None:
            # A start has more urgent things to write.
            self._save_at = now if store is None else now + SAVE_SECONDS
        data = self._record.to_json(counts).encode()
        if (now < self._save_at and not is_urgent) or data == self._saved:
            return
        self._save_at, self._saved = now + SAVE_SECONDS, data
        if store is None:
            self._write()
        elif not self._is_queued:
            self._is_queued = True
            store.write_file(self._write, now)

    def _write(self) -> None:
        self._is_queued = False
        try:
            write_whole(self._path, (self._saved,))
        except StoreError as error:
            self._log.error("counts_not_saved", error=str(error))
