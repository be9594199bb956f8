"""Reads and writes the file in which an application lists the interfaces that it can run."""

import json
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from secrets import token_hex

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.releases.fit import BYTES_MAX, FILE, DeclaredInterfaces
from hetertrain_core.releases.interface import Interface
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.modes import make_open_folder

WRITTEN = 0o666
"""The agent and a later application may be other users. The folder above says who may come in."""


def checked_interfaces(given: object) -> DeclaredInterfaces:
    """Return an application's optional argument ``interfaces``; raises ``SettingsError``."""
    if given is None:
        return DeclaredInterfaces()
    if (accepted := DeclaredInterfaces.of(given)).damage:
        raise SettingsError(
            f'interfaces must be a list such as [{{"classes": ["a", "b"]}}]: {accepted.damage}'
        )
    return accepted


class FitFile:
    """The file in one model's ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE
        self._content, self._accepted = b"", DeclaredInterfaces()

    def read(self) -> DeclaredInterfaces:
        """Return what it declares now. This never waits, and parses only bytes that are new."""
        try:
            with open(self._path, "rb", opener=_without_waiting) as file:
                if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                    return DeclaredInterfaces(damage="it is not a plain file")
                content = file.read(BYTES_MAX + 1)
        except FileNotFoundError, NotADirectoryError:
            content = b""
        except OSError as error:
            return DeclaredInterfaces(damage=str(error.strerror))
        if content != self._content:
            self._content, self._accepted = content, DeclaredInterfaces.parse(content)
        return self._accepted

    def write(self, objects: Sequence[Interface]) -> bool:
        """Declare these interfaces, unless the file does already.

        Returns:
            False if the application is another user's, and the agent has not made the file yet.

        Raises:
            OSError, StoreError: the file cannot be written.
        """
        if self.read().objects == tuple(objects):
            return True
        content = json.dumps(objects).encode() + b"\n"
        if self._has_folder() and os.access(self._path.parent, os.W_OK):
            write_whole(self._path, (content,), self._path.with_suffix(f".{token_hex(4)}.tmp"))
            self._path.chmod(WRITTEN)
            return True
        if not self._path.exists():
            return False
        # Another user cannot rename here. Padding keeps the file valid until it is cut.
        with self._path.open("r+b") as file:
            file.write(content.ljust(os.fstat(file.fileno()).st_size))
            file.truncate(len(content))
            os.fsync(file.fileno())
        return True

    def forget_guess(self) -> None:
        """Empty a runner's list. One that still runs writes it again. Raises ``OSError``."""
        if self.read().is_guess:
            os.truncate(self._path, 0)

    def _has_folder(self) -> bool:
        folder = self._path.parent
        with suppress(FileNotFoundError):
            # The agent could not write into a folder of another user, such as root.
            if folder.parent.stat().st_uid == os.geteuid():
                make_open_folder(folder)
        return folder.is_dir()


def _without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)
