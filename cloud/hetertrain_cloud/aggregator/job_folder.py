"""Prepares a job's folder for this release: joins ``storage.upgrade`` to the job's stores."""

import json
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError

from hetertrain_cloud.aggregator.run_id import later_run_id
from hetertrain_cloud.aggregator.upgrade.jobs import convert_history, repeat_journal
from hetertrain_cloud.store.checkpoints import (
    OLDER,
    CheckpointStore,
    checkpoint_path,
    metadata_of,
    write_model,
)
from hetertrain_cloud.store.history import LADDER
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.storage.database import own_directory, store_errors
from hetertrain_core.storage.files import sync, write_whole
from hetertrain_core.storage.upgrade import formats
from hetertrain_core.storage.upgrade.old_stores import ORIGINALS, retire


def prepare_histories(jobs_directory: Path) -> None:
    """Convert the history of each job, also of stopped ones. One that fails is logged, and its
    aggregator tries again.
    """
    for inbox in jobs_directory.glob(f"*/{formats.OLD_INBOX}"):
        try:
            with own_directory(inbox.parent), store_errors(f"convert {inbox.parent}"):
                formats.check_folder(inbox.parent)
                convert_history(inbox.parent, LADDER)
        except StoreError as error:
            get_logger().error("history_not_converted", job=inbox.parent.name, error=str(error))


def prepare_job(directory: Path, layout: ParameterLayout) -> None:
    """Bring a job's folder, which the caller owns, to this release's formats.

    Raises:
        FormatError: the state is unknown or newer; it is untouched.
        StoreError: the disk is full or broken, or no checkpoint is of this layout.
    """
    formats.check_folder(directory)
    checkpoints = CheckpointStore(directory / "checkpoints", layout)
    found = _formats(checkpoints)
    for path, name in found.items():
        if name.removeprefix("hetertrain-").isdigit():
            formats.check_model(path, name)
    if (directory / formats.OLD_INBOX).exists() or formats.OLD_MODEL_FORMAT in found.values():
        with store_errors(f"convert {directory}"):
            _convert(directory, checkpoints)
    formats.stamp_folder(directory, formats.JOB_FOLDER_FORMAT)


def _convert(directory: Path, checkpoints: CheckpointStore) -> None:
    stored = checkpoints.load()
    convert_history(directory, LADDER)
    if stored is not None and "terms" in stored.snapshot:
        model, snapshot, is_whole = repeat_journal(
            directory, LADDER, checkpoints.layout, stored.checkpoint, stored.snapshot
        )
        if not is_whole:
            # Versions of these numbers may have been others: nodes must not take one for the other.
            get_logger().error("journal_damaged", version=model.version)
            run_id = snapshot["config"]["run_id"]
            snapshot["config"]["run_id"] = later_run_id(run_id, run_id)
        for path in _old(checkpoints):  # The new one may take the name of one of them.
            write_whole(directory / ORIGINALS / "checkpoints" / path.name, (path.read_bytes(),))
        # Not ``save``, which thins out older checkpoints.
        target = checkpoint_path(checkpoints.directory, model.version)
        write_model(target, checkpoints.layout, model, {"snapshot": json.dumps(snapshot)})
    # The new journal does not lead on from these, so they serve rollbacks only.
    for path in _old(checkpoints):
        (path.parent / OLDER).mkdir(exist_ok=True)
        path.rename(path.parent / OLDER / path.name)
        sync(path.parent)
    retire(directory, [formats.OLD_INBOX], keeps=True)
    get_logger().info("state_converted", path=str(directory))


def _old(checkpoints: CheckpointStore) -> list[Path]:
    """Return those of the old format, and torn ones, which would push a new one aside."""
    found, old = _formats(checkpoints), formats.OLD_MODEL_FORMAT
    paths = checkpoints.directory.glob("version-*.safetensors")
    return [path for path in paths if found.get(path, old) == old]


def _formats(checkpoints: CheckpointStore) -> dict[Path, str]:
    found = {}
    for path in checkpoints.directory.glob("version-*.safetensors"):
        with suppress(SafetensorError, OSError, KeyError):  # ``load`` reports a torn one.
            found[path] = metadata_of(path)["format"]
    return found
