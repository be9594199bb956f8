"""Errors that the sandbox causes in a task's data directory are explained."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from hetertrain._sandbox.sandbox import explain
from hetertrain._task.redaction import redacted_message
from tests.support.machine.kernels import needs_sandbox

PROGRAM = """
import sqlite3, sys
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox, explain

data = Path(sys.argv[1])
Sandbox(reads=(data,), scratch=data.with_name("scratch")).enter()
try:
    exec(sys.argv[2])
    print("works")
except Exception as error:
    wrapped = RuntimeError("cannot load")
    wrapped.__cause__ = error
    print(explain(wrapped, data) or "unexplained")
"""
QUERY = "sqlite3.connect(f'file:{data}/%s', uri=True).execute('select * from t')"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder, recorder = tmp_path / "data", tmp_path / "recorder"
    folder.mkdir()
    recorder.mkdir()
    (recorder / "a.csv").write_text("1")
    (folder / "today").symlink_to(recorder)
    (folder / "loop").symlink_to("loop")
    with closing(sqlite3.connect(folder / "log.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(x)")
    return folder


@pytest.mark.variations
@needs_sandbox
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("(data / 'today/a.csv').read_text()", "today is a link to"),
        ("(data / 'today/a.csv').resolve().read_text()", "today is a link to"),
        (QUERY % "log.db", "log.db is an SQLite database in WAL mode"),
        (QUERY % "log.db?mode=ro", "immutable=1"),
        (QUERY % "log.db?immutable=1", "works"),
        ("(data / 'cache').write_text('')", "unexplained"),
        ("1 / 0", "unexplained"),
    ],
)
def test_an_error_is_explained_by_its_own_cause(data: Path, code: str, expected: str) -> None:
    command = [sys.executable, "-P", "-c", PROGRAM, str(data), code]
    assert expected in subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_a_readable_link_or_a_missing_directory_explains_nothing(data: Path) -> None:
    error = PermissionError(13, "Permission denied", str(data / "today" / "a.csv"))
    assert [explain(error, folder) for folder in (data, data / "missing", None)] == ["", "", ""]


def test_the_cloud_gets_the_remedy_without_the_name_of_the_file(data: Path) -> None:
    (data / "log.db").rename(data / "trip: home.db")
    error = sqlite3.OperationalError("unable to open database file")
    text = redacted_message(error, explain(error, data))
    assert "journal_mode=DELETE" in text
    assert "home" not in text
