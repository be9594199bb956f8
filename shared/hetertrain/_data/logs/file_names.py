"""Lets the words in a file's path qualify its signals, as in ``Gyroscope.z``.

Files whose paths differ only in such words belong to one drive, and are read as one log.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from posixpath import dirname
from typing import NamedTuple

from hetertrain._data.logs.drives import split_name
from hetertrain._data.logs.log import Log
from hetertrain._data.logs.rival_files import is_other_sensor
from hetertrain._data.logs.split import recording_date

_WORD = re.compile(r"[^\W\d_]+|\d+")

Read = Callable[[Path, Sequence[str]], Log]


class LogFile(NamedTuple):
    """A file, and what its name means for the requested signals."""

    path: Path
    name: str
    """Its path within the folder."""
    qualifiers: Mapping[str, str]
    """For each requested name that begins with words of the path, that beginning."""

    @property
    def drive(self) -> str:
        """Its name without the qualifiers and the format."""
        stem, _, rotation = split_name(self.name)
        for each in self.qualifiers.values():
            stem = _pattern(each).sub("*", stem)
        return f"{stem}.{rotation}" if rotation else stem


def log_files(files: Mapping[Path, str], signals: Sequence[str]) -> list[LogFile]:
    """Find the qualifiers of each file, which is given with its path within the folder."""
    users = defaultdict[str, list[str]](list)
    for name in signals:
        for dot in re.finditer(r"\.(?=.)", name):
            users[name[: dot.start()]].append(name)
    found = {path: dict[str, str]() for path in files}
    for qualifier in sorted(filter(_WORD.search, users), key=len):
        for path in _named(files, qualifier):
            found[path] |= dict.fromkeys(users[qualifier], qualifier)
    return [LogFile(path, name, found[path]) for path, name in files.items()]


def by_drive(files: Sequence[LogFile]) -> list[list[LogFile]]:
    """Group the files that have the qualified signals only together. Any other stays alone."""
    needed = sorted({name for each in files for name in each.qualifiers})
    groups = {each.path: [each] for each in files}
    for by_format in (True, False):
        drives = defaultdict[tuple[str, str], list[LogFile]](list)
        for file, *others in groups.values():
            if not others and 0 < len(file.qualifiers) < len(needed):
                drives[file.drive, split_name(file.name)[1] * by_format].append(file)
        for group in drives.values():
            if sorted(name for each in group for name in each.qualifiers) == needed:
                groups[group[0].path] = group
                for each in group[1:]:
                    del groups[each.path]
    return list(groups.values())


def read_qualified(file: LogFile, signals: Sequence[str], read: Read) -> Log:
    """Read a file, whose qualifiers join its signals' origins unless they are there already."""
    short = [name.removeprefix(f"{each}.") for name, each in file.qualifiers.items()]
    log = read(file.path, [*signals, *short])
    origin = {each: None for name, each in file.qualifiers.items() if not log.matches(name)}
    return _with_origin(log, tuple(origin)) if origin else log


def joined(logs: Sequence[Log]) -> Log:
    """Put the signals of one drive's files on one clock."""
    if len(logs) == 1:
        return logs[0]
    return replace(
        logs[0],
        signals=[
            replace(each, times=each.times + log.clock_start, rows=None)
            for log in logs
            for each in log.signals
        ],
        skipped_rows=sum(log.skipped_rows for log in logs),
        skipped_cells=sum(log.skipped_cells for log in logs),
        warnings=tuple(each for log in logs for each in log.warnings),
        clock_start=0.0,
        sources={},
        kind="table" if all(log.kind == "table" for log in logs) else "other",
    )


def _with_origin(log: Log, origin: tuple[str, ...]) -> Log:
    signals = [replace(each, origin=(*origin, *each.origin)) for each in log.signals]
    sources = {label: _with_origin(each, origin) for label, each in log.sources.items()}
    return replace(log, signals=signals, sources=sources, is_qualified=True)


def _named(files: Mapping[Path, str], qualifier: str) -> list[Path]:
    """Return the files that a qualifier names. ``Acceleration`` beats ``Linear Acceleration``."""
    drives = defaultdict[tuple[str, ...], dict[Path, set[str]]](dict)
    for path, name in files.items():
        stem = split_name(name)[0].casefold()
        if _pattern(qualifier).search(stem) and recording_date(name) is None:
            drives[dirname(stem), *re.findall(r"\d+", stem)][path] = set(_WORD.findall(stem))
    found = []
    for own in drives.values():
        fewest = min(own.values(), key=len)
        found += [p for p, w in own.items() if not (fewest < w and is_other_sensor(w - fewest))]
    return found


@lru_cache(maxsize=1024)
def _pattern(qualifier: str) -> re.Pattern[str]:
    """Match whole words and numbers, in any case and with any separators."""
    words = _WORD.findall(qualifier)
    first, last = (r"\d" if each.isdecimal() else r"[^\W\d_]" for each in (words[0], words[-1]))
    return re.compile(f"(?<!{first})" + r"[\W_]*".join(words) + f"(?!{last})", re.IGNORECASE)
