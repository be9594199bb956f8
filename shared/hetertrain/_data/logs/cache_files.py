"""Where decoded logs are kept, and how they are removed. It needs only the standard library.

An entry's name begins with a digest of its source's real path, and its first line is that path.
"""

import hashlib
import json
import os
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

USER_BYTES_MAX, VEHICLE_BYTES_MAX = 4 << 30, 512 << 20
FOLDER, SUFFIX, TEMPORARY_PREFIX = "decoded", ".rows", "partial-"
_ABANDONED_SECONDS = 3600.0

_chosen: tuple[Path, int] | None = None


def location(*, is_of_node: bool) -> tuple[Path, int] | None:
    """Return this process's cache folder, and how many bytes it may hold.

    A node's data is never kept in the user's own cache, where erasing it would not reach.
    """
    return _chosen if _chosen or is_of_node else (user_folder(), USER_BYTES_MAX)


def user_folder() -> Path:
    """Return the cache folder of this user's own programs."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111  # never raises
    return Path(home, "hetertrain", FOLDER)


@contextmanager
def using(folder: Path, bytes_max: int = USER_BYTES_MAX) -> Iterator[None]:
    """Keep the logs that this process decodes meanwhile in a folder."""
    global _chosen  # noqa: PLW0603  # a task's calls of read_trips know nothing of it
    before, _chosen = _chosen, (folder, bytes_max)
    try:
        sweep(folder)
        yield
    finally:
        _chosen = before


def reserve(folder: Path) -> None:
    """Make ``SCRATCH/decoded/JOB`` the only folder there, so that no job reads another's.

    Call it before the job's code runs. An earlier task may have left links, which are not followed.
    """
    for each in (folder.parent, folder):
        if each.is_symlink() or not each.is_dir():
            _remove(each)
    others = [each for each in folder.parent.glob("*") if each != folder]
    for path in (*others, *folder.glob(f"{TEMPORARY_PREFIX}*")):
        _remove(path)


def forget(scratch: Path, source: Path) -> None:
    """Remove what any job has decoded from a file."""
    with suppress(OSError):
        for path in (scratch / FOLDER).glob(f"*/{prefix_of(source)}-*{SUFFIX}"):
            _remove(path)


def prefix_of(source: Path) -> str:
    """Return how the names of a file's entries begin."""
    return hashlib.sha256(os.fsencode(os.path.realpath(source))).hexdigest()[:24]


def sweep(folder: Path, present: Iterable[Path] = ()) -> None:
    """Remove the entries whose source is gone; those of ``present`` need no check."""
    kept = set(map(prefix_of, present))
    for path in folder.glob(f"*{SUFFIX}"):
        if path.name.partition("-")[0] not in kept and not _has_source(path):
            _remove(path)
    for path in folder.glob(f"{TEMPORARY_PREFIX}*"):
        with suppress(OSError):
            if abs(time.time() - path.stat().st_mtime) > _ABANDONED_SECONDS:
                _remove(path)


@contextmanager
def temporary_folder() -> Iterator[str]:
    """Lend a library a folder that is cleared like the cache if this process is killed."""
    parent = _chosen and _chosen[0]
    if parent:
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory("", TEMPORARY_PREFIX, parent, True) as folder:
        yield folder


def _has_source(entry: Path) -> bool:
    try:
        with entry.open("rb") as file:
            return Path(json.loads(file.readline(1 << 16))).is_file()
    except OSError, ValueError, TypeError:
        return False


def _remove(path: Path) -> None:
    with suppress(OSError):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()
