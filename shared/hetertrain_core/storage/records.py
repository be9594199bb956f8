"""Small typed values that a part keeps, each declared once with its name, type and default.

::

    SPENT = Note[tuple[int, int]]("privacy spent", (0, 0))
    opened, most_reports = SPENT.read(store)

A ``Note`` is kept in a store, which adds a checksum and writes it with the next transaction. A
``RecordFile`` is a file that is synced and replaced atomically. Both hold JSON, and a ``FrameFile``
holds one message as it travels. Reading ignores unknown fields and gives missing ones their
defaults, so a field with a default can be added without a new format.
"""

import json
from collections.abc import Set
from copy import deepcopy
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol, get_args

from pydantic import TypeAdapter

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.frames import Message, pack, unpack_as
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.store import Store


class Notes(Protocol):
    """A store, or a reader of another process's store."""

    def noted(self, name: str) -> str | None:
        """Return the text of a note, or None if it is missing or damaged."""


class Record[T]:
    """A stored value's name, type and default. The type must be given in brackets."""

    __orig_class__: Any
    """Python sets it to the class with its brackets, such as ``Note[int]``."""

    def __init__(self, name: str, default: T) -> None:
        self.name, self._default = name, default

    @property
    def default(self) -> T:
        """The value if nothing is stored. Each caller gets a copy that it may change."""
        return deepcopy(self._default)

    @cached_property
    def _adapter(self) -> TypeAdapter[T]:
        return TypeAdapter(get_args(self.__orig_class__)[0])

    def to_json(self, value: T) -> str:
        """Return a value as JSON, in which a float may also be infinite or NaN."""
        # Pydantic's own writer would turn such a float into null, which it cannot read again.
        return json.dumps(self._adapter.dump_python(value), default=_plain)

    def from_json(self, text: str | bytes) -> T:
        """Return the value of a JSON text.

        Raises:
            ValueError: the text is no JSON, or does not have the record's type.
        """
        return self._adapter.validate_python(json.loads(text))


class Note[T](Record[T]):
    """A record in a store. A damaged note reads as a missing one, because its checksum fails."""

    def read(self, notes: Notes) -> T:
        """Return the stored value, or the default if the note is missing or was cleared."""
        return self.from_json(text) if (text := notes.noted(self.name)) else self.default

    def write(self, store: Store, value: T | None, *, can_wait: bool = False) -> None:
        """Replace the note, as ``Store.note`` does. The value None clears it."""
        store.note(self.name, self._text(value), can_wait=can_wait)

    def update(self, store: Store, value: T | None, *, can_wait: bool = False) -> None:
        """Replace the note, unless it has this value already."""
        if (text := self._text(value)) != (store.noted(self.name) or ""):
            store.note(self.name, text, can_wait=can_wait)

    def _text(self, value: T | None) -> str:
        return "" if value is None else self.to_json(value)


class RecordFile[T](Record[T]):
    """A record in a file of its own. ``read`` and ``write`` raise errors, whereas ``load`` and
    ``save`` are for a value whose loss must not stop the part.
    """

    def read(self, folder: Path) -> T:
        """Return the value in a folder, or the default if the file is missing.

        Raises:
            StoreError: the file is damaged, or cannot be read.
        """
        try:
            return self._decode((folder / self.name).read_bytes())
        except FileNotFoundError:
            return self.default
        except (OSError, ValueError, FrameError) as error:
            raise StoreError(f"cannot read {folder / self.name}: {error}") from error

    def load(self, folder: Path, log: Logger | None = None, event: str = "") -> T:
        """Return the value in a folder. If the file is unreadable, log the ``event`` and return
        the default.
        """
        try:
            return self.read(folder)
        except StoreError as error:
            _report(log, event, error)
            return self.default

    def write(self, folder: Path, value: T, mode: int = 0o666) -> None:
        """Replace the file atomically and durably. ``mode`` is limited by the process's umask.

        Raises:
            StoreError: the disk is full or broken.
        """
        write_whole(folder / self.name, (self._encode(value),), mode=mode)

    def save(self, folder: Path, value: T, log: Logger | None = None, event: str = "") -> None:
        """Replace the file as ``write`` does. If that fails, log the ``event`` and go on."""
        try:
            self.write(folder, value)
        except StoreError as error:
            _report(log, event, error)

    def _encode(self, value: T) -> bytes:
        return self.to_json(value).encode()

    def _decode(self, content: bytes) -> T:
        return self.from_json(content)


class FrameFile[M: Message](RecordFile[M]):
    """A file with one message in its frame, which has a checksum and keeps the signature."""

    def _encode(self, value: M) -> bytes:
        return pack(value)

    def _decode(self, content: bytes) -> M:
        return unpack_as(type(self._default), content)


class FileFollower[T]:
    """Follows a record's file, which another process replaces."""

    def __init__(self, record: RecordFile[T], folder: Path) -> None:
        self._record, self._folder = record, folder
        self._stamp: tuple[int, int, int] | None = None

    def poll(self) -> T | None:
        """Return the file's value, or None if it is missing or unchanged since the last call.

        Raises:
            StoreError: the file has changed, and cannot be read.
        """
        path = self._folder / self._record.name
        try:
            status = path.stat()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StoreError(f"cannot read {path}: {error}") from error
        before, self._stamp = self._stamp, (status.st_ino, status.st_mtime_ns, status.st_size)
        return None if before == self._stamp else self._record.read(self._folder)


def _report(log: Logger | None, event: str, error: StoreError) -> None:
    if log is not None:
        log.error(event, error=str(error))


def _plain(value: bytes | Set[str]) -> str | list[str]:
    """Return the JSON form of bytes or of a set."""
    return value.decode() if isinstance(value, bytes) else sorted(value)
