"""The file in a job's folder through which its running aggregator learns which versions are
released. The supervisor writes it from the control database.
"""

from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_cloud.store.exclusions_file import FileFollower
from hetertrain_core.storage.files import write_whole

RELEASED_FILE = "released.json"


@dataclass(frozen=True, slots=True)
class ReleasedVersions:
    """The versions of a job that its releases have."""

    in_use: tuple[int, ...] = ()
    """Those that vehicles are told to run, the newest release first. They are evaluated."""
    kept: tuple[int, ...] = ()
    """Those that may come into use, when a release is signed or taken back."""
    decayed_at: int = 0
    """When a release in use has last decayed, in seconds since 1970; 0: none is decayed."""
    taken_back: tuple[int, ...] = ()
    """Those whose newest release was taken back. The job never rolls back to them by itself."""


_RELEASED = TypeAdapter(ReleasedVersions)


def write_released(directory: Path, released: ReleasedVersions) -> None:
    """Replace a job's file atomically.

    Raises:
        StoreError: the disk is full or broken.
    """
    write_whole(directory / RELEASED_FILE, [_RELEASED.dump_json(released)])


def released_reader(directory: Path) -> FileFollower[ReleasedVersions]:
    """Return what follows the file of the job in a directory."""
    return FileFollower(directory / RELEASED_FILE, _RELEASED)
