"""Opens the shared store, and refuses settings that disagree with the database about it."""

import secrets

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.bucket.cache import ObjectCache
from hetertrain_cloud.control.bucket.objects import Objects
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.shared_tables import SharedStore, upsert
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store.bucket import S3Bucket
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.security import utc_now


def open_objects(settings: CloudSettings, database: Database) -> Objects | None:
    """Return the installation's objects, without reaching the bucket; None: it has no store_url.

    Raises:
        SettingsError: boto3 is not installed, or a key file cannot be read.
    """
    if settings.store_url is None:
        return None
    cache = ObjectCache(settings.cache_directory, settings.store_cache_mib << 20)
    return Objects(database, S3Bucket(settings), cache, utc_now)


def check_store(database: Database, *, is_shared: bool) -> None:
    """Insist that the settings look for files where the database has them. A database without
    jobs and releases takes either place.

    Raises:
        SettingsError: they do not, or a migration has not finished.
    """
    with database.read() as transaction:
        found = transaction.get(SharedStore, 1)
        is_used = any(transaction.scalar(select(each.name).limit(1)) for each in (Job, Release))
        # Another process may have begun with this database since the first query.
        found = found or transaction.get(SharedStore, 1)
    if found is not None and not found.is_complete:
        raise SettingsError("the move to this database has not finished: repeat hetertrain migrate")
    if found is not None and not is_shared:
        raise SettingsError("this database has its files in S3: set store_url")
    if found is None and is_shared:
        if is_used:
            raise SettingsError(
                "this database has its files in a state directory: unset store_url, or move the "
                "installation with hetertrain migrate"
            )
        with database.begin() as transaction:
            begin_sharing(transaction, is_complete=True)


def begin_sharing(transaction: Transaction, *, is_complete: bool) -> None:
    """Note that the installation's files are in a bucket, unless that is noted."""
    row = {"id": 1, "installation": secrets.token_hex(16), "is_complete": is_complete}
    upsert(transaction, SharedStore, [row], replaces=False)
