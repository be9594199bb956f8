"""Long work is never silent, also where standard error is a log."""

import io
import threading
from types import SimpleNamespace

import pytest

from hetertrain._cli import progress


@pytest.mark.parametrize("show", [progress.working, lambda title: progress.track(title, 10)])
def test_work_that_reports_nothing_still_writes_lines(show, monkeypatch):
    was_told = threading.Event()

    class Log(io.StringIO):
        def write(self, text):
            if text.startswith("trains: still running after"):
                was_told.set()

    monkeypatch.setattr(progress, "SILENCE_SECONDS", 0.01)
    monkeypatch.setattr("sys.stderr", Log())
    with show("trains"):
        assert was_told.wait(60)


def test_a_line_says_how_much_time_is_left(monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now[0]))
    with progress.track("trains", 10) as on_progress:
        now[0] = 60.0
        on_progress(2)
        on_progress(10)
    lines = [line for line in capsys.readouterr().err.splitlines() if "%" in line]
    assert lines == ["trains: 20 %, about 4 minutes left", "trains: 100 %"]
