"""Opens the control plane's database, and brings its schema up to date.

One transaction a request. SQLite takes its write lock at the transaction's begin, so that two
writers wait for each other instead of failing; PostgreSQL locks the rows that are asked for.
"""

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from pathlib import Path

from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import ColumnElement, Connection, Integer, func, inspect, literal, select
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import sessionmaker

from hetertrain_cloud.control.db import publisher_tables, query_tables, shared_tables  # noqa: F401  # they join the schema
from hetertrain_cloud.control.db.engines import (
    BULK_SILENCE_SECONDS,
    READ_ONLY,
    limit_silence,
    postgres_engine,
    sqlite_engine,
)
from hetertrain_cloud.control.db.problems import not_found
from hetertrain_cloud.control.db.room import Room
from hetertrain_cloud.control.db.tables import AuditHead, Table
from hetertrain_core.base.errors import FormatError, StoreError
from hetertrain_core.storage.full_disk import is_disk_full

BATCH = 500
"""Rows that are written in one transaction."""

MIGRATION_SECONDS = 300.0
"""How long a process waits for another one's migration."""
MIGRATION_IDLE_SECONDS = 60.0
MIGRATION_LOCK, LEADER_LOCK = 0x48540001, 0x48540002
"""The first half of the keys of PostgreSQL's advisory locks."""
_POSTGRES = "postgresql+psycopg"
_REMEMBERED = "remembered"


def once[T](transaction: Transaction, key: Hashable, query: Callable[[], T]) -> T:
    """Run a query once in a transaction of ``Database.read``, and each time in one that writes.

    Callers share the result, and must not change it.
    """
    remembered: dict[Hashable, T] = transaction.info.get(_REMEMBERED, {})
    if key not in remembered:
        remembered[key] = query()
    return remembered[key]


class Database:
    """The database of the control plane; any thread may use it."""

    def __init__(
        self,
        url: str,
        password: str | None = None,
        *,
        password_file: Path | None = None,
        allows_standby: bool = False,
    ) -> None:
        """Take an address. Connects when it is used first.

        Args:
            url: of SQLite or PostgreSQL.
            password: for an address that has none.
            password_file: read for each new connection, so that the password can be rotated.
            allows_standby: a read-only server will do; else connecting to one fails.

        Raises:
            StoreError: the address is wrong.
        """
        try:
            self.url = _parse(url)
            if password is not None:
                self.url = self.url.set(password=password)
            is_file = not self.is_shared and self.url.database not in (None, "", ":memory:")
            self.room = Room(Path(str(self.url.database)).resolve() if is_file else None)
            if self.is_shared:
                self.engine = postgres_engine(
                    self.url, password_file, allows_standby=allows_standby
                )
            else:
                self.engine = sqlite_engine(self.url, self.room)
        except ArgumentError, ValueError, ImportError:
            # Without its cause, which may quote the password.
            raise StoreError(
                "the database's address is wrong, or its driver is not installed: use "
                "sqlite:///FILE or postgresql://USER@HOST/NAME"
            ) from None
        self._transactions = sessionmaker(self.engine, expire_on_commit=False)
        self._reader = self.engine.execution_options(**{READ_ONLY: True})
        self._password_file = password_file
        self._local = threading.local()
        self._private: list[Database] = []
        self.idle_seconds_max: float | None = None
        """PostgreSQL ends a transaction of ``begin`` that is idle for this long, so that a paused
        process does not keep rows locked; None: no limit.
        """

    @property
    def is_shared(self) -> bool:
        """Whether processes on other machines may use it too."""
        return self.url.get_backend_name() == "postgresql"

    def private(self) -> Database:
        """Return the same database with connections of its own, which no other work can use up."""
        url = self.url.render_as_string(hide_password=False)
        self._private.append(Database(url, password_file=self._password_file))
        return self._private[-1]

    @contextmanager
    def guarded(self, guard: Callable[[Transaction], None]) -> Iterator[None]:
        """Call ``guard`` first in each transaction that this thread begins meanwhile."""
        before, self._local.guard = getattr(self._local, "guard", None), guard
        try:
            yield
        finally:
            self._local.guard = before

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        """Work in one transaction: committed at the end, rolled back where an error leaves it."""
        with self._transactions.begin() as transaction:
            if self.is_shared and self.idle_seconds_max is not None:
                set_timeouts(transaction.connection(), idle_seconds=self.idle_seconds_max)
            if (guard := getattr(self._local, "guard", None)) is not None:
                guard(transaction)
            yield transaction

    @contextmanager
    def read(self) -> Iterator[Transaction]:
        """Read one moment of the database; waits for no writer."""
        with self._transactions(bind=self._reader, info={_REMEMBERED: {}}) as transaction:
            yield transaction

    def find[Row: Table](self, table: type[Row], key: str) -> Row:
        """Read one row, in a transaction of its own.

        Raises:
            ProblemError: 404.
        """
        with self.read() as transaction:
            return find(transaction, table, key)

    def migrate(self) -> None:
        """Create the schema in a new database, and bring that of an older release up to date.

        All of it is one transaction: a kill leaves the database as it was. Processes that start
        together take turns, and all but the first find nothing to do.

        Raises:
            FormatError: its schema is unknown or newer; it is untouched.
            StoreError: the database cannot be reached.
        """
        configuration = Config()
        configuration.set_main_option("script_location", str(Path(__file__).parent / "migrations"))
        try:
            with self.engine.begin() as connection:
                if self.is_shared:  # SQLite has taken its write lock.
                    idle, wait = MIGRATION_IDLE_SECONDS, MIGRATION_SECONDS
                    set_timeouts(connection, idle_seconds=idle, lock_seconds=wait)
                    limit_silence(connection, BULK_SILENCE_SECONDS)
                    lock = func.pg_advisory_xact_lock(*advisory_key(MIGRATION_LOCK))
                    connection.execute(select(lock))
                configuration.attributes["connection"] = connection
                if self._has_schema(connection, ScriptDirectory.from_config(configuration)):
                    command.upgrade(configuration, "head")
                else:
                    Table.metadata.create_all(connection)
                    command.stamp(configuration, "head")
        except DBAPIError as error:
            cause = "its disk is full" if is_disk_full(error) else error.orig
            raise StoreError(f"{self._name} cannot be used: {cause}") from error

    @property
    def _name(self) -> str:
        url = self.url.difference_update_query(["password", "sslpassword"])
        return f"the database {url.render_as_string()}"

    def _has_schema(self, connection: Connection, scripts: ScriptDirectory) -> bool:
        """Tell whether there is a schema to migrate; raise ``FormatError`` for an unknown one."""
        tables = set(inspect(connection).get_table_names())
        found = ", ".join(MigrationContext.configure(connection).get_current_heads())
        if not found and tables.isdisjoint(Table.metadata.tables):
            return False
        known = {script.revision for script in scripts.walk_revisions()}
        if "model_release" not in tables:
            known &= {"0006"}  # Before release 9092b99, 0001 named another schema.
        if found not in known or AuditHead.__tablename__ not in tables:
            raise FormatError.of(self._name, f"schema revision {found or 'none'}")
        return True

    def close(self) -> None:
        """Give all connections back, also the ``private`` ones."""
        for each in self._private:
            each.close()
        self.engine.dispose()


def find[Row: Table](
    transaction: Transaction, table: type[Row], key: str, *, is_locked: bool = False
) -> Row:
    """Return a row; locked: until the end of the transaction.

    Raises:
        ProblemError: 404.
    """
    row = transaction.get(table, key, with_for_update=is_locked or None)
    if row is None:
        raise not_found(table.noun(), key)
    return row


def advisory_key(lock: int) -> tuple[ColumnElement[int], ColumnElement[int]]:
    """Return the key of an advisory lock; installations in other schemas have other keys."""
    return literal(lock, Integer), func.coalesce(func.hashtext(func.current_schema()), 0)


def set_timeouts(
    connection: Connection, *, idle_seconds: float, lock_seconds: float | None = None
) -> None:
    """Limit how long the current transaction on PostgreSQL may be idle, and wait for a lock."""
    limits = {"idle_in_transaction_session_timeout": idle_seconds, "lock_timeout": lock_seconds}
    calls = (func.set_config(k, f"{round(1000 * s)}ms", True) for k, s in limits.items() if s)
    connection.execute(select(*calls))


def _parse(text: str) -> URL:
    url = make_url(text)
    if url.drivername in ("postgres", "postgresql", "postgresql+psycopg2"):
        url = url.set(drivername=_POSTGRES)
    is_file = url.get_backend_name() == "sqlite" and not url.get_dialect().is_async
    if not is_file and url.drivername != _POSTGRES:
        raise ValueError(f"{url.drivername} is not supported")
    return url
