"""Who does a store's work on the disk, beside the thread that owns the store: one thread for each
lane, since a sync may take seconds while the next write goes on.
"""

import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, Protocol
from weakref import WeakKeyDictionary

Then = Callable[[float], None]
Lane = Literal["write", "file", "sync", "second sync", "third sync"]
SYNCS: tuple[Lane, ...] = ("sync", "second sync", "third sync")
CLOSE_SECONDS = 20.0
"""The longest wait for the disk at a part's end."""


@dataclass(slots=True, eq=False, weakref_slot=True)
class DiskJob:
    """Something for the disk. Jobs of one lane are done in order, beside those of the others."""

    lane: Lane
    do: Callable[[], object]
    tell: Then
    """What the owner does once it is done."""
    began_at: float
    error: Exception | None = None

    def perform(self) -> Done:
        """Do it, in whichever thread this is."""
        try:
            self.do()
        except Exception as error:  # the owner raises it
            self.error = error
        finally:
            self.do = nothing  # It may hold a model.
        return Done(self, self.error)


def nothing(_now: float = 0.0) -> None:
    """Stand for what is done, or for nothing to do."""


@dataclass(frozen=True, slots=True)
class Done:
    """A job has ended; with an error, it came to nothing."""

    job: DiskJob
    error: Exception | None = None


class Writer(Protocol):
    """Does jobs somewhere else, and has the owner give their results to ``take``."""

    def run(self, job: DiskJob) -> None:
        """Take a job; never blocks."""

    def finish(self) -> list[Done]:
        """Wait for all jobs, for ``CLOSE_SECONDS`` at most; return those that are done, among them
        perhaps some that were taken already.
        """


class WriterThreads:
    """Does each lane's jobs in a thread of its own; their results go into the owner's mailbox."""

    def __init__(self, put: Callable[[Done], None]) -> None:
        self._put = put
        self._lanes: dict[Lane, tuple[queue.SimpleQueue[DiskJob | None], threading.Thread]] = {}
        self._done: WeakKeyDictionary[DiskJob, None] = WeakKeyDictionary()
        """The ended jobs that the owner still holds: at the end, nobody reads the mailbox."""

    def run(self, job: DiskJob) -> None:
        """Take a job."""
        if job.lane not in self._lanes:
            jobs: queue.SimpleQueue[DiskJob | None] = queue.SimpleQueue()
            name = f"disk {job.lane}"
            thread = threading.Thread(target=self._work, args=(jobs,), name=name, daemon=True)
            self._lanes[job.lane] = jobs, thread
            thread.start()
        self._lanes[job.lane][0].put(job)

    def finish(self) -> list[Done]:
        """Wait for all jobs, for ``CLOSE_SECONDS`` at most; return those that are done."""
        ends_at = time.monotonic() + CLOSE_SECONDS
        for jobs, _ in self._lanes.values():
            jobs.put(None)
        for _, thread in self._lanes.values():
            thread.join(max(0.0, ends_at - time.monotonic()))
        return [Done(job, job.error) for job in list(self._done)]

    def _work(self, jobs: queue.SimpleQueue[DiskJob | None]) -> None:
        while (job := jobs.get()) is not None:
            done = job.perform()
            self._done[job] = None
            self._put(done)
