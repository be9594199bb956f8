"""Remembers each job's ``--sample`` on this machine. The cloud must not choose what is read."""

from contextlib import suppress
from pathlib import Path

from hetertrain_cloud.operator.access.login import login_file
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.records import RecordFile

_FILE = RecordFile[dict[str, str]]("samples.json", {})
"""The samples' paths by cloud and job, in the folder of the login."""


def remember_sample(client: Client, job: str, folder: Path | None) -> None:
    """Store the absolute path of a job's sample; None forgets that of an earlier job."""
    directory = login_file().parent
    known, key = _FILE.load(directory), _key(client, job)
    if folder is not None:
        known[key] = str(folder.resolve())
    elif known.pop(key, None) is None:
        return
    # The job exists by now, and release create can be given the folder.
    with suppress(OSError, StoreError):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _FILE.write(directory, known, mode=0o600)


def sample_of(client: Client, job: str) -> Path | None:
    """Return the sample that a job was last given on this machine."""
    folder = _FILE.load(login_file().parent).get(_key(client, job))
    return Path(folder) if folder else None


def _key(client: Client, job: str) -> str:
    return f"{client.http.url} {job}"
