"""Files that are whole or not there, also after a power cut."""

import hashlib
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hetertrain_core.base.errors import StoreError

PROBE_BYTES = 1 << 20
_BINARY = getattr(os, "O_BINARY", 0)
"""Windows opens a descriptor in text mode without this flag."""


def write_whole(
    path: Path,
    parts: Iterable[bytes | memoryview],
    temporary: Path | None = None,
    mode: int = 0o666,
    like: os.stat_result | None = None,
) -> None:
    """Write a file of ``parts`` one after the other: to ``temporary``, synced, then renamed.
    ``mode``: who may read and write it, within the process's umask. ``like``: a file whose owner
    and mode it gets instead.

    Raises:
        StoreError: the disk is full or broken; a file that was there is untouched.
    """
    temporary = temporary or path.with_suffix(".tmp")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary.unlink(missing_ok=True)  # A kill may have left it, with other rights.
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | _BINARY, mode)
        with os.fdopen(descriptor, "wb") as file:
            if sys.platform != "win32" and like is not None:
                if os.geteuid() == 0:  # Nobody else may give a file away.
                    os.fchown(descriptor, like.st_uid, like.st_gid)
                os.fchmod(descriptor, like.st_mode & 0o777)
            for part in parts:
                file.write(part)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
        if sys.platform != "win32":  # Windows cannot open a directory.
            sync(path.parent)
    except OSError as error:
        raise StoreError(f"cannot write {path}: {error}; check the disk and its space") from error
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)  # Half a file takes space that may be missing.


def reserved_temporary(path: Path) -> Path:
    """Return a temporary name for a file in a folder where ``NAME.tmp`` may be the user's."""
    return path.with_name(f".{path.name}.hetertrain.tmp")


def sync(path: Path) -> None:
    """Have a file, or the names in a directory, on the disk; raises ``OSError``."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sha256_of(path: Path) -> str:
    """Return the SHA-256 of a file; empty: it is missing or cannot be read."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def takes_writes(directory: Path) -> bool:
    """Return whether there is room for a megabyte."""
    probe = directory / "probe.tmp"
    try:
        probe.write_bytes(bytes(PROBE_BYTES))
    except OSError:
        return False
    finally:
        with suppress(OSError):
            probe.unlink(missing_ok=True)
    return True
