"""The updates that a gateway has accepted and the cloud has not settled, and the partial of some of
them that is in flight: in the gateway's store.

An update leaves the store once the cloud has said that it has it. The partial itself says which
updates are in flight, so a restart needs no more than both.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence

from hetertrain_core.aggregation.queue import Key, LocalStep, bases_max
from hetertrain_core.aggregation.relay import contributors
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.private import MaskedReport
from hetertrain_core.storage.inbox import Inbox, read_records
from hetertrain_core.storage.outbox import Outbox, Pending
from hetertrain_core.storage.store import Store
from hetertrain_edge.updates.gateway import WAITING_MAX, Gateway

INBOX_BYTES_MAX = 1 << 30
PAGE_BYTES = 1 << 13
"""Of the store, which gets a commit or more a second of updates that are mostly short: 64 KiB pages
write five times as much to the flash. Long ones take up to twice the time."""
FILE_BYTES_MIN = 1 << 20
"""What the store may take beside updates."""
SPARE_BYTES = 16 << 20
"""Of the disk, beside what the next partial takes: for the store's log and the newest version of a
small model."""
LOADED_BYTES = 4 << 20
"""Of updates at a time: a few tenths of a second's work, and then all else has its turn."""
STEPPED_VALUES = 1 << 22
"""Server steps over so many values take about as long."""
RECENT_BYTES_MAX = 16 << 20
"""Of updates that stay in memory too, so that the next partial need not wait for the disk to have
them, and then once more for itself."""

Loaded = Sequence[Update]
"""Updates, with their frames."""


class Backlog:
    """One gateway's accepted updates; the thread that owns its store owns it."""

    def __init__(self, store: Store, first_seq: int, log: Logger, inbox_bytes_max: int) -> None:
        """Take up what is in a store; in a new one partials count from ``first_seq``.

        Raises:
            StoreError: the disk is broken.
        """
        self.store = store
        store.tracks_usage = True
        self.inbox_bytes_max = inbox_bytes_max
        self.outbox = Outbox(store, first_seq)
        self.inbox = Inbox(store)
        self.reports: dict[int, int] = {}
        """The masked reports that ``recover`` has found: their sizes, by the ids of records."""
        self._log = log
        self._records: dict[Key, tuple[int, int]] = {}
        """Of each update: the id of its record, and how long that is."""
        self.num_bytes = 0
        """What the updates take."""
        self._recent: dict[Key, Update] = {}
        self._recent_bytes = 0

    def __len__(self) -> int:
        return len(self._records)

    def recover(self, machine: Gateway, now: float) -> Pending | None:
        """Give a machine what a crash interrupted; return the partial in flight, if there is one.
        What is damaged or of no use is forgotten.
        """
        useless, steps = [], self.inbox.versions()
        for number, content in self.inbox.all():
            if carries(content, MaskedReport):
                self.reports[number] = len(content)
                continue
            update = self._read(content)
            if update is not None and machine.recollect(update, now, LocalStep.of(steps[number])):
                self._note(update, number)
            else:
                useless.append(number)
        self.inbox.delete(useless)
        pending = self.outbox.pending()
        if pending is None:
            return None
        try:
            machine.take_off(contributors(pending.content))
        except FrameError as error:  # Its updates go up in another.
            self._log.error("partial_damaged", seq=pending.seq, error=str(error))
            self.outbox.settle()
            return None
        return pending

    def _read(self, content: bytes) -> Update | None:
        """Read an update; None: it was damaged on the disk, where SQLite does not look."""
        try:
            return unpack_as(Update, content)
        except FrameError as error:
            self._log.error("update_damaged", error=str(error))
            return None

    def accept(self, update: Update, step: LocalStep | None = None) -> None:
        """Store an update as it came, with its step in the cell's local versions."""
        assert update.frame, "it came over the wire"
        (number,) = self.inbox.append([update.frame], (step or LocalStep()).number)
        self._note(update, number)
        if self._recent_bytes + len(update.frame) <= RECENT_BYTES_MAX:
            self._recent[update.node, update.seq] = update
            self._recent_bytes += len(update.frame)

    def _note(self, update: Update, number: int) -> None:
        self._records[update.node, update.seq] = number, len(update.frame)
        self.num_bytes += len(update.frame)

    def forget(self, keys: Iterable[Key]) -> None:
        """Forget updates: they are done with."""
        keys = tuple(keys)
        recent = (self._recent.pop(key) for key in keys if key in self._recent)
        self._recent_bytes -= sum(len(update.frame) for update in recent)
        gone = [self._records.pop(key) for key in keys]
        self.num_bytes -= sum(num_bytes for _, num_bytes in gone)
        self.inbox.delete([number for number, _ in gone])

    def load(
        self,
        keys: Iterable[Key],
        take: Callable[[Loaded, bool, float], bool],
        now: float,
        stepped_values: int = 0,
    ) -> None:
        """Read updates, ``LOADED_BYTES`` at a time. ``take`` gets each part, hears whether that is
        the last, and says whether it wants the next. If it takes a server step for each update,
        ``stepped_values`` is the model's size, which then limits a part too.
        """
        keys = tuple(keys)
        most = max(1, STEPPED_VALUES // stepped_values) if stepped_values else len(keys)
        if len(keys) <= most and all(key in self._recent for key in keys):
            take([self._recent[key] for key in keys], True, now)
            return
        ids = tuple(self._records[key][0] for key in keys)

        def load_part(start: int, now: float) -> None:
            part: list[bytes] = []

            def read(database: sqlite3.Connection) -> None:
                part[:] = _read_part(database, ids[start : start + most])

            self.store.write(read)
            self.store.soon(lambda now: hand_over(part, start + len(part), now), now)

        def hand_over(part: list[bytes], end: int, now: float) -> None:
            whole = [update for update in map(self._read, part) if update is not None]
            if take(whole, end == len(ids), now) and end < len(ids):
                load_part(end, now)

        load_part(0, now)

    def room_bytes(self, machine: Gateway) -> int:
        """Return how much may be taken in; an empty backlog takes an update of any size."""
        if len(machine.waiting) >= WAITING_MAX:
            return 0
        usage, size = self.store.usage, machine.gate.size
        file_bytes = usage.used - self.outbox.num_bytes - FILE_BYTES_MIN
        held_bytes = max(self.num_bytes, file_bytes + self.store.waiting_bytes)
        # The disk may be smaller than the limit; without room for a partial it would never drain.
        spare_bytes = SPARE_BYTES + min(held_bytes, 8 * size * bases_max(size))
        free_bytes = usage.free + usage.unused
        room_bytes = max(0, min(self.inbox_bytes_max - held_bytes, free_bytes - spare_bytes))
        if not held_bytes:
            room_bytes = max(room_bytes, 8 * size + (1 << 20))
        return room_bytes


def _read_part(database: sqlite3.Connection, ids: Sequence[int]) -> Iterator[bytes]:
    """Read the first updates of a row, up to ``LOADED_BYTES`` of them."""
    num_bytes = 0
    for number in ids:
        if num_bytes >= LOADED_BYTES:
            return
        (content,) = read_records(database, (number,))
        num_bytes += len(content)
        yield content
