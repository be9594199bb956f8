"""The files that this process has open. Tests share it, so no test compares their number."""

from contextlib import suppress
from pathlib import Path


def open_files() -> set[tuple[int, str]]:
    """Return each descriptor with its target, such as a path or ``socket:[123]``."""
    found = set()
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):  # The listing's own, or one that a thread has closed.
            found.add((int(link.name), str(link.readlink())))
    return found
