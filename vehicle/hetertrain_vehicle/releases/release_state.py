"""What a vehicle remembers of one job's releases, on its disk: JSON with a checksum, and a second
copy of it, so that a flipped bit neither changes a verdict nor loses it.
"""

import hashlib
import json
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.storage.files import write_whole
from hetertrain_vehicle.releases.installation import Save
from hetertrain_vehicle.releases.progress import ReleaseProgress

STATE_FILE, COPY_FILE = "state.json", "state.copy"
FORMAT = 2
FIRST_KEYS = {"before", "withdrawn", "trials"}
"""Of stored files of format 1, which had neither a number nor a checksum."""


def read_progress(folder: Path, log: Logger) -> tuple[ReleaseProgress, bool]:
    """Return what is remembered, and whether the files need no rewriting.

    Raises:
        StoreError: a newer agent has written them.
    """
    found, num_missing = [], 0
    for path in (folder / STATE_FILE, folder / COPY_FILE):
        try:
            found.append(_parse(path))
        except FileNotFoundError:
            num_missing += 1
        except (OSError, ValueError, TypeError, KeyError) as error:
            log.warning("release_state_damaged", file=str(path), error=str(error))
    return found[0] if found else ReleaseProgress(), 2 in (len(found), num_missing)


def write_progress(folder: Path, save: Save) -> None:
    """Write the files; raises ``StoreError``."""
    plain = save.progress | {"format": FORMAT}
    text = json.dumps(plain | {"checksum": _checksum(plain)}).encode()
    for name in (COPY_FILE, STATE_FILE) if save.is_decisive else (STATE_FILE,):
        write_whole(folder / name, (text,))


def _parse(path: Path) -> ReleaseProgress:
    plain = dict(json.loads(path.read_bytes()))
    if plain.keys() == FIRST_KEYS:
        plain["used"] = [plain["before"]] if plain["before"] else []
    elif plain.pop("checksum") != _checksum(plain):
        raise ValueError("its checksum is wrong")
    elif plain["format"] != FORMAT:
        raise StoreError(f"{path} has format {plain['format']}, not {FORMAT}: upgrade the agent")
    return ReleaseProgress.model_validate(plain)


def _checksum(plain: dict[str, Any]) -> str:
    return hashlib.blake2b(json.dumps(plain).encode(), digest_size=8).hexdigest()
