"""State that earlier releases wrote (``script/make-state-fixtures``), and ways to disturb it."""

import os
import signal
import sqlite3
import sys
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from tests.support.paths import ROOT

FIXTURES = ROOT / "tests" / "compat" / "fixtures"
RELEASES = (
    "9092b99",
    "9600e20",
    "2f97f46",
    "6a62d9e",
    "4dcaa275",
    "c47eadba",
    "33e40674",
    "4e4f76e8",
    "d8b51e9a",
    "71d8118a",
)
OLDEST, LAST = RELEASES[0], RELEASES[-1]
REFUSED = RELEASES[-2]
"""The newest release whose nodes are refused."""


def unpacked(commit: str, directory: Path) -> Path:
    with tarfile.open(FIXTURES / f"{commit}.tar.xz") as archive:
        for entry in archive:
            (path := directory / entry.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(entry).read())
    return directory


def execute(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)


def dump(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as database:
        return list(database.iterdump())


def files(directory: Path) -> dict[str, bytes]:
    """Return what a folder holds; to read a database leaves an index and an empty log."""
    paths = (p for p in directory.rglob("*") if p.is_file() and p.stat().st_size)
    kept = (p for p in paths if not p.name.endswith(("-shm", ".lock")))
    return {str(path.relative_to(directory)): path.read_bytes() for path in kept}


def is_killed(do: Callable[[], object], at: int) -> bool:
    """Do something in a process that gets SIGKILL before a step on the disk, counted from 0; each
    16th SQL statement is one. False: it had no such step.
    """
    left = float(at)

    def count(_frame, event, function) -> None:
        nonlocal left
        if event == "c_call" and (function.__name__ != "replace" or function is os.replace):
            left -= {"rename": 1, "replace": 1, "unlink": 1, "fsync": 1, "execute": 1 / 16}.get(
                function.__name__, 0
            )
            if left < 0:
                os.kill(os.getpid(), signal.SIGKILL)

    if not (child := os.fork()):
        try:
            sys.setprofile(count)
            do()
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return bool(code)
