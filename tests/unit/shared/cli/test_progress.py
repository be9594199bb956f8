"""Long work is never silent, also where standard error is a log."""

import io
import threading

import pytest

from hetertrain.cli import progress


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
