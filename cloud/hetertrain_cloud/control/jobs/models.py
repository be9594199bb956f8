"""The models of a job's versions as files: exported from checkpoints on demand, and kept for good
if they are promoted. A job's ``Models`` are its folder, or its part of a shared store.
"""

import json
import shutil
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from safetensors import SafetensorError, safe_open

from hetertrain_cloud.control.db.problems import ProblemError, not_found
from hetertrain_cloud.store.checkpoints import (
    BEST,
    EVALUATED,
    EXPORTS,
    OLDER,
    PROMOTED,
    ROLLBACK_FILE,
    checkpoint_path,
    metadata_of,
    versions_in,
)
from hetertrain_cloud.store.file_store import FileStore, FolderStore
from hetertrain_cloud.store.history import HistoryError, JobHistory, noted_newest
from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.upgrade.formats import MODEL_FORMATS

EXPORTS_KEPT = 8
EXPORTS_AT_ONCE_MAX = 4
"""Each keeps a thread of the API busy for as long as the disk takes."""
BLOCK_BYTES = 1 << 20
_room = threading.BoundedSemaphore(EXPORTS_AT_ONCE_MAX)
_VERSIONS = ("checkpoints", f"checkpoints/{OLDER}")
"""Have versions as nodes train on from them. What was evaluated is kept beside them."""
Models = FileStore | Path


def kept(models: Models) -> set[int]:
    """Return the versions of a job whose models can be exported."""
    folders = (*_VERSIONS, BEST, EVALUATED, EXPORTS, PROMOTED)
    names = _store(models).names(*folders)
    return {version for folder in folders for version in versions_in(names, folder)}


def evaluated(models: Models) -> set[int]:
    """Return the versions of a job whose models are kept as they were evaluated."""
    names = _store(models).names(BEST, EVALUATED)
    return {*versions_in(names, BEST), *versions_in(names, EVALUATED)}


def best(models: Models) -> int | None:
    """Return the best version of a job; None: nothing was measured."""
    return max(versions_in(_store(models).names(BEST), BEST), default=None)


def model_file(models: Models, version: int, *, is_promoted: bool = False) -> Path:
    """Return a local file of a version's model, as it was evaluated if that is kept.

    Raises:
        ProblemError: 404, the model is not kept; 429, too many are being exported right now.
        StoreError: the store cannot be reached, or is full or broken.
    """
    store = _store(models)
    if (promoted := store.fetch(_name(PROMOTED, version))) is not None:
        return promoted
    source = _find(store, (BEST, EVALUATED, EXPORTS, *_VERSIONS), version)
    name = _name(PROMOTED if is_promoted else EXPORTS, version)
    if store.has(name) and (found := store.fetch(name)) and _is_same(source, found):
        return found
    with store.draft(name) as draft:
        try:
            _export(source, draft)
        except StoreError as error:
            raise not_found("version", f"{version} whose model can be read") from error
        exported = store.put(name, draft)
    others = [v for v in versions_in(store.names(EXPORTS), EXPORTS) if v != version]
    for old in others[:-EXPORTS_KEPT]:
        store.delete(_name(EXPORTS, old))
    return exported


def _store(models: Models) -> FileStore:
    return FolderStore(models) if isinstance(models, Path) else models


def _name(folder: str, version: int) -> str:
    return checkpoint_path(Path(folder), version).as_posix()


def _is_same(source: Path, target: Path) -> bool:
    """Tell whether an export is up to date: it may be of the version before it was evaluated."""
    try:
        return metadata_of(source)["digest"] == metadata_of(target)["digest"]
    except SafetensorError, OSError, KeyError:
        return False


def order_rollback(directory: Path, version: int, models: FileStore | None = None) -> int:
    """Let the aggregator of the job in a directory continue from a version when it next starts.
    ``models``: where to find it, if not there.

    Returns:
        The job's newest version so far.

    Raises:
        ProblemError: 404, the version is not kept.
        StoreError: the store cannot be reached, or the disk is full or broken.
    """
    own = FolderStore(directory)
    source = _find(models or own, (*_VERSIONS, PROMOTED, EXPORTS, BEST, EVALUATED), version)
    with own.draft(ROLLBACK_FILE) as draft:
        _export(source, draft)
        own.put(ROLLBACK_FILE, draft)
    with suppress(HistoryError):  # The aggregator repairs it.
        return JobHistory(directory).newest() or 0
    return noted_newest(directory)[1]


def _find(store: FileStore, folders: Iterable[str], version: int) -> Path:
    """Return the version's file in the first of the folders that has one.

    Raises:
        ProblemError: 404, none has.
    """
    paths = (store.fetch(_name(folder, version)) for folder in folders)
    found = next(filter(None, paths), None)
    if found is None:
        advice = "A job saves only some versions, and its newest when it stops"
        raise not_found("version", f"{version} whose model is still available. {advice}")
    return found


def _export(source: Path, target: Path) -> None:
    """Write the model of a checkpoint alone, without the aggregator's state.

    Raises:
        ProblemError: 429, too many are being exported right now.
        StoreError: the checkpoint is torn, or the disk full.
    """
    if not _room.acquire(blocking=False):
        text = "other models are being exported right now: try again in a few seconds"
        raise ProblemError(429, "too_often", text, 5)
    try:
        with safe_open(source, framework="numpy"), source.open("rb") as file:
            head = _head(file)
            with target.open("wb") as written:
                written.write(head)
                shutil.copyfileobj(file, written, BLOCK_BYTES)
    except (SafetensorError, OSError, KeyError, ValueError) as error:
        raise StoreError(f"cannot export the checkpoint {source}: {error}") from error
    finally:
        _room.release()


def _head(file: BinaryIO) -> bytes:
    """Read the head of a checkpoint's file; return it without the aggregator's state.

    Raises:
        KeyError, ValueError: it is not a checkpoint of this format.
    """
    head: dict[str, Any] = json.loads(file.read(int.from_bytes(file.read(8), "little")))
    metadata = head["__metadata__"]
    if metadata["format"] not in MODEL_FORMATS:
        raise ValueError(f"it is of format {metadata['format']}, which is unknown")
    metadata.pop("snapshot", None)
    text = json.dumps(head).encode()
    text += b" " * (-len(text) % 8)  # So that the tensors are aligned.
    return len(text).to_bytes(8, "little") + text
