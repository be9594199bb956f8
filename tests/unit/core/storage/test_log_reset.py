"""SQLite's WAL-reset bug, on every database of ours that has two connections.

Before 3.51.3, a checkpoint reads the log's header, and only later how much of the log is copied.
If another connection restarts the log in between, the new log counts as copied up to the old one's
end, and those commits never reach the file. That window is a few instructions wide, so the tests
commit first, and then show the checkpoint the header that it would have read just before.
"""

from __future__ import annotations

import mmap
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest
from sqlalchemy import text

from hetertrain_cloud.control.db.database import Database
from hetertrain_core.storage.database import log_of
from hetertrain_core.storage.store import FILE, LOG_BYTES, Store

HEADER_BYTES = 96
"""Both copies of the header, at the start of the ``-shm`` file."""
ROW_BYTES = 200_000
INSERT = f"INSERT INTO records (version, content) VALUES (0, randomblob({ROW_BYTES}))"
connect = sqlite3.connect


class Race:
    """Commits one row within the window of the next checkpoint after ``arm``."""

    def __init__(self, path, stack):
        self.path, self._stack, self._before = path, stack, None
        self.num_rows = 0

    def arm(self, before=lambda: None):
        self._before = before

    @contextmanager
    def window(self):
        before, self._before = self._before, None
        if before is None:
            yield
            return
        before()
        # Left open: closing any descriptor of a file drops the process's locks on it.
        file = self._stack.enter_context(self.path.with_name(f"{self.path.name}-shm").open("r+b"))
        shared = self._stack.enter_context(mmap.mmap(file.fileno(), HEADER_BYTES))
        old = shared[:]
        with closing(connect(self.path, isolation_level=None)) as writer:
            writer.execute("PRAGMA wal_autocheckpoint = 0")
            writer.execute(INSERT)
        self.num_rows += 1
        new, shared[:] = shared[:], old
        yield
        shared[:] = new


@pytest.fixture
def race(tmp_path, monkeypatch):
    class Racing(sqlite3.Connection):
        def execute(self, statement, *values):
            if "wal_checkpoint" not in statement:
                return super().execute(statement, *values)
            with race.window():
                return super().execute(statement).fetchall()

    with ExitStack() as stack:
        race = Race(tmp_path / FILE, stack)
        monkeypatch.setattr(sqlite3, "connect", partial(connect, factory=Racing))
        yield race


def num_rows(path):
    with closing(connect(path)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return database.execute("SELECT count(*) FROM records").fetchone()[0]


def test_a_store_keeps_what_is_committed_while_a_copied_log_is_checkpointed_again(race):
    store, acknowledged = Store(race.path), []

    def commit(statement):
        store.write(lambda database: database.execute(statement))
        store.then(lambda _now: acknowledged.append(statement), 0.0)
        store.commit(0.0)

    while log_of(race.path).stat().st_size <= LOG_BYTES:
        commit(INSERT)
    race.arm()
    commit("DELETE FROM pending WHERE seq = 1")  # No change, so the log stays long and copied.
    for _ in range(30):
        commit(INSERT)
    store.close(0.0)
    assert race.num_rows == 1
    assert num_rows(race.path) == acknowledged.count(INSERT) + 1


def test_the_control_database_keeps_what_is_committed_between_two_checkpoints(race):
    def checkpoint_of_another_request():
        with closing(connect(race.path)) as other:
            other.execute("PRAGMA wal_checkpoint(PASSIVE)")

    race.arm(before=checkpoint_of_another_request)
    with closing(Database(f"sqlite:///{race.path}")) as database:
        with database.begin() as transaction:
            # SQLite's own checkpoints have the same window, and nothing can guard it.
            assert transaction.scalar(text("PRAGMA wal_autocheckpoint")) == 0
            transaction.execute(text("CREATE TABLE records (version, content)"))
        for _ in range(70):
            with database.begin() as transaction:
                transaction.execute(text(INSERT))
            assert log_of(race.path).stat().st_size < LOG_BYTES + 4 * ROW_BYTES
    assert race.num_rows == 1
    assert num_rows(race.path) == 71
