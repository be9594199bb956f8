"""A disk that fills up and loses power, put under unchanged code.

Like a journalling file system, it keeps changes of names in order, and may lose any data that was
not synced. It replaces functions of ``os`` for a while; other threads pass through them unchanged.
"""

import errno
import io
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

NEED_ROOM = ("mkdir", "link", "symlink", "fsync")
EFFECTS = (*NEED_ROOM, "rename", "replace", "unlink", "rmdir", "chmod")


class PowerCut(BaseException):
    """Ends the agent; no handler of errors catches it."""


class Disk:
    """One vehicle's folder."""

    def __init__(self, folder: Path, chance: Random, counts: Counter[str]) -> None:
        self._folder, self._chance, self._counts = folder, chance, counts
        self.cut_in: int | None = None
        """So many more effects happen before the power fails."""
        self.full_in: int | None = None
        """So many more that need room succeed."""
        self.was_full = False
        self._unsynced: dict[int, int] = {}
        """By inode: the bytes that are safe."""
        self._thread = threading.get_ident()

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Let this thread's effects on files meet the faults."""
        places = [(io, "open"), *((os, name) for name in EFFECTS)]
        plain = [(module, name, getattr(module, name)) for module, name in places]
        for module, name, function in plain:
            setattr(module, name, partial(self._call, name, function))
        try:
            yield
        finally:
            for module, name, function in plain:
                setattr(module, name, function)

    def lose_power(self) -> None:
        """Tear the files that were not synced."""
        for path in self.files() if self._unsynced else ():
            found = path.stat()
            if (safe := self._unsynced.pop(found.st_ino, found.st_size)) < found.st_size:
                os.truncate(path, self._chance.randint(safe, found.st_size))
        self._unsynced, self.cut_in = {}, None

    def files(self) -> list[Path]:
        """Return the files that the agent has written."""
        found = (Path(top, name) for top, _, names in os.walk(self._folder) for name in names)
        own = (path for path in found if path.name not in ("reports", "interfaces.json"))
        return sorted(path for path in own if not path.is_symlink())

    def _call(self, name: str, plain: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        mode = (given[1] if len(given) > 1 else named.get("mode", "r")) if name == "open" else ""
        if threading.get_ident() != self._thread or mode in ("r", "rb"):
            return plain(*given, **named)
        writes = mode.startswith(("w", "a"))
        self._meet_faults(needs_room=writes or name in NEED_ROOM)
        if name == "fsync":
            self._unsynced.pop(os.fstat(given[0]).st_ino, None)
            return None
        result = plain(*given, **named)
        if writes:
            inode, size = os.fstat(result.fileno()).st_ino, result.tell()
            self._unsynced[inode] = min(size, self._unsynced.get(inode, size))
        return result

    def _meet_faults(self, *, needs_room: bool) -> None:
        if self.cut_in is not None:
            if not self.cut_in:
                raise PowerCut
            self.cut_in -= 1
        if needs_room and self.full_in is not None:
            if not self.full_in:
                self._counts["writes to a full disk"] += 1
                self.was_full = True
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.full_in -= 1
