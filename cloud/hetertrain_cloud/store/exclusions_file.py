"""The file in a job's folder through which its running aggregator learns who does not count. The
supervisor writes it from the control database.
"""

import json
from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_core.base.errors import StoreError
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.storage.files import write_whole

EXCLUSIONS_FILE = "exclusions.json"
_EXCLUSIONS = TypeAdapter(Exclusions)


def write_exclusions(directory: Path, exclusions: Exclusions) -> None:
    """Replace a job's file atomically.

    Raises:
        StoreError: the disk is full or broken.
    """
    keys = ("excluded", "included", "departed", "forgotten", "elsewhere")
    text = json.dumps({key: sorted(getattr(exclusions, key)) for key in keys})
    write_whole(directory / EXCLUSIONS_FILE, [text.encode()])


class FileFollower[T]:
    """Follows a JSON file that the supervisor replaces."""

    def __init__(self, path: Path, adapter: TypeAdapter[T]) -> None:
        self._path, self._adapter = path, adapter
        self._stamp: tuple[int, int, int] | None = None

    def poll(self) -> T | None:
        """Return what the file says; None: it has not changed since the last call, or is absent.

        Raises:
            StoreError: it has changed, and cannot be read.
        """
        try:
            status = self._path.stat()
            stamp = status.st_ino, status.st_mtime_ns, status.st_size
            if stamp == self._stamp:
                return None
            self._stamp = stamp
            return self._adapter.validate_json(self._path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise StoreError(f"cannot read {self._path}: {error}") from error


class ExclusionsReader(FileFollower[Exclusions]):
    """Follows one job's exclusions."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / EXCLUSIONS_FILE, _EXCLUSIONS)
