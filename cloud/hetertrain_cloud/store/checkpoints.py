"""The checkpoint store: safetensors files that are whole or not there, newest first, with
fall-back.

A checkpoint is written to a temporary file, synced, and renamed; its digest stands in its own
metadata, so that a torn or altered file is noticed and the one before it is used.

A server optimiser's state has a file of its own, whose digest is in its checkpoint, so no copy of a
model includes it.
"""

import json
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load_file

from hetertrain_cloud.store.old_models import old_digest
from hetertrain_cloud.store.tensor_file import tensor_file
from hetertrain_core.base.errors import FormatError, LayoutError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.strategies import State
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.upgrade.formats import MODEL_FORMAT, OLD_MODEL_FORMAT, check_model

KEPT = 3
OLDER = "older"
"""Folder in the store's: superseded checkpoints, ever fewer with age, to roll back to."""
STRATEGY = "strategy"
"""Folder in the store's: the server optimiser's state at each checkpoint, if it has any."""
BEST = "best"
"""Folder in a job's: the model of its best version."""
EVALUATED = "evaluated"
"""Folder in a job's: versions as they were evaluated."""
PROMOTED, EXPORTS = "promoted", "exports"
"""Folders in a job's: models that the control plane keeps for good, and for downloads."""
ROLLBACK_FILE = "rollback.safetensors"
"""In a job's folder: the model that its aggregator goes on from when it starts."""
FINAL_DUE_FILE = "final.due"
"""This file is in a job's folder from an aggregator's start until the final model is written."""
SMALL_BYTES, WRITE_BYTES_PER_SECOND = 4 << 20, 1 << 20
"""A model above this size is written repeatedly at no more than this rate."""
_UNUSABLE = (StoreError, LayoutError, SafetensorError, OSError, KeyError, ValueError)


@dataclass(frozen=True, slots=True)
class Stored:
    """A checkpoint, and the aggregator's state beside it."""

    checkpoint: Checkpoint
    snapshot: dict[str, Any]
    state: State
    """The server optimiser's."""


@dataclass(frozen=True, slots=True)
class CheckpointStore:
    """The checkpoints of one job in one directory: the newest ``KEPT``, which a start may need, and
    in ``OLDER`` one for each range of ages, to roll back to.
    """

    directory: Path
    layout: ParameterLayout
    keep_first: bool = False
    """Keep the oldest one too."""
    keep_every: int = 0
    """Versions whose number is a multiple of this are never deleted; 0: all are thinned out."""

    def save(
        self,
        checkpoint: Checkpoint,
        snapshot: dict[str, Any],
        metadata: dict[str, str] | None = None,
        state: State | None = None,
    ) -> Path:
        """Make a checkpoint durable, with the aggregator's plain data and optimiser state.

        Raises:
            StoreError: the disk is full or broken; older checkpoints are untouched.
        """
        path = checkpoint_path(self.directory, checkpoint.version)
        if state:  # First, so that no checkpoint is without it.
            digest = write_state(self._state_path(checkpoint.version), state)
            snapshot = snapshot | {"strategy_state": digest}
        write_model(
            path, self.layout, checkpoint, {"snapshot": json.dumps(snapshot), **(metadata or {})}
        )
        superseded = self._newest_first()[KEPT:]
        with store_errors(f"set older checkpoints in {self.directory} aside"):
            for old in superseded[:-1] if self.keep_first else superseded:
                self._set_aside(old)
            self._thin(checkpoint.version)
            for version in kept_versions(self.directory / STRATEGY) - self._kept().keys():
                self._state_path(version).unlink()
        return path

    def keep(self, checkpoint: Checkpoint, metadata: dict[str, str]) -> None:
        """Keep a version for downloads and rollbacks, without the state that a start would need.

        Raises:
            StoreError: the disk is full or broken.
        """
        if checkpoint.version not in self._kept():
            path = checkpoint_path(self.directory / OLDER, checkpoint.version)
            write_model(path, self.layout, checkpoint, metadata)

    def begin_at(self, version: int) -> None:
        """Set the checkpoints before a version aside: the journal does not lead on from them."""
        for older in kept_versions(self.directory):
            if older < version:
                self._set_aside(checkpoint_path(self.directory, older))

    def first_between(self, first: int, end: int | None) -> Stored | None:
        """Return the oldest whole checkpoint from ``first`` to before ``end``, if one is kept."""
        for version, path in sorted(self._kept().items()):
            if first <= version and (end is None or version < end):
                with suppress(*_UNUSABLE):
                    return self._read(path)
        return None

    def state_of(self, model: Checkpoint, strategy: str) -> State:
        """Return the state that a strategy had with a model; empty: no checkpoint has it."""
        kept, digest = self._kept(), model.digest()
        # A rollback that was interrupted has left the same model under a later number.
        for version in kept_versions(self.directory / STRATEGY):
            with suppress(*_UNUSABLE):
                if version >= model.version and metadata_of(kept[version])["digest"] == digest:
                    stored = self._read(kept[version])
                    if stored.snapshot["config"]["strategy"]["name"] == strategy:
                        return stored.state
        return {}

    def _kept(self) -> dict[int, Path]:
        folders = (self.directory / OLDER, self.directory)
        return {v: checkpoint_path(each, v) for each in folders for v in kept_versions(each)}

    def _state_path(self, version: int) -> Path:
        return checkpoint_path(self.directory / STRATEGY, version)

    def _set_aside(self, path: Path) -> None:
        older = self.directory / OLDER
        older.mkdir(exist_ok=True)
        path.replace(older / path.name)

    def _thin(self, newest: int) -> None:
        """Keep the oldest of each range of ages; the next older range begins where it ends, so that
        each has one at any time. Ages are counted in versions: minutes or days, as the job goes.
        """
        has_one: set[int] = set()
        for version in kept_versions(self.directory / OLDER):
            age_range = (newest - version).bit_length() // 2
            is_milestone = self.keep_every and version % self.keep_every == 0
            if age_range in has_one and not is_milestone:
                checkpoint_path(self.directory / OLDER, version).unlink(missing_ok=True)
            has_one.add(age_range)

    def oldest_version(self) -> int:
        """Return the version of the oldest checkpoint that is kept."""
        return kept_versions(self.directory)[0]

    def load(self, *, is_oldest: bool = False) -> Stored | None:
        """Return the newest or oldest checkpoint that is whole; None where none was ever written.

        Raises:
            StoreError: there are checkpoints, but none is whole.
        """
        paths = self._newest_first()
        for path in reversed(paths) if is_oldest else paths:
            try:
                return self._read(path)
            except FormatError:
                raise  # To go on from the one before would overwrite it.
            except _UNUSABLE as error:
                get_logger().error("checkpoint_unusable", path=str(path), error=str(error))
        if paths:
            raise StoreError(
                f"no checkpoint in {self.directory} is intact and belongs to this task: put one "
                "back from a backup, or move the folder away to start again"
            )
        return None

    def _newest_first(self) -> list[Path]:
        versions = reversed(kept_versions(self.directory))
        return [checkpoint_path(self.directory, version) for version in versions]

    def _read(self, path: Path) -> Stored:
        metadata, tensors = _read_tensors(path)
        checkpoint = _checked(path, self.layout, metadata, tensors)
        snapshot = json.loads(metadata["snapshot"])
        digest = snapshot.get("strategy_state")
        state = read_state(self._state_path(checkpoint.version), digest) if digest else {}
        return Stored(checkpoint, snapshot, state)


def write_pause_seconds(layout: ParameterLayout) -> float:
    """Return how long to wait between two writes of a model, to leave the disk to the journal."""
    num_bytes = 4 * layout.size
    return num_bytes / WRITE_BYTES_PER_SECOND if num_bytes > SMALL_BYTES else 0.0


def read_model(path: Path, layout: ParameterLayout) -> Checkpoint:
    """Read a model that ``write_model`` wrote.

    Raises:
        StoreError: the file is torn, altered, or of another format or task.
    """
    try:
        return _checked(path, layout, *_read_tensors(path))
    except (LayoutError, SafetensorError, OSError, KeyError, ValueError) as error:
        raise StoreError(f"cannot use the model {path}: {error}") from error


def read_fitting(path: Path, layout: ParameterLayout) -> Checkpoint:
    """Read a model of a job's earlier code, by the names of its tensors. Its digest depends on that
    code's layout, and is not compared.

    Raises:
        StoreError: the file is torn, or a tensor is missing, of another shape or not finite.
    """
    try:
        metadata, tensors = _read_tensors(path)
        checkpoint = Checkpoint(int(metadata["version"]), *layout.flatten(tensors))
    except (LayoutError, SafetensorError, OSError, KeyError, ValueError) as error:
        raise StoreError(str(error)) from error
    if (name := layout.not_finite(tensors)) is not None:
        raise StoreError(f"tensor {name!r} has a value that is not finite")
    return checkpoint


def checkpoint_path(directory: Path, version: int) -> Path:
    """Return where the checkpoint of a version is, if it is kept."""
    return directory / f"version-{version:08d}.safetensors"


def metadata_of(path: Path) -> dict[str, str]:
    """Return what a model's file says of the model, such as its version and digest."""
    with safe_open(path, framework="numpy") as file:
        metadata: dict[str, str] = file.metadata() or {}
    return metadata


def copy_with_metadata(source: Path, target: Path, entries: dict[str, str]) -> None:
    """Copy a safetensors file, and add or replace some entries of its metadata."""
    with source.open("rb") as file, target.open("wb") as written:
        head = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        head["__metadata__"] = (head.get("__metadata__") or {}) | entries
        content = json.dumps(head).encode()
        content += b" " * (-len(content) % 8)  # So that the tensors are aligned.
        written.write(len(content).to_bytes(8, "little") + content)
        shutil.copyfileobj(file, written)


def kept_versions(directory: Path) -> list[int]:
    """Return the versions whose files are in a directory, in order."""
    paths = directory.glob("version-*.safetensors")
    return sorted(int(path.stem.removeprefix("version-")) for path in paths)


def versions_in(names: Iterable[str], folder: str) -> list[int]:
    """Return the versions whose files are directly in a folder, in order, by a store's names."""
    found = (re.fullmatch(rf"{folder}/version-(\d+)\.safetensors", name) for name in names)
    return sorted(int(each[1]) for each in found if each)


def _read_tensors(path: Path) -> tuple[dict[str, str], dict[str, NDArray[np.generic]]]:
    with safe_open(path, framework="numpy") as file:
        metadata: dict[str, str] = file.metadata()
        check_model(path, metadata["format"])
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118  # no dict
    return metadata, tensors


def _checked(
    path: Path,
    layout: ParameterLayout,
    metadata: dict[str, str],
    tensors: dict[str, NDArray[np.generic]],
) -> Checkpoint:
    checkpoint = Checkpoint(int(metadata["version"]), *layout.flatten(tensors))
    is_old = metadata["format"] == OLD_MODEL_FORMAT
    if (old_digest(layout, tensors) if is_old else checkpoint.digest()) != metadata["digest"]:
        raise StoreError(f"{path} was altered: its digest is not {metadata['digest']}")
    return checkpoint


def write_model(
    path: Path,
    layout: ParameterLayout,
    checkpoint: Checkpoint,
    metadata: dict[str, str],
) -> None:
    """Write a model by tensor name, atomically.

    Raises:
        StoreError: the disk is full or broken; a file that was there is untouched.
    """
    metadata = metadata | {
        "format": MODEL_FORMAT,
        "version": str(checkpoint.version),
        "digest": checkpoint.digest(),
    }
    tensors = layout.unflatten(checkpoint.vector, checkpoint.integers, is_exact=True)
    write_whole(path, tensor_file(tensors | dict(layout.constants), metadata))


def write_state(path: Path, state: State) -> str:
    """Write a state atomically, and return its digest.

    Raises:
        StoreError: the disk is full or broken.
    """
    parts = tensor_file(state, {})
    write_whole(path, parts)
    return content_digest(*parts)


def read_state(path: Path, digest: str) -> State:
    """Read what ``write_state`` wrote.

    Raises:
        StoreError, SafetensorError, OSError: the file is altered, torn or missing.
    """
    state = load_file(path)
    if content_digest(*tensor_file(state, {})) != digest:
        raise StoreError(f"{path} was altered: its digest is not {digest}")
    return state
