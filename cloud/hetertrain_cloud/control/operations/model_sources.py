"""Finds the file that a job's ``initial_model`` names: an upload, a version or a release."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from hetertrain._export import WEIGHTS
from hetertrain._task.names import Names
from hetertrain_cloud.control.db.declaration import declaration_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.control.queries.named_versions import version_number
from hetertrain_cloud.control.releases.releases import input_of
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.fields import VersionName
from hetertrain_cloud.store.model_names import with_names
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_cloud.store.work_folders import work_folder
from hetertrain_core.releases.release import Manifest

RIGHTS = {"job": "versions:read", "release": "releases:read"}
"""What a caller needs to start from a model of each kind."""


@dataclass(frozen=True, slots=True)
class ModelSource:
    """A model to start from."""

    file: Path
    name: str
    """As ``initial_model`` would name it, with a version's number in place of ``best``."""

    @property
    def is_upload(self) -> bool:
        """Whether its name is the SHA-256 of a file in the store."""
        return right_for(self.name) is None


def right_for(source: str | None) -> str | None:
    """Return the right that it takes to read a model; None: it is no job's or release's."""
    return RIGHTS.get((source or "").partition(":")[0])


def uploaded(stores: Stores, option: str, digest: str) -> Path:
    """Return the file that a job's option names, or raise a ``ProblemError`` (422)."""
    if (file := stores.files.fetch(digest)) is None:
        raise ProblemError(422, "file_unknown", f"{option}: upload the file {digest} first")
    return file


@contextmanager
def opened(stores: Stores, source: str) -> Iterator[ModelSource]:
    """Lend a model's file, with the names of its signals and classes in its metadata.

    Raises:
        ProblemError: 404 or 409, there is no such version or release; 422, no such upload.
    """
    kind, _, name = source.partition(":")
    if kind == "job":
        name, _, given = name.partition("@")
        named: VersionName = "latest" if given == "latest" else "best"
        version = version_number(stores, name, int(given) if given.isdecimal() else named)
        source, (file, names) = f"job:{name}@{version}", _of_version(stores, name, version)
    elif kind == "release":
        file, names = _of_release(stores, stores.database.find(Release, name))
    else:
        file, names = uploaded(stores, "initial_model", source), Names()
    with work_folder("start") as folder:
        # A job replaces its best model, and a cache drops its files, while a conversion runs.
        own = folder / WEIGHTS
        try:
            os.link(file, own)
        except OSError:
            shutil.copyfile(file, own)
        yield ModelSource(with_names(own, names, folder), source)


def _of_version(stores: Stores, name: str, version: int) -> tuple[Path, Names]:
    job = stores.database.find(Job, name)
    file = model_file(stores.models(name), version)
    is_current = version >= code_at(stores.history(name)).first_version
    declared = declaration_of(job) if is_current else None
    return file, Names.of_input(declared.input if declared else None)


def _of_release(stores: Stores, release: Release) -> tuple[Path, Names]:
    """Prefer the release's version, because a task's own export may have changed the weights."""
    with stores.database.read() as transaction:
        job = transaction.get(Job, release.job)
    # The job may have been deleted, and its name used again.
    if job is not None and job.created_at <= release.created_at:
        with suppress(ProblemError):
            file = model_file(stores.models(job.name), release.version)
            return file, Names.of_input(input_of(release))
    manifest = Manifest.model_validate_json(release.manifest) if release.manifest else None
    files = manifest.files if manifest else {}
    if manifest is None or WEIGHTS not in files or not stores.files.has(files[WEIGHTS].sha256):
        text = (
            f"{release.name} has no {WEIGHTS} in the cloud, and its job's version is gone: start "
            "from another release, or upload the weights"
        )
        raise conflict("weights_gone", text)
    names = Names.of_release(manifest, lambda name: stores.file(files[name].sha256))
    return stores.file(files[WEIGHTS].sha256), names
