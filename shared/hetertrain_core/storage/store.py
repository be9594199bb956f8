"""What one part keeps on its disk: one SQLite file, and two promises about what is in it.

A worn or busy disk may take seconds for a single sync. Training must not wait for it, so the thread
that owns a part's machines never touches the disk while it runs. It says what to write, and what to
do afterwards::

    store.write(lambda database: database.execute("INSERT …"))
    store.soon(lambda now: link.publish(update), now)
    store.then(lambda now: cell.answer(verdicts, now), now)

``soon`` is after the write: if the process is killed, the system still has it. ``then`` is after
the sync: it also survives a power cut. So work goes ahead, and promises wait: updates and versions
are sent soon, and only an acknowledgement waits for the disk.

After a power cut, the last writes may be missing though the fleet has heard of them. ``lost_power``
says so at the next start, and then numbers that may be taken are skipped.

What has gathered is written in one transaction, while the next batch gathers. Syncs run beside the
writes, one at a time, and each covers all that was written before it. Only if one is late, another
begins, which may come back first. If any of it fails, all that waited for the disk is dropped, and
its owner decides what to do again. Files of their own, such as checkpoints, are written beside.

Without a ``writer`` all of this happens at once, when ``commit`` is called: at a part's start, in
tests, and in the simulator.
"""

import math
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.database import (
    PAGE_BYTES,
    log_of,
    open_database,
    shorten_log,
    store_errors,
)
from hetertrain_core.storage.files import sync
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.writer import SYNCS, DiskJob, Done, Lane, Then, Writer, nothing

FILE = "state.db"
LADDER = (
    """
CREATE TABLE records (id INTEGER PRIMARY KEY, version INTEGER NOT NULL, content BLOB NOT NULL);
CREATE TABLE pending (seq INTEGER PRIMARY KEY, content BLOB NOT NULL, cells TEXT NOT NULL);
CREATE TABLE notes (name TEXT PRIMARY KEY, text TEXT NOT NULL);
""",
)
"""``records`` is an aggregator's journal (``inbox``), ``pending`` a node's content under way
(``outbox``)."""
LOG_BYTES = 4 << 20
"""The write-ahead log goes into the file when it takes this much of the disk."""
LOG_REWRITES, LOG_BYTES_MAX = 6, 8 << 20
WAIT_SECONDS = 5.0
"""What can wait goes to the disk after this long, unless something else takes it along."""
SILENT_SECONDS = 2.0
"""A disk that has not answered for this long is worth a word in the heartbeat."""
BOOT_FILE = Path("/proc/sys/kernel/random/boot_id")
_BOOT = "boot"

Write = Callable[[sqlite3.Connection], object]
LATE_SECONDS = 0.2
"""A sync usually takes a few milliseconds."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Bytes of the disk after a batch."""

    used: int
    """By what the file holds."""
    unused: int
    """In the file, for what comes next."""
    free: int
    """On the disk beside it."""


@dataclass(slots=True, eq=False)
class WriteBatch:
    """Writes of one transaction, and what waits for them."""

    writes: list[Write] = field(default_factory=list)
    soons: list[Then] = field(default_factory=list)
    thens: list[Then] = field(default_factory=list)
    num_bytes: int = 0
    is_due: bool = False
    wait_until: float = math.inf
    """Then it is due anyway."""
    usage: DiskUsage | None = None
    """As last measured, once it is written; None: there was nothing to write."""

    @property
    def is_empty(self) -> bool:
        """Whether it has nothing to do."""
        return not (self.writes or self.soons or self.thens)


class Store:
    """One part's store; the thread that owns the part's machines owns it."""

    def __init__(
        self,
        path: Path,
        *,
        ladder: tuple[str, ...] = LADDER,
        page_bytes: int = PAGE_BYTES,
        log_bytes: int = LOG_BYTES,
    ) -> None:
        """Open or create the file. ``ladder``: of a part that has tables of its own beside these.

        Raises:
            StoreError: it cannot be opened.
        """
        self.path, self._log_path = path, log_of(path)
        self._log_bytes, self._is_shortening = log_bytes, False
        self.writer: Writer | None = None
        self._database, self.damage = open_database(path, ladder, page_bytes, log_bytes)
        """``damage`` says what was wrong with the file, where something may be missing."""
        self._notes: dict[str, str] = {}
        self.damaged_notes: list[str] = []
        self._gathered = WriteBatch()
        self._jobs: dict[DiskJob, None] = {}
        """Those under way, in order."""
        self._writing: WriteBatch | None = None
        self._written: list[WriteBatch] = []
        """Not synced yet, nor on the way there."""
        self._syncing: list[list[WriteBatch]] = []
        """What each sync under way covers beside those before it, the oldest first."""
        self._sync_is_late_at = -math.inf
        self._is_telling = self._is_closed = False
        for name, sealed in self.read("SELECT name, text FROM notes"):
            text = unseal(sealed)
            if text is None:
                self.damaged_notes.append(name)
            else:
                self._notes[name] = text
        self.usage = self._measure()
        self.tracks_usage = False
        """Whether ``usage`` is measured again after each batch. That takes as long as a small
        batch does, so only an owner that reads it asks for it."""
        boot = BOOT_FILE.read_text(encoding="utf-8").strip() if BOOT_FILE.exists() else "unknown"
        # Without a boot id, as on macOS, a kill cannot be told from a power cut.
        is_same_boot = boot != "unknown" and self.noted(_BOOT) == boot
        self.lost_power = bool(self.noted(_BOOT)) and not is_same_boot
        """The machine went down while the store was open: its last writes may be missing."""
        if self.noted(_BOOT) != boot:
            # In the transaction that skips numbers: after a kill before it, they still have to be.
            self.note(_BOOT, boot)

    def start(self, writer: Writer | None, now: float) -> None:
        """Make all that a part's start has asked for durable, before the fleet hears of the part's
        work; from now on ``writer`` does the jobs, or ``commit`` where it is None.

        Raises:
            StoreError: the disk is full or broken.
        """
        self.commit(now)
        self.writer = writer

    def read(self, query: str, values: tuple[object, ...] = ()) -> Iterator[tuple[Any, ...]]:
        """Read at a part's start, or in what the store does ``soon``; else reading is part of a
        batch.

        Raises:
            StoreError: the disk is broken.
        """
        assert self._writing is None, "the file is the writer's just now"
        with store_errors(f"read {self.path}"):
            yield from self._database.execute(query, values)

    def expect_rewrites(self, num_bytes: int) -> None:
        """Let the log grow longer for a row of this size that is replaced again and again. Each
        shortening of the log writes that row a second time.
        """
        self._log_bytes = max(self._log_bytes, min(LOG_REWRITES * num_bytes, LOG_BYTES_MAX))

    def write(self, do: Write, num_bytes: int = 0, *, can_wait: bool = False) -> None:
        """Have ``do`` write to the database or to small files, in the order of asking. It must not
        sync, since all that is to happen ``soon`` would wait: that is for ``write_file``.
        ``num_bytes``: what it holds in memory until then. One that ``can_wait`` goes with the next
        that cannot, or after ``WAIT_SECONDS``.
        """
        if self._is_closed:
            return
        self._gathered.writes.append(do)
        self._gathered.num_bytes += num_bytes
        self._gathered.is_due |= not can_wait

    def soon(self, do: Then, now: float) -> None:
        """Do something once all that was asked for is written: at once, if it is."""
        if self._is_closed:
            return
        if self._is_telling or self._writing or not self._gathered.is_empty:
            self._gathered.soons.append(do)
            self._gathered.is_due = True
        else:
            do(now)

    def then(self, do: Then, now: float) -> None:
        """Do something once all that was asked for is durable: at once, if it is."""
        if self._is_closed:
            return
        is_ahead = self._writing or self._written or self._syncing or not self._gathered.is_empty
        if self._is_telling or is_ahead:
            self._gathered.thens.append(do)
            self._gathered.is_due = True
        else:
            do(now)

    def write_file(self, do: Callable[[], object], now: float, then: Then | None = None) -> None:
        """Have ``do`` write and sync a file of its own, beside the database, and ``then`` go on."""
        if not self._is_closed:
            self._run("file", do, then or nothing, now)

    @property
    def is_busy(self) -> bool:
        """Whether anything is on its way to the disk, so that ``commit`` must be called again."""
        return bool(self._gathered.writes or self._written or self._jobs)

    @property
    def is_due(self) -> bool:
        """Whether there is something for ``commit`` to hand over."""
        return self._writing is None and self._gathered.is_due

    def commit(self, now: float) -> None:
        """Hand over what has gathered, unless a batch is being written.

        Raises:
            StoreError: without a writer: nothing of it was written.
        """
        gathered = self._gathered
        if gathered.writes:
            gathered.wait_until = min(gathered.wait_until, now + WAIT_SECONDS)
            gathered.is_due |= now >= gathered.wait_until
        while self.is_due and not self._is_telling:
            self._writing, self._gathered = self._gathered, WriteBatch()
            if self._writing.writes:
                self._run("write", partial(self._perform, self._writing), self._go_on, now)
            else:
                self._go_on(now)
        if self._written and now >= self._sync_is_late_at:
            self._sync(now)

    def take(self, done: Done, now: float) -> None:
        """Learn from the writer how a job ended; do what waited for it, and go on with the next.

        Raises:
            StoreError: it failed, and nothing that waited for the disk is done any more.
        """
        if done.job in self._jobs:
            self._end(done, now)
            self.commit(now)

    def _run(self, lane: Lane, do: Callable[[], object], tell: Then, now: float) -> None:
        job = DiskJob(lane, do, tell, now)
        self._jobs[job] = None
        if self.writer is None:
            self._end(job.perform(), now)
        else:
            self.writer.run(job)

    def _end(self, done: Done, now: float) -> None:
        del self._jobs[done.job]
        if done.error is not None:
            if done.job.lane == "write":
                self._writing = None
            self._drop_waiting()
            raise done.error
        done.job.tell(now)

    def _drop_waiting(self) -> None:
        """Forget what waits at any stage. Its owner takes it back, so it must not happen as well;
        and after a sync that failed, the system may report a later one as done without its data.
        """
        self._gathered, self._written, self._syncing = WriteBatch(), [], []
        if self._writing is not None:
            self._writing.soons.clear()
            self._writing.thens.clear()

    def _go_on(self, now: float) -> None:
        """Do what waited for a write, and have it synced."""
        batch, self._writing = self._writing, None
        assert batch is not None, "it was being written"
        self.usage = batch.usage or self.usage
        self._written.append(batch)
        self._tell(batch.soons, now)
        self._sync(now)

    def _sync(self, now: float) -> None:
        """Sync all that is written, unless a sync is under way and not late."""
        if not self._written or (self._syncing and now < self._sync_is_late_at):
            return
        busy = {job.lane for job in self._jobs}
        lane = next((lane for lane in SYNCS if lane not in busy), None)
        if lane is None:
            return
        batches, self._written = self._written, []
        self._syncing.append(batches)
        if len(self._syncing) > 1 or any(batch.usage for batch in batches):
            self._sync_is_late_at = now + LATE_SECONDS
            self._run(lane, self._sync_log, partial(self._go_on_synced, batches), now)
        else:
            self._go_on_synced(batches, now)

    def _go_on_synced(self, batches: list[WriteBatch], now: float) -> None:
        """Do what waited for a sync or for one before it, and begin the next."""
        while batches in self._syncing:
            for batch in self._syncing.pop(0):
                self._tell(batch.thens, now)
        if not self._is_shortening and self._log_path.stat().st_size > self._log_bytes:
            self._is_shortening = True
            self._run("file", self._shorten_log, self._end_shortening, now)
        self._sync(now)

    def _shorten_log(self) -> None:
        with suppress(StoreError):  # The log has it all; a disk that is full refuses writes, too.
            shorten_log(self.path)

    def _end_shortening(self, _now: float) -> None:
        self._is_shortening = False

    def _tell(self, waiting: list[Then], now: float) -> None:
        was_telling, self._is_telling = self._is_telling, True
        try:
            while waiting:
                waiting.pop(0)(now)  # What it holds, a model perhaps, goes with it.
        finally:
            self._is_telling = was_telling

    @property
    def waiting_bytes(self) -> int:
        """What is in memory until it is written."""
        writing = 0 if self._writing is None else self._writing.num_bytes
        return writing + self._gathered.num_bytes

    def silence(self, now: float) -> str:
        """Say that the disk has not answered for long; empty: it has."""
        seconds = max((now - job.began_at for job in self._jobs), default=0.0)
        return f"the disk has not answered for {seconds:.0f} s" if seconds > SILENT_SECONDS else ""

    def note(self, name: str, text: str, *, can_wait: bool = False) -> None:
        """Keep a small text under a name, in place of the one before."""
        self._notes[name], sealed = text, seal(text)
        # Not REPLACE, which writes the index's page too.
        keep = "INSERT INTO notes VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET text = ?"
        self.write(
            lambda database: database.execute(keep, (name, sealed, sealed)), can_wait=can_wait
        )

    def noted(self, name: str) -> str | None:
        """Return the text kept under a name; None: there is none, or the disk has damaged it."""
        return self._notes.get(name)

    def close(self, now: float) -> None:
        """Write what has gathered, and close the file; a second call does nothing.

        Raises:
            StoreError: the disk is full or broken, or does not answer.
        """
        if self._is_closed:
            return
        writer, self.writer = self.writer, None
        last = [] if writer is None else writer.finish()
        if self._jobs.keys() - {done.job for done in last}:
            # The file is still the writer's; the system closes it with the process.
            self._is_closed = True
            raise StoreError(f"{self.path} is not closed: the disk has not answered for long")
        try:
            for done in last:
                self.take(done, now)
            self.note(_BOOT, "")
            self.commit(now)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the file as it is: what is asked for from now on is dropped."""
        self._is_closed = True
        self._database.close()

    def _perform(self, batch: WriteBatch) -> None:
        """Write a batch, in whichever thread this is."""
        with store_errors(f"write {self.path}"):
            try:
                self._write(batch)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
                    raise
                # The log may hold much that the file has replaced since.
                self._database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
                self._write(batch)
        batch.writes.clear()  # The next batch may be long in coming.
        batch.usage = self._measure() if self.tracks_usage else self.usage

    def _write(self, batch: WriteBatch) -> None:
        with self._database:
            self._database.execute("BEGIN")
            for write in batch.writes:
                write(self._database)

    def _sync_log(self) -> None:
        with store_errors(f"sync {self.path}"):
            sync(self._log_path)

    def _measure(self) -> DiskUsage:
        with store_errors(f"read {self.path}"):
            names = ("page_count", "freelist_count", "page_size")
            num, num_unused, page_bytes = (
                int(self._database.execute(f"PRAGMA {name}").fetchone()[0]) for name in names
            )
            free = shutil.disk_usage(self.path.parent).free
        return DiskUsage((num - num_unused) * page_bytes, num_unused * page_bytes, free)
