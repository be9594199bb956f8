"""The interface through which the control plane reaches models, packages and release files.

``FolderStore`` is the backend of one machine; ``bucket.objects`` has the one for S3.
"""

import hashlib
import secrets
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import sync
from hetertrain_core.storage.stored_files import damaged_files


class FileStore(Protocol):
    """Files by names such as ``best/version-00000007.safetensors``; each is whole or absent. Any
    thread may use it.

    Raises:
        StoreError: from every method; the backend cannot be reached, or is full or broken.
    """

    def names(self, *folders: str) -> dict[str, float]:
        """Return the files directly in these folders ("" is the top), and when each was written,
        in seconds since 1970.
        """

    def has(self, name: str) -> bool:
        """Tell whether there is a file, without fetching it."""

    def fetch(self, name: str) -> Path | None:
        """Return a local file with the content, to open within a minute; None: it is absent."""

    def draft(self, name: str) -> AbstractContextManager[Path]:
        """Lend a local path to write a file to, for ``put``. What is left there is deleted."""

    def put(self, name: str, draft: Path) -> Path:
        """Make a draft durable under a name, replacing any earlier file; return it as ``fetch``."""

    def delete(self, name: str) -> None:
        """Delete a file, if there is one."""

    def damaged(self) -> dict[str, str]:
        """Return where the files are that were found damaged and not replaced, by name."""


@dataclass(frozen=True, slots=True)
class FolderStore:
    """A ``FileStore`` whose names are paths below a directory."""

    directory: Path

    def names(self, *folders: str) -> dict[str, float]:
        """List folders."""
        found = {}
        for folder in folders:
            # Not a glob, for which a folder that cannot be read is empty.
            with store_errors(f"list {self.directory / folder}"), suppress(FileNotFoundError):
                for path in (self.directory / folder).iterdir():
                    with suppress(FileNotFoundError):  # It has just been renamed or deleted.
                        found[path.relative_to(self.directory).as_posix()] = path.stat().st_mtime
        return found

    def has(self, name: str) -> bool:
        """Tell whether there is a file."""
        return (self.directory / name).exists()

    def fetch(self, name: str) -> Path | None:
        """Return the file itself."""
        return self.directory / name if self.has(name) else None

    def draft(self, name: str) -> AbstractContextManager[Path]:
        """Lend a path beside the file."""
        return draft_beside(self.directory / name)

    def put(self, name: str, draft: Path) -> Path:
        """Sync a draft, and rename it."""
        path = self.directory / name
        with store_errors(f"write {path}"):
            sync(draft)
            draft.replace(path)
            sync(path.parent)
        return path

    def delete(self, name: str) -> None:
        """Delete a file."""
        with store_errors(f"delete {self.directory / name}"):
            (self.directory / name).unlink(missing_ok=True)

    def damaged(self) -> dict[str, str]:
        """Return the files that a reader has set aside."""
        return {path.name: str(path) for path in damaged_files(self.directory)}


@contextmanager
def draft_beside(path: Path) -> Iterator[Path]:
    """Lend a temporary path in a file's folder; another thread may be writing the same file.

    Raises:
        StoreError: the disk is full or broken.
    """
    draft = path.with_name(f"{path.stem}-{secrets.token_hex(4)}.tmp")
    with store_errors(f"write {path}"):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            yield draft
        finally:
            draft.unlink(missing_ok=True)


def store_file(path: Path, store: FileStore) -> str:
    """Copy a file to where it has its SHA-256 as name; return that.

    Raises:
        StoreError: the disk is full or broken.
    """
    with path.open("rb") as file:
        name = hashlib.file_digest(file, "sha256").hexdigest()
    with store.draft(name) as draft:
        shutil.copyfile(path, draft)
        store.put(name, draft)
    return name
