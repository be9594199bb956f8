"""Turns what ``--initial-model`` names into a file: a job's version, a release, or a file."""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hetertrain.errors import ControlError, CredentialError, SettingsError
from hetertrain.export import WEIGHTS
from hetertrain.ota import interface
from hetertrain.ota.release import Manifest
from hetertrain.storage.files import sha256_of
from hetertrain.task.names import NAMES_KEY, Names
from hetertrain.text import printable
from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.login import connect
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.store.checkpoints import add_metadata

FORMS = "a safetensors file, job:NAME, job:NAME@VERSION or release:NAME"
_IN_CLOUD = re.compile(r"job:(?P<job>[^@]+)(@(?P<version>\d{1,18}))?|release:(?P<release>.+)")


@contextmanager
def old_model(source: str | Path | None, client: Client | None = None) -> Iterator[Path | None]:
    """Give the file of an initial model for a block, with its names in its metadata.

    Without a ``client``, jobs and releases are those of the login's control plane.

    Raises:
        ControlError: the cloud has no such job, version or release.
        SettingsError: there is no such file, or no model to start from.
    """
    if source is None:
        yield None
        return
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hetertrain-start-")))
        file = Path(source)
        if found := _IN_CLOUD.fullmatch(str(source)):
            client = client or stack.enter_context(connect(argparse.Namespace(url=None)))
            file = folder / WEIGHTS
            if found["release"]:
                names = _fetch_release(client, found["release"], file)
            else:
                names = _fetch_version(client, found["job"], found["version"], file)
        elif file.is_file():
            names = _beside(file)
        else:
            raise SettingsError(f"there is no initial model {source}: give {FORMS}")
        # Only a manifest or the job itself has the names of a model whose file lacks them.
        named, text = folder / "named.safetensors", names.metadata().get(NAMES_KEY)
        yield named if text and add_metadata(file, named, NAMES_KEY, text) else file


def _fetch_version(client: Client, name: str, given: str | None, file: Path) -> Names:
    job = client.send(routes.show_job(name))
    if (version := job.best if given is None else int(given)) is None:
        raise SettingsError(
            f"{name} has no best version, because none is evaluated yet: name one, as "
            f"job:{name}@{job.version or 0}"
        )
    client.http.download(routes.download_model(name, version).path, file)
    sys.stderr.write(f"Starting from version {version} of {printable(name)}\n")
    return Names.of_input(job.input if version >= job.code_since else None)


def _fetch_release(client: Client, name: str, file: Path) -> Names:
    """Prefer the release's version, because a task's own export may have changed the weights."""
    release = client.send(routes.show_release(name))
    with suppress(ControlError):  # The job may have been deleted, and its name used again.
        if client.send(routes.show_job(release.job)).created_at <= release.created_at:
            client.http.download(routes.download_model(release.job, release.version).path, file)
            return Names.of_input(release.input)
    manifest = Manifest.model_validate_json(release.manifest) if release.manifest else None
    if manifest is None or WEIGHTS not in manifest.files:
        raise SettingsError(f"{name} has no {WEIGHTS}, and its job's version is gone")
    for each in manifest.files.keys() & {WEIGHTS, interface.FILE}:
        digest, target = manifest.files[each].sha256, file.with_name(each)
        client.http.download(routes.download_release_file(name, digest).path, target)
        if sha256_of(target) != digest:
            raise CredentialError(f"the cloud's {each} of {name} does not have its SHA-256")
    return _of_release(manifest, file)


def _beside(file: Path) -> Names:
    with suppress(OSError, ValueError):  # It is no release's file.
        manifest = Manifest.model_validate_json(file.with_name("manifest.json").read_bytes())
        if file.name in manifest.files:
            return _of_release(manifest, file)
    return Names()


def _of_release(manifest: Manifest, file: Path) -> Names:
    """Return the names of the release whose folder has this file."""
    found = manifest.interface
    if interface.FILE in manifest.files:
        found = json.loads(file.with_name(interface.FILE).read_bytes())
    if found is None:
        return Names.of_input(manifest.input)
    return Names(*(tuple(found.get(key, ())) for key in interface.NAMES))
