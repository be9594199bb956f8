"""What links the releases of different jobs: the model's name, and the weights of a warm start."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypedDict, cast

import numpy as np
from safetensors import SafetensorError, safe_open
from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain._arrays import load_initial
from hetertrain._export import WEIGHTS
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.decisions.lifecycle import OFFERED
from hetertrain_cloud.store.file_store import FileStore
from hetertrain_core.base.errors import HetertrainError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import Role
from hetertrain_core.releases.release import Manifest

CANDIDATES_MAX = 20
"""An initial model is compared with the weights of this many releases, the newest first."""


class Parent(TypedDict):
    """The release whose weights a job's model began from."""

    release: str
    model: str
    generation: int
    """Of the job's model; an earlier or later one has other beginnings."""
    is_whole: bool
    """The job's version 0 is that release's model, with all of its tensors."""


def parent_of(job: Job) -> Parent | None:
    """Return the release that a job's newest warm start began from, if it is known."""
    return cast("Parent | None", job.parent)


def line_of(transaction: Transaction, *models: str) -> Sequence[Release]:
    """Return the releases under these names, of whichever job, the newest first."""
    query = select(Release).where(Release.model.in_(models)).order_by(Release.number.desc())
    return transaction.scalars(query).all()


def find_parent(
    transaction: Transaction, files: FileStore, initial_model: str | None, generation: int
) -> Parent | None:
    """Find the release that has an initial model's values in all tensors that both have.

    Args:
        transaction: reads the releases.
        files: has the initial model and the releases' weights.
        initial_model: its SHA-256; None if the job has none.
        generation: of the job's model that begins with it.
    """
    query = select(Release).where(Release.state.in_(OFFERED), Release.tally.is_(None))
    query = query.order_by(Release.created_at.desc()).limit(CANDIDATES_MAX)
    releases = transaction.scalars(query).all() if initial_model else ()
    if not releases or (path := files.fetch(initial_model or "")) is None:
        return None
    try:
        arrays, layout = load_initial(path)
    except HetertrainError:  # Raw weights for an installed task may be in a dtype that NumPy lacks.
        return None
    trained = {place.name for place in layout.places if place.role is Role.PARAMETER}
    names = {place.name for place in layout.places}
    for release in releases:
        weights = Manifest.model_validate_json(release.manifest).files.get(WEIGHTS)
        try:
            shared, own = _compare(arrays, files.fetch(weights.sha256) if weights else None)
        except StoreError as error:  # The new job may have nothing to do with that release.
            get_logger().warning("parent_not_compared", release=release.name, error=str(error))
            continue
        if shared & trained:  # A frozen backbone alone is common to unrelated models.
            is_whole = shared == arrays.keys() and own <= names and not generation
            return Parent(
                release=release.name, model=release.model, generation=generation, is_whole=is_whole
            )
    return None


def _compare(arrays: Mapping[str, np.ndarray], path: Path | None) -> tuple[set[str], set[str]]:
    """Name the tensors that a file has in the same shape, and all that it has. Both are empty
    unless the values agree.
    """
    if path is not None:
        with suppress(OSError, SafetensorError, TypeError), safe_open(path, "numpy") as file:
            names = arrays.keys() & file.keys()
            names = {n for n in names if tuple(file.get_slice(n).get_shape()) == arrays[n].shape}
            if all(np.array_equal(file.get_tensor(name), arrays[name]) for name in names):
                return names, set(file.keys())
    return set(), set()


def successor_advice(job: str, parent: Parent | None, model: str | None = None) -> list[str]:
    """Suggest ``--as`` to a job that began from a release, unless ``model`` has that one's name."""
    if parent is None or parent["model"] == (model or job):
        return []
    return [
        f"{job} began from the weights of {parent['release']}, but its model would not replace "
        f"that release in vehicles. For that, give release create the flag --as {parent['model']}"
    ]
