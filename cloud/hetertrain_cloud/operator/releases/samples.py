"""Remembers each job's ``--sample`` on this machine. The cloud must not choose what is read."""

import json
from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_cloud.operator.access.login import login_file
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.storage.files import write_whole


def remember_sample(client: Client, job: str, folder: Path | None) -> None:
    """Store the absolute path of a job's sample; None forgets that of an earlier job."""
    known, key = _known(), _key(client, job)
    if folder is not None:
        known[key] = str(folder.resolve())
    elif known.pop(key, None) is None:
        return
    with suppress(OSError):  # The job exists by now, and release create can be given the folder.
        _file().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(_file(), [json.dumps(known, indent=1).encode()], mode=0o600)


def sample_of(client: Client, job: str) -> Path | None:
    """Return the sample that a job was last given on this machine."""
    folder = _known().get(_key(client, job))
    return Path(folder) if folder else None


def _file() -> Path:
    return login_file().parent / "samples.json"


def _key(client: Client, job: str) -> str:
    return f"{client.http.url} {job}"


def _known() -> dict[str, str]:
    try:
        return TypeAdapter(dict[str, str]).validate_json(_file().read_bytes())
    except OSError, ValueError:
        return {}
