"""Reads the numbers of the tables, logs and recordings that the owner allows. As a program, it
turns a request on standard input into the vector of an answer on standard output, both as JSON.
Before it takes the request, it loads the format that its argument names, and writes an empty line.
"""

import json
import math
import resource
import signal
import sys
import time
from array import array
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._data.csv_file.cells import split_quantity
from hetertrain._data.csv_file.column import arrow
from hetertrain._data.logs.files import read_log
from hetertrain._data.notations import notation_fault
from hetertrain._data.skipped import Skipped, listening
from hetertrain._data.table_arrays import Table, iter_data_columns, numbers_and_failures
from hetertrain._data.tables import Columns
from hetertrain_core.base.errors import HetertrainError, SettingsError, SignalError, TableError
from hetertrain_core.base.log_formats import FORMATS, format_of
from hetertrain_core.privacy.statistics import (
    Definition,
    answer_vector,
    has_wildcards,
    is_log_only,
    read_definition,
    recording_job,
    why_unanswerable,
)
from hetertrain_vehicle.queries.patterns import expand, is_listed, overlaps

FILE_BYTES_MAX = 32 << 20
"""Of all files of one answer together."""
MEMORY_BYTES_MAX = 512 << 20
"""Of the reading process, which bounds what a compressed file may unpack to."""
VALUES_MAX = 10_000_000
"""No further file is begun once an answer has so many values, or has used this share of its time:
the newest files are then the answer, where reading on might end in zeros."""
TIME_SHARE = 0.5
RECORDED = "*.csv.gz"


@dataclass(slots=True)
class FileNumbers:
    """What one or more files hold."""

    columns: dict[str, array[float]] = field(default_factory=dict)
    ambiguous: set[str] = field(default_factory=set)
    """Columns with cells such as ``1,234`` or ``<5``. They are empty: skipping those cells, or
    their file, would bias the rest."""
    suffixed: set[str] = field(default_factory=set)
    """A table's columns with a cell such as ``13.5 V``, which only the reader of logs converts."""
    num_files: int = 0
    skipped_rows: int = 0
    skipped_cells: int = 0
    left_out: dict[str, str] = field(default_factory=dict)
    """Why each of the other files was not read."""

    def add(self, path: Path, more: FileNumbers) -> None:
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
        self.skipped_rows += more.skipped_rows
        self.skipped_cells += more.skipped_cells


def refusal(name: str, patterns: Sequence[str], dbc: Sequence[Path] = ()) -> str:
    """Return why no data could answer a question about a name or pattern; empty: some could.

    The disk is not looked at, because the cloud sees a refusal.
    """
    if not has_wildcards(name):
        if not is_listed(name, patterns):
            return "its owner does not list this file in statistics_files"
        return _why_unreadable(name, dbc)
    listed = [each for each in patterns if overlaps(name, each) or is_listed(name, [each])]
    if not listed:
        return "its owner lists no file that this pattern can match"
    reasons = [_why_unreadable(name, dbc) or _why_unreadable(each, dbc) for each in listed]
    return reasons[0] if all(reasons) else ""


def _why_unreadable(name: str, dbc: Sequence[Path]) -> str:
    key = format_of(name)
    # A pattern without a suffix may still match text logs of CAN frames.
    if key == "csv" or (key is None and find_spec("cantools") is None):
        return why_unanswerable(name) or why_no_tables()
    if key is None or FORMATS[key].may_be_csv:
        return why_unanswerable(name)
    kind = FORMATS[key]
    if kind.libraries and find_spec(kind.libraries[0]) is None:
        needed = kind.libraries[0] if kind.is_table else "the extra logs"
        return f"reading {kind.title} needs {needed}, which this vehicle lacks"
    if kind.needs_dbc and not dbc:
        return "raw CAN frames need a DBC file, and its owner sets no statistics_dbc"
    return why_unanswerable(name)


def why_no_tables() -> str:
    """Return why this vehicle cannot read tables and recordings, or an empty string if it can."""
    if find_spec("pyarrow"):
        return ""
    return "reading CSV needs pyarrow from the extra tables, which this vehicle lacks"


def locate(directory: Path, name: str, patterns: Sequence[str], dbc: Sequence[Path] = ()) -> Path:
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
    if reason := _why_unreadable(real.name, dbc):
        raise TableError(reason)
    if real.stat().st_size > FILE_BYTES_MAX:
        raise TableError(f"{path} has more than {FILE_BYTES_MAX >> 20} MiB")
    return real


def read_files(
    directory: Path,
    pattern: str,
    patterns: Sequence[str],
    names: Sequence[str] | None = None,
    *,
    dbc: Sequence[Path] = (),
    deadline: float = math.inf,
    read: Callable[[Path, Sequence[str] | None], FileNumbers] | None = None,
) -> FileNumbers:
    """Return the numbers in these columns (None: in all) of the listed files that match a pattern.

    The newest files are read first, as far as they fit ``FILE_BYTES_MAX``. A damaged file is left
    out whole, and a file with several names counts once. No file but the first is begun after the
    ``deadline`` of the monotonic clock. ``read`` replaces the reader of tables and logs.
    """
    read = read or partial(_read_file, dbc=dbc)
    numbers, files = FileNumbers({name: array("d") for name in names or ()}), {}
    for name in expand(directory, pattern):
        try:
            if is_listed(name, patterns):
                path = locate(directory, name, patterns, dbc)
                status = path.stat()
                files[status.st_dev, status.st_ino] = status.st_mtime_ns, name, path, status.st_size
        except (TableError, OSError) as error:
            numbers.left_out[name] = str(error)
    room_bytes = FILE_BYTES_MAX
    for _, name, path, size_bytes in sorted(files.values(), reverse=True):
        if size_bytes > room_bytes:
            numbers.left_out[name] = f"with newer files, it exceeds {FILE_BYTES_MAX >> 20} MiB"
            continue
        is_full = sum(map(len, numbers.columns.values())) >= VALUES_MAX
        if numbers.num_files and (is_full or time.monotonic() > deadline):
            numbers.left_out[name] = "newer files use up the memory or the time"
            continue
        room_bytes -= size_bytes
        try:
            more = read(path, names)
        except Exception as error:  # Unpackers raise many kinds, and the other files still count.
            numbers.left_out[name] = str(error) or type(error).__name__
        else:
            numbers.add(path, more)
    return numbers


def read_recordings(
    directory: Path, job: str, names: Sequence[str], deadline: float = math.inf
) -> FileNumbers:
    """Return the numbers of exactly these signals in a job's recordings, as ``read_files`` does."""
    return read_files(
        directory / job, RECORDED, [RECORDED], names, deadline=deadline, read=_read_log
    )


def _read_file(path: Path, names: Sequence[str] | None, dbc: Sequence[Path]) -> FileNumbers:
    """Read a file as a table, and as a log if that gives none of the columns.

    A suffix does not tell which it is: a CSV file may have a row for each sample, and a file
    ``*.log`` may be CSV. Without ``names``, return what either way gives.
    """
    if is_log_only(path.name):
        return _read_log(path, names, dbc)
    table, failure = FileNumbers(), None
    try:
        table = _read_table(path, names)
    except TableError as error:
        failure = error
    if names is not None and table.columns and not table.suffixed:
        return table
    try:
        log = _read_log(path, names, dbc)
    except HetertrainError:
        key = format_of(path)
        if key is not None and not FORMATS[key].is_table and not any(table.columns.values()):
            raise
        if failure is not None:
            raise failure from None
        return table
    converted = {n: log.columns[n] for n in table.suffixed if log.columns.get(n)}
    table.columns |= converted
    table.ambiguous -= converted.keys()
    if failure is None and log.columns.keys() <= table.columns.keys():
        return table
    log.columns |= {name: each for name, each in table.columns.items() if each}
    log.ambiguous = table.ambiguous
    return log


def _read_log(path: Path, names: Sequence[str] | None, dbc: Sequence[Path] = ()) -> FileNumbers:
    """Return each signal's finite samples as they were logged, without resampling.

    The trips or vehicles of one table are pooled, like those of several files.
    """
    try:
        log = read_log(path, names, dbc=dbc)
    except TableError as error:
        if not error.is_ambiguous:
            raise
        # No statistic depends on the times, so any reading of them will do.
        log = read_log(path, names, dbc=dbc, time_unit="s", time_format="dmy")
    found = FileNumbers(skipped_rows=log.skipped_rows, skipped_cells=log.skipped_cells)
    sources = list(log.sources.values()) or [log]
    if names is None:
        names = list(dict.fromkeys(name for each in sources for name in each.names()))
    for name in names:
        with suppress(SignalError):  # The name fits several signals.
            if signals := [one for each in sources if (one := each.find(name)) is not None]:
                values = np.concatenate([each.values for each in signals], dtype=np.float64)
                found.columns[name] = array("d", values[np.isfinite(values)].tobytes())
    return found


def _read_table(path: Path, names: Sequence[str] | None) -> FileNumbers:
    """Return one table's numbers, without the cells that hold none."""
    found, reports = FileNumbers(), list[Skipped]()
    with listening(reports.append):
        for name, table in iter_data_columns(path, names):
            with suppress(TableError):  # Parquet's cells of some types cannot be converted.
                _add_column(found, table, name)
    found.skipped_rows = sum(each.rows for each in reports)
    return found


def _add_column(found: FileNumbers, table: Table, name: str) -> None:
    values, failed = numbers_and_failures(table, name)
    found.columns[name] = array("d", values[np.isfinite(values)].tobytes())
    if notation_fault(Counter(failed), len(values)):
        found.ambiguous.add(name)
    else:
        found.skipped_cells += len(failed) if found.columns[name] else 0
    if any(split_quantity(text)[1] for text in set(failed)):
        found.suffixed.add(name)


def read_vector(
    directory: Path,
    patterns: Sequence[str],
    definition: Definition,
    dbc: Sequence[Path] = (),
    deadline: float = math.inf,
) -> list[float]:
    """Return the answer to a question, before it is masked; zeros if no file can be used."""
    names = [column.name for column in definition.columns]
    if (job := recording_job(definition.file)) is not None:
        found = read_recordings(directory, job, names, deadline)
    else:
        found = read_files(directory, definition.file, patterns, names, dbc=dbc, deadline=deadline)
    return answer_vector(definition, [found.columns[name] for name in names])


def answer_request(asked: Mapping[str, Any]) -> list[float]:
    """Return the answer to what ``consent.request`` returned."""
    deadline = time.monotonic() + TIME_SHARE * asked["seconds"]
    definition, dbc = read_definition(asked["definition"]), list(map(Path, asked["dbc"]))
    return read_vector(Path(asked["directory"]), asked["patterns"], definition, dbc, deadline)


def main() -> None:
    """Answer one request, within the limits."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if hard == resource.RLIM_INFINITY or hard > MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    # Neither a core dump nor a shortage of memory may hit the process that waits for this one.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    # A file with the format's suffix may be CSV, which needs none of its libraries.
    with suppress(ImportError, SettingsError), redirect_stdout(sys.stderr):
        import_module(f"hetertrain._data.logs.formats.{sys.argv[1]}")
        if FORMATS[sys.argv[1]].is_table:
            arrow()
    sys.stdout.write("\n")
    sys.stdout.flush()
    asked = json.load(sys.stdin)
    signal.alarm(math.ceil(asked["seconds"]))  # In case the parent is killed.
    with redirect_stdout(sys.stderr):  # A library may print.
        vector = answer_request(asked)
    json.dump(vector, sys.stdout)


if __name__ == "__main__":
    main()
