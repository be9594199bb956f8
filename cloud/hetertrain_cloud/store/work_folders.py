"""The temporary folders in which the control plane exports, converts and asks tasks.

Several clouds can share ``TMPDIR``. Each folder is therefore locked while it is in use, and one
that nobody has locked belongs to a process that was killed.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal

from hetertrain._sandbox.stages import needing_room

Purpose = Literal["release", "start", "task"]
_PREFIX = "hetertrain-{}-cloud-"


@contextmanager
def work_folder(purpose: Purpose) -> Iterator[Path]:
    """Lend a new folder, and remove it afterwards.

    Raises:
        NoRoomError: the disk is full.
    """
    with ExitStack() as stack:
        with needing_room():
            name = stack.enter_context(tempfile.TemporaryDirectory(prefix=_PREFIX.format(purpose)))
        with suppress(OSError):  # Without locks, as on NFS, no other cloud removes it either.
            stack.enter_context(_locked(Path(name)))
        yield Path(name)


def remove_abandoned() -> None:
    """Remove the folders that killed clouds of this user have left."""
    with suppress(OSError):  # Without a usable folder for temporary files, there are none.
        for folder in Path(tempfile.gettempdir()).glob(_PREFIX.format("*") + "*"):
            with suppress(OSError):
                # An empty folder may be so new that its owner has not locked it yet.
                if folder.lstat().st_uid == os.geteuid() and any(folder.iterdir()):
                    with _locked(folder):
                        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a folder, or raise ``BlockingIOError`` if it is in use."""
    import fcntl  # Windows lacks it, and its commands import this package.

    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
