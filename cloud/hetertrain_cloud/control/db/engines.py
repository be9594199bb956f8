"""How connections to the control plane's database are made, for SQLite and for PostgreSQL.

PostgreSQL may be a managed service behind a transaction pooler. So nothing outlives a transaction
on the server, each new connection reads the password again, and a connection is dropped when its
server has become read-only or stays silent.
"""

import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import psycopg
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import URL, ExceptionContext
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.control.db.room import Room
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.storage.database import log_of, shorten_log
from hetertrain_core.storage.store import LOG_BYTES

LOCK_SECONDS = 10
POOL_CONNECTIONS = 8
READ_ONLY = "is_read_only"
PING_SECONDS = 5
"""To connect, and to answer the check that comes before each use of a connection."""
SILENCE_SECONDS = 60.0
"""A statement fails when its server has sent nothing for this long."""
BULK_SILENCE_SECONDS = 3600.0
"""The same for migrations, backups and restores, which may rewrite or index a large table."""
_DEFAULTS = {
    "connect_timeout": PING_SECONDS,
    # A server whose machine has died is given up after 10 s, within any statement.
    "keepalives_idle": 4,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
"""Parameters of libpq, unless the address has its own."""


def sqlite_engine(url: URL, room: Room) -> Engine:
    """Return an engine whose writers wait for each other; ``READ_ONLY`` marks a reader."""
    arguments = {"timeout": LOCK_SECONDS, "check_same_thread": False}
    engine = create_engine(url, connect_args=arguments, hide_parameters=True)

    @event.listens_for(engine, "connect")
    def prepare(connection: Any, record: Any) -> None:
        connection.isolation_level = None  # Else the driver begins transactions of its own.
        for pragma in (
            "journal_mode = WAL",
            "synchronous = FULL",
            "foreign_keys = ON",
            "wal_autocheckpoint = 0",  # Only ``shorten_log`` is safe beside other writers.
        ):
            connection.execute(f"PRAGMA {pragma}")
        record.info["file"] = connection.execute("PRAGMA database_list").fetchone()[2]

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        is_read = connection.get_execution_options().get(READ_ONLY, False)
        if not is_read:
            room.admit()
            # On a full disk, the log must not give up blocks that it could not get back.
            driver: Any = connection.connection.driver_connection
            driver.execute(f"PRAGMA journal_size_limit = {-1 if room.is_short else LOG_BYTES}")
        connection.exec_driver_sql("BEGIN" if is_read else "BEGIN IMMEDIATE")
        connection.info["has_written"] = not is_read

    @event.listens_for(engine, "checkin")
    def checkpoint(_connection: Any, record: Any) -> None:
        if record.info.pop("has_written", False) and (file := record.info["file"]):
            with suppress(OSError, StoreError):  # The log has it all, and the next write retries.
                if room.is_short or log_of(Path(file)).stat().st_size > LOG_BYTES:
                    shorten_log(Path(file))

    return engine


def postgres_engine(url: URL, password_file: Path | None, *, allows_standby: bool) -> Engine:
    """Return an engine that raises ``OperationalError`` for whatever a failover causes."""
    arguments: dict[str, object] = {k: v for k, v in _DEFAULTS.items() if k not in url.query}
    arguments["client_encoding"] = "utf8"  # A server without an encoding would send bytes.
    arguments["prepare_threshold"] = None  # A pooler's next server lacks a prepared statement.
    engine = create_engine(
        url,
        pool_size=POOL_CONNECTIONS,
        pool_pre_ping=True,
        pool_timeout=LOCK_SECONDS,
        connect_args=arguments,
        hide_parameters=True,  # Errors are logged; what was to be stored may be secret.
    )

    @event.listens_for(engine, "do_connect")
    def connect(_dialect: Any, _record: Any, given: Any, parameters: dict[str, Any]) -> _Connection:
        if password_file is not None:
            try:
                parameters = parameters | {"password": read_password(password_file)}
            except SettingsError as error:  # It may be back soon, like the server.
                raise psycopg.OperationalError(str(error)) from error
        if allows_standby:
            return _Connection.connect(*given, **parameters)
        return _connect_to_primary(given, parameters)

    @event.listens_for(engine, "checkout")
    def reset(connection: _Connection, _record: Any, _proxy: Any) -> None:
        connection.silence_seconds = SILENCE_SECONDS

    event.listen(engine, "handle_error", _classify)
    return engine


def read_password(file: Path) -> str:
    """Return the password in a file; raise ``SettingsError`` if it cannot be read."""
    return read_text(file, "database_password_file").strip()


def limit_silence(connection: Connection, seconds: float) -> None:
    """Replace ``SILENCE_SECONDS`` for a connection to PostgreSQL, until it returns to the pool."""
    cast(_Connection, connection.connection.driver_connection).silence_seconds = seconds


class _Connection(psycopg.Connection[Any]):
    """Gives up on a silent server. Neither keepalives nor the server's own timeouts notice a
    frozen server, or a proxy that has lost it.
    """

    silence_seconds = SILENCE_SECONDS

    def wait(self, gen: Any, *arguments: Any, **options: Any) -> Any:
        """Run one exchange with the server; psycopg sends all of them through here."""
        return super().wait(self._watched(gen), *arguments, **options)

    def _watched(self, exchange: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        # Only the pool's ping runs outside a transaction.
        seconds = PING_SECONDS if self.autocommit else self.silence_seconds
        heard_at, ready = time.monotonic(), None
        while True:
            try:
                wanted = exchange.send(ready)
            except StopIteration as end:
                return end.value
            ready = yield wanted  # Ten times a second, also if the socket is not ready.
            if ready:
                heard_at = time.monotonic()
            elif time.monotonic() - heard_at > seconds:
                self.pgconn.finish()
                raise psycopg.OperationalError(f"the server has not answered for {seconds:g} s")


def _connect_to_primary(given: Any, parameters: dict[str, Any]) -> _Connection:
    if "," in parameters.get("host", ""):
        # Not for a single host: libpq goes by the greeting, which a pooler repeats from its cache
        # even after its server was promoted.
        parameters = {"target_session_attrs": "read-write"} | parameters
    connection = _Connection.connect(*given, **parameters)
    connection.silence_seconds = PING_SECONDS
    try:
        if connection.execute("SHOW transaction_read_only").fetchone() != ("off",):
            raise psycopg.OperationalError("the server is read-only, as a standby is")
        connection.rollback()
    except BaseException:
        connection.close()  # Within its transaction, so that a pooler drops its connection too.
        raise
    connection.silence_seconds = SILENCE_SECONDS
    return connection


def _classify(context: ExceptionContext) -> OperationalError | None:
    error = context.original_exception
    if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
        context.is_disconnect = True  # The whole pool is replaced.
    if not context.is_disconnect or not isinstance(error, psycopg.Error):
        return None
    return OperationalError(context.statement, None, error, connection_invalidated=True)
