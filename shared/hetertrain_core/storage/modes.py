"""Keeps a part's state from the machine's other users.

The state directory itself keeps its mode: it may be a home, a working directory or a volume whose
group Kubernetes has set.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

OTHERS = stat.S_IRWXG | stat.S_IRWXO
PASSED, ENTERED = 0o711, 0o755
"""Of a folder on the way to what an application reads, and of one that it reads."""


def close_state(*paths: Path) -> None:
    """Leave these paths to their owner, and all that this process and its children will create.

    A link's target and another user's path stay as they are, because someone else has set them up.
    """
    os.umask(OTHERS)
    for path in paths:
        with suppress(OSError):  # It is missing, or its file system has no modes.
            found = path.lstat()
            if found.st_mode & OTHERS and found.st_uid == os.geteuid() and not path.is_symlink():
                path.chmod(stat.S_IMODE(found.st_mode) & ~OTHERS)


def close_folder(folder: Path) -> None:
    """Close a folder of our state. Its entries keep their modes, since some may be the owner's,
    unless the folder stays open because it is a link or another user's volume.
    """
    close_state(folder)
    with suppress(OSError):  # It is missing.
        if folder.stat().st_mode & OTHERS:
            close_state(*folder.glob("*"))


def make_open_folder(folder: Path) -> None:
    """Create a folder that an application of another user may read; raises ``OSError``. One that
    exists keeps its mode.
    """
    with suppress(FileExistsError):
        folder.mkdir()
        folder.chmod(ENTERED)
