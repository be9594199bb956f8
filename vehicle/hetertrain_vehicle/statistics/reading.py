"""Reads the numbers of the tables that the owner lists. As a program, it turns a request on
standard input into the vector of an answer on standard output, both as JSON.
"""

from __future__ import annotations

import json
import math
import resource
import signal
import sys
from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from hetertrain.csv_file import AMBIGUOUS_NUMBER
from hetertrain.errors import TableError
from hetertrain.privacy.statistics import (
    Definition,
    answer_vector,
    has_wildcards,
    read_definition,
    why_unanswerable,
)
from hetertrain.tables import Columns, Row, is_parquet, iter_table
from hetertrain_vehicle.statistics.patterns import expand, is_listed, overlaps

FILE_BYTES_MAX = 32 << 20
"""Of all files of one answer together."""
MEMORY_BYTES_MAX = 512 << 20
"""Of the reading process, which bounds what a compressed file may unpack to."""


@dataclass(slots=True)
class Numbers:
    """What one or more files hold."""

    columns: dict[str, array[float]] = field(default_factory=dict)
    ambiguous: set[str] = field(default_factory=set)
    """Columns with a cell such as ``1,234``. They are empty: skipping those cells, or their file,
    would drop the large values."""
    num_files: int = 0
    left_out: dict[str, str] = field(default_factory=dict)
    """Why each of the other files was not read."""

    def add(self, path: Path, more: Numbers) -> None:
        """Append a file's numbers. Its columns may be spelt in another case."""
        earlier = Columns(path, list(self.columns))
        for spelling, values in more.columns.items():
            found = earlier.find(spelling)
            name = earlier.names[found[0]] if len(found) == 1 else spelling
            self.columns.setdefault(name, array("d")).extend(values)
            if spelling in more.ambiguous or name in self.ambiguous:
                self.ambiguous.add(name)
                self.columns[name] = array("d")
        self.num_files += 1


def refusal(name: str, patterns: Sequence[str]) -> str:
    """Return why no data could answer a question about a name or pattern; empty: some could.

    The disk is not looked at, because the cloud sees a refusal.
    """
    if not has_wildcards(name):
        if not is_listed(name, patterns):
            return "its owner does not list this file in statistics_files"
        return _why_unreadable(name)
    listed = [each for each in patterns if overlaps(name, each) or is_listed(name, [each])]
    if not listed:
        return "its owner lists no file that this pattern can match"
    reasons = [_why_unreadable(name) or _why_unreadable(each) for each in listed]
    return reasons[0] if all(reasons) else ""


def _why_unreadable(name: str) -> str:
    if is_parquet(Path(name)) and find_spec("pyarrow") is None:
        return "reading Parquet needs pyarrow, which this vehicle lacks"
    return why_unanswerable(name)


def locate(directory: Path, name: str, patterns: Sequence[str]) -> Path:
    """Return the file of a name. After all links it must be a listed one in the data folder.

    Raises:
        TableError: it is not, or it is missing, too large or of another format.
    """
    root, path = directory.resolve(), directory / name
    if not path.is_file():
        raise TableError(f"{path} is not a file")
    real = path.resolve()
    if not real.is_relative_to(root) or not is_listed(real.relative_to(root).as_posix(), patterns):
        raise TableError(f"{path} leads to a file that statistics_files does not list")
    if reason := _why_unreadable(real.name):
        raise TableError(reason)
    if real.stat().st_size > FILE_BYTES_MAX:
        raise TableError(f"{path} has more than {FILE_BYTES_MAX >> 20} MiB")
    return real


def read_files(
    directory: Path, pattern: str, patterns: Sequence[str], names: Sequence[str] | None = None
) -> Numbers:
    """Return the numbers in these columns (None: in all) of the listed files that match a pattern.

    The newest files are read first, as far as they fit ``FILE_BYTES_MAX``. A damaged file is left
    out whole, and a file with several names counts once.
    """
    numbers, files = Numbers({name: array("d") for name in names or ()}), {}
    for name in expand(directory, pattern):
        try:
            if is_listed(name, patterns):
                path = locate(directory, name, patterns)
                status = path.stat()
                files[status.st_dev, status.st_ino] = status.st_mtime_ns, name, path, status.st_size
        except (TableError, OSError) as error:
            numbers.left_out[name] = str(error)
    room_bytes = FILE_BYTES_MAX
    for _, name, path, size_bytes in sorted(files.values(), reverse=True):
        if size_bytes > room_bytes:
            numbers.left_out[name] = f"with newer files, it exceeds {FILE_BYTES_MAX >> 20} MiB"
            continue
        room_bytes -= size_bytes
        try:
            more = _read_file(path, names)
        except Exception as error:  # Unpackers raise many kinds, and the other files still count.
            numbers.left_out[name] = str(error) or type(error).__name__
        else:
            numbers.add(path, more)
    return numbers


def _read_file(path: Path, names: Sequence[str] | None) -> Numbers:
    """Return one table's numbers, without the cells that hold none."""
    found, usable = Numbers(), None
    for row in iter_table(path, as_decimals=True):
        if usable is None:
            usable = [name for name in names or list(row) if _is_unique(row, name)]
            found.columns = {name: array("d") for name in usable}
        for name in usable:
            try:
                if not math.isnan(value := row.number(name, math.nan)):
                    found.columns[name].append(value)
            except TableError:
                if AMBIGUOUS_NUMBER.fullmatch(str(row[name]).strip().lstrip("\N{MINUS SIGN}")):
                    found.ambiguous.add(name)
                    usable = [each for each in usable if each != name]
    return found


def _is_unique(row: Row, name: str) -> bool:
    try:
        row[name]
    except TableError:
        return False
    return True


def read_vector(directory: Path, patterns: Sequence[str], definition: Definition) -> list[float]:
    """Return the answer to a question, before it is masked; zeros if no file can be used."""
    names = [column.name for column in definition.columns]
    numbers = read_files(directory, definition.file, patterns, names)
    return answer_vector(definition, [numbers.columns[name] for name in names])


def main() -> None:
    """Answer one request, within the limits."""
    asked = json.load(sys.stdin)
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if hard == resource.RLIM_INFINITY or hard > MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    # Neither a core dump nor a shortage of memory may hit the process that waits for this one.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    signal.alarm(math.ceil(asked["seconds"]))  # In case the parent is killed.
    definition = read_definition(asked["definition"])
    json.dump(read_vector(Path(asked["directory"]), asked["patterns"], definition), sys.stdout)


if __name__ == "__main__":
    main()
