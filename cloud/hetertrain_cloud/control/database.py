"""Opens the control plane's database, and brings its schema up to date.

One transaction a request. SQLite takes its write lock at the transaction's begin, so that two
writers wait for each other instead of failing; PostgreSQL locks the rows that are asked for.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, Engine, create_engine, event, inspect
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import sessionmaker

from hetertrain.errors import FormatError, StoreError
from hetertrain_cloud.control.problems import not_found
from hetertrain_cloud.control.tables import AuditHead, Table

LOCK_SECONDS = 10
POOL_CONNECTIONS = 8
READ_ONLY = "is_read_only"
Row = TypeVar("Row", bound=Table)


class Database:
    """The database of the control plane; any thread may use it."""

    def __init__(self, url: str, password: str | None = None) -> None:
        """Take an address, and the password where it has none. Connects when it is used first.

        Raises:
            StoreError: the address is wrong.
        """
        try:
            self.url = _parse(url, password)
            is_file = self.url.get_backend_name() == "sqlite"
            self.engine = _sqlite(self.url) if is_file else _server(self.url)
        except (ArgumentError, ValueError, ImportError):
            # Without its cause, which may quote the password.
            raise StoreError(
                "the database's address is wrong, or its driver is not installed: use "
                "sqlite:///FILE or postgresql://USER@HOST/NAME"
            ) from None
        self._transactions = sessionmaker(self.engine, expire_on_commit=False)

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        """Work in one transaction: committed at the end, rolled back where an error leaves it."""
        with self._transactions.begin() as transaction:
            yield transaction

    @contextmanager
    def read(self) -> Iterator[Transaction]:
        """Read one moment of the database; waits for no writer."""
        bind = self.engine.execution_options(**{READ_ONLY: True})
        with self._transactions(bind=bind) as transaction:
            yield transaction

    def migrate(self) -> None:
        """Create the schema in a new database, and bring that of an older release up to date.

        All of it is one transaction: a kill leaves the database as it was.

        Raises:
            FormatError: its schema is unknown or newer; it is untouched.
            StoreError: the database cannot be reached.
        """
        configuration = Config()
        configuration.set_main_option("script_location", str(Path(__file__).parent / "migrations"))
        try:
            with self.engine.begin() as connection:
                configuration.attributes["connection"] = connection
                if self._has_schema(connection, ScriptDirectory.from_config(configuration)):
                    command.upgrade(configuration, "head")
                else:
                    Table.metadata.create_all(connection)
                    command.stamp(configuration, "head")
        except DBAPIError as error:
            raise StoreError(f"{self._name} cannot be used: {error.orig}") from error

    @property
    def _name(self) -> str:
        return f"the database {self.url.difference_update_query(['password']).render_as_string()}"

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
        """Give all connections back."""
        self.engine.dispose()


def find(transaction: Transaction, table: type[Row], key: str, *, is_locked: bool = False) -> Row:
    """Return a row; locked: until the end of the transaction.

    Raises:
        ProblemError: 404.
    """
    row = transaction.get(table, key, with_for_update=is_locked or None)
    if row is None:
        raise not_found(table.noun(), key)
    return row


def _parse(text: str, password: str | None) -> URL:
    url = make_url(text)
    if url.drivername in ("postgres", "postgresql"):
        url = url.set(drivername="postgresql+psycopg")
    if url.get_backend_name() not in ("sqlite", "postgresql") or url.get_dialect().is_async:
        raise ValueError(f"{url.drivername} is not supported")
    return url if password is None else url.set(password=password)


def _server(url: URL) -> Engine:
    # A server that was set up without an encoding would send bytes.
    arguments = {"client_encoding": "utf8", "connect_timeout": LOCK_SECONDS}
    return create_engine(
        url,
        pool_size=POOL_CONNECTIONS,
        pool_pre_ping=True,
        pool_timeout=LOCK_SECONDS,
        connect_args=arguments,
        hide_parameters=True,  # Errors are logged; what was to be stored may be secret.
    )


def _sqlite(url: URL) -> Engine:
    arguments = {"timeout": LOCK_SECONDS, "check_same_thread": False}
    engine = create_engine(url, connect_args=arguments, hide_parameters=True)

    @event.listens_for(engine, "connect")
    def prepare(connection: Any, _record: Any) -> None:
        connection.isolation_level = None  # Else the driver begins transactions of its own.
        for pragma in ("journal_mode = WAL", "synchronous = FULL", "foreign_keys = ON"):
            connection.execute(f"PRAGMA {pragma}")

    @event.listens_for(engine, "begin")
    def begin(connection: Any) -> None:
        is_read = connection.get_execution_options().get(READ_ONLY, False)
        connection.exec_driver_sql("BEGIN" if is_read else "BEGIN IMMEDIATE")

    return engine
