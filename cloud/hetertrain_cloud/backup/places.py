"""Where an installation's state is, for both directions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
from sqlalchemy.exc import DBAPIError

from hetertrain.errors import StoreError
from hetertrain.storage.database import store_errors
from hetertrain_cloud.control.database import Database
from hetertrain_cloud.control.settings import CloudSettings


@contextmanager
def control_database(settings: CloudSettings, doing: str) -> Iterator[Database]:
    """Open the database as it is, and turn its errors and the disk's into ``StoreError``."""
    with closing(settings.open_database()) as database, store_errors(doing):
        try:
            yield database
        except (DBAPIError, psycopg.Error) as error:
            # Further lines may quote rows.
            reason = str(getattr(error, "orig", error)).partition("\n")[0]
            raise StoreError(f"cannot {doing}: {name_of(database)}: {reason}") from error


def name_of(database: Database) -> str:
    """Name a database for a message; the address's query may hold a password."""
    return f"the database {database.url.set(query={}).render_as_string()}"


def sqlite_file(database: Database) -> Path | None:
    """Return a database's file; None: it is on a server."""
    is_file = database.url.get_backend_name() == "sqlite"
    return Path(database.url.database or "").resolve() if is_file else None
