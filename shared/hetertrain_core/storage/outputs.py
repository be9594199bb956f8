"""Output in a place that the user named: a command deletes only what it wrote itself.

A hidden record in the output folder has the size and modification time of every file written.
Before a command writes an entry (a file or a subfolder) again, the existing one is

- deleted, if it is as recorded;
- moved to ``previous-N``, if it has changed since, or has no record but looks like the command's
  output: that of a killed run, or of a release that kept no record;
- otherwise left alone, and the command refuses to run.
"""

import json
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from hetertrain_core.base.errors import SettingsError, StoreError

RECORD_FILE = ".hetertrain-output.json"

Recogniser = Callable[[Path], bool]
"""Tells whether an existing entry looks like the command's own output."""
Stamps = dict[str, list[int]]
"""Size and modification time of each file in an entry, by relative path."""


@contextmanager
def replacing(directory: Path, names: Sequence[str], looks_own: Recogniser) -> Iterator[None]:
    """Clear these entries of a folder, and record what the ``with`` block writes in their place.

    Raises:
        SettingsError: an entry is the user's; nothing was changed.
        StoreError: the folder cannot be written.
    """
    check_entries(directory, names, looks_own)
    with _writing(directory):
        directory.mkdir(parents=True, exist_ok=True)
        record, unproven = _read_record(directory), []
        for path in _existing(directory, names):
            if record.get(path.name) != _stamps(path):
                unproven.append(path.name)
            elif path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        set_aside(directory, unproven)
        _write_record(directory, record | {name: {} for name in names})
    try:
        yield
    finally:
        with _writing(directory):
            record = _read_record(directory)
            others = {name: record[name] for name in record.keys() - names}
            written = {path.name: _stamps(path) for path in _existing(directory, names)}
            _write_record(directory, others | written)


def check_entries(directory: Path, names: Sequence[str], looks_own: Recogniser) -> None:
    """Raise now what ``replacing`` would raise after a long run."""
    with _writing(directory):
        if directory.exists() and not directory.is_dir():
            raise _refusal(directory)
        record = _read_record(directory)
        for path in _existing(directory, names):
            if path.is_symlink() or not (path.name in record or looks_own(path)):
                raise _refusal(path)


def check_file(path: Path, looks_own: Recogniser) -> None:
    """Check that a single output file is new, empty, or an earlier output of the same kind.

    Raises:
        SettingsError: it is something else.
        StoreError: it cannot be examined.
    """
    with _writing(path):
        if path.is_dir() or (path.is_file() and path.stat().st_size and not looks_own(path)):
            raise _refusal(path)


def set_aside(directory: Path, names: Sequence[str]) -> None:
    """Move those of these entries that exist into a new subfolder, and say so.

    Raises:
        StoreError: the folder cannot be written.
    """
    with _writing(directory):
        if paths := _existing(directory, names):
            candidates = (directory / f"previous-{number}" for number in count(1))
            folder = next(path for path in candidates if not path.exists())
            folder.mkdir()
            for path in paths:
                path.rename(folder / path.name)
            sys.stderr.write(f"moved earlier files that may contain your changes to {folder}\n")


def _existing(directory: Path, names: Sequence[str]) -> list[Path]:
    paths = (directory / name for name in names)
    return [path for path in paths if path.is_symlink() or path.exists()]


def _stamps(entry: Path) -> Stamps:
    paths = entry.rglob("*") if entry.is_dir() else (entry,)
    files = ((path, path.lstat()) for path in paths if path.is_symlink() or not path.is_dir())
    return {str(path.relative_to(entry)): [s.st_size, s.st_mtime_ns] for path, s in files}


def _read_record(directory: Path) -> dict[str, Stamps]:
    try:
        record = json.loads((directory / RECORD_FILE).read_bytes())
    except FileNotFoundError, ValueError:
        return {}  # Without a record nothing is deleted.
    return record if isinstance(record, dict) else {}


def _write_record(directory: Path, record: dict[str, Stamps]) -> None:
    (directory / RECORD_FILE).write_text(json.dumps(record, sort_keys=True), encoding="utf-8")


def _refusal(path: Path) -> SettingsError:
    return SettingsError(
        f"{path} exists and was not written by this command: move it, or choose another output path"
    )


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreError(f"cannot write {path}: {error}") from error
