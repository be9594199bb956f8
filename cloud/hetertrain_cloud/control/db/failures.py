"""The failures of the database and the disk that a caller is told about."""

import psycopg
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from hetertrain._sandbox.stages import NoRoomError
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.store.history import HistoryError
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.full_disk import is_disk_full

OUTAGES = (OperationalError, PoolTimeoutError, StoreError)
"""The database or the disk cannot be used right now."""
RACES = (IntegrityError,)
"""A concurrent transaction has written the same row."""


def store_unavailable(error: Exception) -> ProblemError:
    """Log why the database or the disk fails, and return what a caller is told."""
    get_logger().error("request_failed", error=str(error))
    text = "the database or the disk cannot be used right now: see the server's log"
    if isinstance(error, NoRoomError):  # Temporary files may have another disk than the state.
        text = f"in the cloud, {error}"
    elif is_disk_full(error):
        is_remote = isinstance(getattr(error, "orig", None), psycopg.Error)
        whose = "the disk of the PostgreSQL server" if is_remote else "the cloud's disk"
        text = f"{whose} is full: free some space there or enlarge it, and try again"
    elif isinstance(error, HistoryError):
        text = f"the job's history is unreadable: {error}"
    return ProblemError(503, "store_unavailable", text, 5)
