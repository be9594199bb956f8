"""Where a trainer keeps its decoded logs, and its record of what it skipped.

Both depend on the data. They lie in the scratch folder, and only two counts are sent.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple
from functools import lru_cache
from pathlib import Path

from hetertrain._data.logs import cache_files
from hetertrain._data.skipped import Skipped, listening
from hetertrain_core.base.logging import get_logger
from hetertrain_vehicle.settings import VehicleSettings

RECORD, RECORD_BYTES_MAX = "skipped.jsonl", 8 << 20
DISK_SHARE = 0.25
"""Of the owner's ``disk_mib``, for the cache."""
RECOUNT_SECONDS = 60
"""A file that is deleted leaves the counts after this time."""

_record: Path | None = None
"""That of this trainer. Its task's worker processes write to it too."""


def cache_of(settings: VehicleSettings) -> tuple[Path, int]:
    """Return the folder of the job's decoded logs, and how many bytes it may hold."""
    folder = settings.directory / "scratch" / cache_files.FOLDER / settings.job_directory.name
    most = cache_files.VEHICLE_BYTES_MAX
    if settings.disk_mib is not None:
        most = min(most, int(DISK_SHARE * settings.disk_mib * 2**20))
    return folder.absolute(), most


@contextmanager
def reading_data(folder: Path, bytes_max: int) -> Iterator[None]:
    """Cache the logs that the task reads meanwhile, and log and record what it skips."""
    global _record  # noqa: PLW0603
    _record = record = folder / RECORD
    known, logged = dict[str, Skipped](), set[str]()
    with suppress(OSError):
        record.unlink()

    def note(skipped: Skipped) -> None:
        if skipped == known.get(skipped.path, Skipped(skipped.path)):
            return
        known[skipped.path] = skipped
        if skipped and skipped.path not in logged:  # A growing file's last row is cut now and then.
            logged.add(skipped.path)
            get_logger().warning("data_skipped", what=str(skipped))
        with suppress(OSError):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            is_full = record.exists() and record.stat().st_size > RECORD_BYTES_MAX / 2
            with record.open("w" if is_full else "a", encoding="utf-8") as file:
                for each in known.values() if is_full else [skipped]:
                    *head, warnings, frames, _ = astuple(each)
                    file.write(json.dumps([*head, *[frames] * bool(frames), *warnings]) + "\n")

    with cache_files.using(folder, bytes_max), listening(note):
        yield


def last_skipped(settings: VehicleSettings) -> list[Skipped]:
    """Return what the job's last trainer skipped in the files that still exist."""
    return _read(cache_of(settings)[0] / RECORD)


def count_skipped() -> tuple[int, int] | None:
    """Return this trainer's ``NodeState.skipped_data``. Each file counts as it was last read."""
    with suppress(OSError):
        if _record is not None:
            found = _record.lstat()
            return _count(
                _record, (found.st_size, found.st_mtime_ns, time.monotonic() // RECOUNT_SECONDS)
            )
    return None


@lru_cache(maxsize=1)
def _count(record: Path, _stamp: object) -> tuple[int, int] | None:
    files = {os.path.realpath(each.path): each for each in _read(record)}.values()
    rows = sum(each.rows + each.frames for each in files if not each.reason)
    counts = sum(bool(each.reason) for each in files), min(max(rows, 0), 1 << 40)
    return counts if any(counts) else None


def _read(record: Path) -> list[Skipped]:
    found: dict[str, Skipped] = {}
    # The task may have put anything there, such as a pipe.
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW
    with suppress(OSError), os.fdopen(os.open(record, flags), "rb") as file:
        for line in (file.read(RECORD_BYTES_MAX) or b"").splitlines():
            with suppress(ValueError, RecursionError):
                match json.loads(line):
                    case [str(path), int(rows), int(cells), str(reason), *rest]:
                        frames = rest.pop(0) if rest and isinstance(rest[0], int) else 0
                        warnings = tuple(map(str, rest))
                        found[path] = Skipped(path, rows, cells, reason, warnings, frames)
    return [each for each in found.values() if each and os.path.lexists(each.path)]
