"""Reads the numbers of a table that the owner lists. As a program, it turns a request on standard
input into the vector of an answer on standard output, both as JSON.
"""

from __future__ import annotations

import json
import math
import resource
import signal
import sys
from array import array
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from hetertrain.csv_file import AMBIGUOUS_NUMBER
from hetertrain.errors import TableError
from hetertrain.privacy.statistics import Definition, answer_vector
from hetertrain.tables import Row, iter_table

FILE_BYTES_MAX = 32 << 20
MEMORY_BYTES_MAX = 512 << 20
"""Of the reading process, which bounds what a compressed file may unpack to."""


def is_listed(name: str, patterns: Sequence[str]) -> bool:
    """Tell whether the owner lets a file be asked about. The disk is not looked at."""
    return any(_matches(name.split("/"), pattern.split("/")) for pattern in patterns)


def _matches(parts: Sequence[str], patterns: Sequence[str]) -> bool:
    """Match as a shell does: no wildcard stands for a slash or a leading dot, and [^ negates."""
    return len(parts) == len(patterns) and all(
        fnmatchcase(part, pattern.replace("[^", "[!"))
        and part.startswith(".") == pattern.startswith(".")
        for part, pattern in zip(parts, patterns, strict=True)
    )


def locate(directory: Path, name: str, patterns: Sequence[str]) -> Path:
    """Return the file of a name. After all links it must be a listed one in the data folder.

    Raises:
        TableError: it is not, or it is missing or too large.
    """
    root, path = directory.resolve(), directory / name
    if not path.is_file():
        raise TableError(f"{path} is not a file")
    real = path.resolve()
    if not real.is_relative_to(root) or not is_listed(real.relative_to(root).as_posix(), patterns):
        raise TableError(f"{path} leads to a file that statistics_files does not list")
    if real.stat().st_size > FILE_BYTES_MAX:
        raise TableError(f"{path} has more than {FILE_BYTES_MAX >> 20} MiB")
    return real


def read_numbers(path: Path, names: Sequence[str] | None = None) -> dict[str, array[float]]:
    """Return the numbers in these columns (None: in all), without the cells that hold none.

    A column with a cell such as ``1,234`` is empty: skipping those would drop its large values.

    Raises:
        TableError: the table is unreadable.
    """
    found = {name: array("d") for name in names or ()}
    usable = None
    for row in iter_table(path):
        if usable is None:
            usable = [name for name in names or list(row) if _is_unique(row, name)]
            found |= {name: array("d") for name in usable}
        for name in usable:
            try:
                if not math.isnan(value := row.number(name, math.nan)):
                    found[name].append(value)
            except TableError:
                if AMBIGUOUS_NUMBER.fullmatch(str(row[name]).strip().lstrip("\N{MINUS SIGN}")):
                    found[name], usable = array("d"), [each for each in usable if each != name]
    return found


def _is_unique(row: Row, name: str) -> bool:
    try:
        row[name]
    except TableError:
        return False
    return True


def read_vector(directory: Path, patterns: Sequence[str], definition: Definition) -> list[float]:
    """Return the answer to a question, before it is masked.

    Raises:
        TableError: the file cannot be used.
    """
    names = [column.name for column in definition.columns]
    numbers = read_numbers(locate(directory, definition.file, patterns), names)
    return answer_vector(definition, [numbers[name] for name in names])


def main() -> None:
    """Answer one request, within the limits."""
    asked = json.load(sys.stdin)
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if hard == resource.RLIM_INFINITY or hard > MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    signal.alarm(math.ceil(asked["seconds"]))  # In case the parent is killed.
    definition = Definition.model_validate(asked["definition"])
    json.dump(read_vector(Path(asked["directory"]), asked["patterns"], definition), sys.stdout)


if __name__ == "__main__":
    main()
