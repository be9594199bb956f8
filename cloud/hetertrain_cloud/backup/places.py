"""Where an installation's state is, for both directions."""

import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
from sqlalchemy import inspect
from sqlalchemy.exc import DBAPIError

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.shared_tables import SharedStore
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import BackupError, StoreError
from hetertrain_core.storage.database import store_errors


@contextmanager
def control_database(
    settings: CloudSettings, doing: str, *others: Database, allows_standby: bool = False
) -> Iterator[Database]:
    """Open the database as it is, and turn errors of it, of ``others`` and of the disk into
    ``StoreError``.
    """
    database = settings.open_database(allows_standby=allows_standby)
    with closing(database), store_errors(doing):
        try:
            yield database
        except (DBAPIError, psycopg.Error) as error:
            # Further lines may quote rows.
            reason = str(getattr(error, "orig", error)).partition("\n")[0]
            names = " or ".join(map(name_of, (database, *others)))
            raise StoreError(f"cannot {doing}: {names}: {reason}") from error


def refuse_shared(settings: CloudSettings, database: Database | None = None) -> None:
    """Refuse an installation with a shared store, of which one machine sees only a part.

    Raises:
        BackupError: the settings, or the database, say that it has one.
    """
    is_shared = settings.store_url is not None
    if not is_shared and database is not None and database.is_shared:
        with database.read() as transaction:
            if inspect(transaction.connection()).has_table(SharedStore.__tablename__):
                is_shared = transaction.get(SharedStore, 1) is not None
    if is_shared:
        raise BackupError(
            "shared_store",
            "this installation keeps its models in S3 and its journals on the supervisors' "
            "volumes, which an archive does not cover. Back up PostgreSQL and the bucket with "
            "their own tools. To use an archive, restore it without store_url, and then run "
            "hetertrain migrate",
        )


def has_file(path: Path) -> bool:
    """Tell whether there is a file at ``path``.

    Raises:
        OSError: a permission is missing, or the disk failed. ``Path.is_file`` would return False.
    """
    try:
        return stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
        return False


def name_of(database: Database) -> str:
    """Name a database for a message; the address's query may hold a password."""
    return f"the database {database.url.set(query={}).render_as_string()}"


def sqlite_file(database: Database) -> Path | None:
    """Return a database's file; None: it is on a server."""
    is_file = database.url.get_backend_name() == "sqlite"
    return Path(database.url.database or "").resolve() if is_file else None
