"""Whether the database can be used, found out without waiting behind the API's requests."""

import math
import threading
import time
from concurrent.futures import Future

from sqlalchemy import select, text

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.engines import limit_silence
from hetertrain_cloud.control.db.tables import SharedInstallation

ANSWER_SECONDS = 0.5
RECENT_SECONDS = 30.0
"""A probe waits ``ANSWER_SECONDS`` for its check, and then goes by one that is this recent."""
SILENCE_SECONDS = 10.0
"""A database that is merely slow is not given up before this."""


class DatabaseProbe:
    """Checks on a thread and a connection of its own, one at a time; any thread may use it."""

    def __init__(self, database: Database) -> None:
        self._database = database.private()
        self._lock = threading.Lock()
        self._running: Future[None] | None = None
        self._began_at = 0.0
        self._ended_at = -math.inf
        self._error = "not checked yet"

    @property
    def wait_seconds(self) -> float:
        """How long to wait for a check before asking for the ``verdict``."""
        is_recent = time.monotonic() - self._ended_at < RECENT_SECONDS
        return ANSWER_SECONDS if is_recent else SILENCE_SECONDS

    def check(self) -> Future[None]:
        """Begin a check unless one runs; return what is done when it has ended."""
        with self._lock:
            if self._running is None or self._running.done():
                self._running, self._began_at = Future(), time.monotonic()
                self._running.set_running_or_notify_cancel()  # No waiter can cancel it now.
                arguments = (self._running,)
                threading.Thread(
                    target=self._check, args=arguments, name="probe", daemon=True
                ).start()
            return self._running

    def verdict(self) -> str:
        """Return why the database cannot be used, as of the last check; empty: it can."""
        with self._lock:
            is_running = self._running is not None and not self._running.done()
            if is_running and time.monotonic() - self._began_at >= SILENCE_SECONDS:
                return f"no answer in {SILENCE_SECONDS:g} s"
            return self._error

    def _check(self, done: Future[None]) -> None:
        try:
            self._use()
            self._error = ""
        except Exception as error:  # whatever a database's driver raises, the answer is no
            self._error = type(error).__name__
        self._ended_at = time.monotonic()
        done.set_result(None)

    def _use(self) -> None:
        if not self._database.is_shared:  # A write would wait behind the API's.
            with self._database.read() as transaction:
                transaction.execute(text("SELECT 1"))
            return
        with self._database.begin() as transaction:
            limit_silence(transaction.connection(), SILENCE_SECONDS)
            # The weakest row lock changes nothing, and delays no election. Yet it is a write: a
            # standby refuses it, and its commit waits for the disk and for synchronous standbys.
            transaction.execute(
                select(SharedInstallation.id).with_for_update(read=True, key_share=True)
            )
