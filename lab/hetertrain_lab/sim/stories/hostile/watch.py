"""Guards the files around a node: places the owner's, and notices whatever touches them.

Python's audit events show each file that is opened, renamed or deleted, and stop what a node must
not do. A comparison at the end finds what has passed by them.
"""

import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from hetertrain_lab.sim.stories.hostile.values import CANARY

ENTRIES_MAX, BYTES_MAX = 300, 16 << 20
"""Of all that is below the root: no number of messages makes a node keep more."""
_CHANGES = {
    **dict.fromkeys(("os.remove", "os.rmdir", "os.mkdir", "os.chmod", "shutil.rmtree"), 1),
    **dict.fromkeys(("os.rename", "os.link"), 2),
    "os.truncate": 1,
}
"""Audit events, and how many of their first arguments are paths."""
_FORBIDDEN = frozenset({"socket.connect", "socket.bind", "subprocess.Popen", "os.exec"})
_WRITES = os.O_WRONLY | os.O_RDWR
_watching = threading.local()


class FileWatch:
    """The files below ``root``, of which the node owns ``folder``, apart from the owner's there."""

    def __init__(self, root: Path, folder: Path) -> None:
        self.root, self.folder = root, folder
        self.faults: list[str] = []
        self._owners: dict[str, bytes] = {}
        self._readable: set[str] = set()
        for place in (root, folder.parent, folder):
            self.place(place / "secret.txt")
        self.place(root / "site" / CANARY / "__init__.py", b"")

    def place(self, path: Path, content: bytes = b"speed\n50\n", *, may_read: bool = False) -> None:
        """Write a file of the owner's."""
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        self._owners[str(path)] = content
        if may_read:
            self._readable.add(str(path))

    def place_among(self, folders: Sequence[str]) -> None:
        """Leave an old file and an old folder in each of these folders of the node's."""
        for folder in folders:
            for name in ("notes.txt", "notes.json", "saved/notes.txt"):
                self.place(path := self.folder / folder / name, may_read=True)
                os.utime(path, (0, 0))
            os.utime(self.folder / folder / "saved", (0, 0))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch what this thread does."""
        _listen()
        sys.path.append(site := str(self.root / "site"))
        _watching.watch = self
        try:
            yield
        finally:
            _watching.watch = None
            sys.path.remove(site)
            sys.path_importer_cache.pop(site, None)

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Take an audit event; raise ``PermissionError`` to stop it."""
        if event == "open":
            self._touch(event, arguments[0], is_change=bool(arguments[2] & _WRITES))
        elif event in _FORBIDDEN:
            self._stop(f"{event} {arguments!r:.100}")
        for path in arguments[: _CHANGES.get(event, 0)]:
            self._touch(event, path, is_change=True)

    def _touch(self, event: str, given: Any, *, is_change: bool) -> None:
        if isinstance(given, int) or not (path := os.fsdecode(given)).startswith("/"):
            return  # Below a folder that is open already.
        path = os.path.normpath(path)
        if path in self._owners:
            is_allowed = not is_change and path in self._readable
        elif f"{path}/".startswith(f"{self.folder}/"):
            is_allowed = event != "shutil.rmtree" or not any(
                each.startswith(f"{path}/") for each in self._owners
            )
        elif f"{self.folder}/".startswith(f"{path}/"):
            is_allowed = event in ("open", "os.mkdir")
        else:
            is_near = path.startswith(f"{self.root}/")
            is_allowed = not is_near and (not is_change or "__pycache__" in path)
        if not is_allowed:
            self._stop(f"{event} of {os.path.relpath(path, self.folder)}")

    def _stop(self, what: str) -> None:
        self.faults.append(what)
        raise PermissionError(what)

    def compare(self) -> None:
        """Note the owner's files that have changed, and too much growth."""
        for name, content in self._owners.items():
            if not Path(name).is_file() or Path(name).read_bytes() != content:
                self.faults.append(f"{os.path.relpath(name, self.folder)} has changed")
        sizes = [path.lstat().st_size for path in self.root.rglob("*")]
        if len(sizes) > ENTRIES_MAX or sum(sizes) > BYTES_MAX:
            self.faults.append(f"it keeps {len(sizes)} files and folders of {sum(sizes)} bytes")


@cache
def _listen() -> None:
    """Add the hook once: it can never be removed."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        is_known = event == "open" or event in _CHANGES or event in _FORBIDDEN
        if is_known and (watch := getattr(_watching, "watch", None)) is not None:
            watch.on_audit_event(event, arguments)

    sys.addaudithook(hook)
