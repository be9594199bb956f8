"""The file in a job's folder from which its aggregator learns which vehicles share a label.

It has each group's places on the ring of samples, and neither names nor labels.
"""

from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_cloud.evaluation.sampling import GroupPlaces
from hetertrain_cloud.store.exclusions_file import FileFollower
from hetertrain_cloud.store.history import GROUPS_FILE
from hetertrain_core.storage.files import write_whole

_GROUPS: TypeAdapter[GroupPlaces] = TypeAdapter(GroupPlaces)


def write_groups(directory: Path, groups: GroupPlaces) -> None:
    """Replace a job's file atomically.

    Raises:
        StoreError: the disk is full or broken.
    """
    write_whole(directory / GROUPS_FILE, [_GROUPS.dump_json(groups)])


def groups_reader(directory: Path) -> FileFollower[GroupPlaces]:
    """Return what follows the file of the job in a directory."""
    return FileFollower(directory / GROUPS_FILE, _GROUPS)
