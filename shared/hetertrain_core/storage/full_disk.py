"""Tells a full disk from other failures, whichever library reports it."""

import errno
import sqlite3

_TEXTS = ("No space left on device", "Disk quota exceeded")
_POSTGRES_DISK_FULL = "53100"
_SQLITE_FULL = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)
"""The second says "disk I/O error": the index of a write-ahead log could not be enlarged."""


def names_full_disk(text: str) -> bool:
    """Tell whether a message quotes the system's error for a full disk or quota."""
    return any(each in text for each in _TEXTS)


def is_disk_full(error: BaseException | None) -> bool:
    """Tell whether an error, or one of its causes, means that a disk or a quota is used up."""
    while error is not None:
        if (
            getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
            or getattr(error, "sqlite_errorcode", None) in _SQLITE_FULL
            or getattr(error, "sqlstate", None) == _POSTGRES_DISK_FULL
            or names_full_disk(str(error))  # Some libraries pass on only the text.
        ):
            return True
        error = getattr(error, "orig", None) or error.__cause__
    return False
