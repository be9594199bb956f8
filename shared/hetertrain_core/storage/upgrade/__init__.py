"""Opens state of other software versions: converts what is older, and refuses what is unknown.

A part calls its ``prepare_*`` while it owns its folder, before it reads anything there. Formats of
version 0.2.0 are read as they are. Those of 0.1.0 are converted by the modules here, which are
imported only if there is something to convert. Alembic migrates the control plane's database.

A conversion makes all of its result durable before it removes any original, and each of its steps
can be repeated. So after a kill or a full disk, the next start completes it.

It may import what ``storage`` may.
"""

from pathlib import Path

from hetertrain_core.storage.upgrade.formats import (
    GATEWAY_FOLDER_FORMAT,
    OLD_OUTBOX,
    check_folder,
    check_vectors,
    stamp_folder,
)


def prepare_vehicle(directory: Path, job: str | None, page_bytes: int) -> None:
    """Bring a vehicle's folder to today's formats. ``job`` gets state that names no job.

    Raises:
        FormatError: the state is unknown or newer; it is untouched.
        StoreError: the disk is full or broken; the originals are kept.
    """
    check_folder(directory)
    for folder in directory.glob("jobs/*"):
        check_vectors(folder)
    if (directory / OLD_OUTBOX).exists():
        from hetertrain_core.storage.upgrade.nodes import convert_vehicle

        convert_vehicle(directory, job, page_bytes)
    stamp_folder(directory)


def prepare_gateway(directory: Path, page_bytes: int) -> None:
    """Bring a gateway's folder to today's formats; raises as ``prepare_vehicle``."""
    check_folder(directory)
    check_vectors(directory)
    if (directory / OLD_OUTBOX).exists():
        from hetertrain_core.storage.upgrade.nodes import convert_gateway

        convert_gateway(directory, page_bytes)
    stamp_folder(directory, GATEWAY_FOLDER_FORMAT)
