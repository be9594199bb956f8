"""The models of a job's versions as files: exported from checkpoints on demand, and kept for good
if they are promoted.
"""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

from safetensors import SafetensorError, safe_open

from hetertrain.errors import StoreError
from hetertrain.storage.files import write_whole
from hetertrain.upgrade.formats import MODEL_FORMATS
from hetertrain_cloud.control.problems import ProblemError, not_found
from hetertrain_cloud.store.checkpoints import (
    BEST,
    EVALUATED,
    OLDER,
    ROLLBACK_FILE,
    checkpoint_path,
    kept_versions,
    metadata_of,
)

EXPORTS_KEPT = 8
EXPORTS_AT_ONCE_MAX = 4
"""Each keeps a thread of the API busy for as long as the disk takes."""
BLOCK_BYTES = 1 << 20
_room = threading.BoundedSemaphore(EXPORTS_AT_ONCE_MAX)
_VERSIONS = ("checkpoints", f"checkpoints/{OLDER}")
"""Have versions as nodes train on from them. What was evaluated is kept beside them."""


def kept(directory: Path) -> set[int]:
    """Return the versions whose models can be exported, of the job in a directory."""
    names = (*_VERSIONS, BEST, EVALUATED, "exports", "promoted")
    return {version for name in names for version in kept_versions(directory / name)}


def best(directory: Path) -> int | None:
    """Return the best version of the job in a directory; None: nothing was measured."""
    return max(kept_versions(directory / BEST), default=None)


def model_file(directory: Path, version: int, *, is_promoted: bool = False) -> Path:
    """Return the file of a version's model, as it was evaluated if that is kept.

    Raises:
        ProblemError: 404, the model is not kept; 429, too many are being exported right now.
    """
    promoted = checkpoint_path(directory / "promoted", version)
    exported = checkpoint_path(directory / "exports", version)
    target = promoted if is_promoted or promoted.exists() else exported
    source = _find(directory, (BEST, EVALUATED, "promoted", "exports", *_VERSIONS), version)
    if not _is_same(source, target) and not promoted.exists():
        try:
            _export(source, target)
        except StoreError as error:
            raise not_found("version", f"{version} whose model can be read") from error
        others = [v for v in kept_versions(directory / "exports") if v != version]
        for old in others[:-EXPORTS_KEPT]:
            checkpoint_path(directory / "exports", old).unlink(missing_ok=True)
    return target


def _is_same(source: Path, target: Path) -> bool:
    """Tell whether an export is up to date: it may be of the version before it was evaluated."""
    try:
        return metadata_of(source)["digest"] == metadata_of(target)["digest"]
    except (SafetensorError, OSError, KeyError):
        return False


def order_rollback(directory: Path, version: int) -> None:
    """Let a job's aggregator continue from a version when it next starts.

    Raises:
        ProblemError: 404, the version is not kept.
        StoreError: the disk is full or broken.
    """
    source = _find(directory, (*_VERSIONS, "promoted", "exports", BEST, EVALUATED), version)
    _export(source, directory / ROLLBACK_FILE)


def _find(directory: Path, names: Iterable[str], version: int) -> Path:
    """Return the version's file in the first of the folders that has one.

    Raises:
        ProblemError: 404, none has.
    """
    paths = (checkpoint_path(directory / name, version) for name in names)
    found = next((path for path in paths if path.exists()), None)
    if found is None:
        raise not_found("version", f"{version} whose model is kept")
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
    # Another thread may be writing the same target.
    temporary = target.with_name(f"{target.stem}-{secrets.token_hex(4)}.tmp")
    try:
        with safe_open(source, framework="numpy"), source.open("rb") as file:
            tensors = iter(lambda: file.read(BLOCK_BYTES), b"")
            write_whole(target, chain((_head(file),), tensors), temporary)
    except (SafetensorError, OSError, KeyError, ValueError) as error:
        raise StoreError(f"cannot read the checkpoint {source}: {error}") from error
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
