"""All of the cloud's processes log in one format."""

import json
import subprocess
import sys
from multiprocessing import Pipe

import pytest

from hetertrain_cloud.server import children
from hetertrain_core.base.errors import StoreError
from tests.support.waiting import WAIT_SECONDS

PROGRAM = """
import logging, sys, warnings
from multiprocessing import get_context
from hetertrain_core.base.logging import configure, get_logger, options
from hetertrain_cloud.server.children import run_child

def work(_):
    get_logger().info("too_detailed")
    get_logger().warning("ours")
    logging.getLogger("server").warning("%s request", "invalid")
    warnings.warn("outdated")
    raise KeyError("fault")

if __name__ == "__main__":
    configure("warning", json=sys.argv[1] == "json")
    context = get_context("spawn")
    ends = context.Pipe(duplex=False)
    child = context.Process(target=run_child, args=(work, None, ends[1], options()))
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""


@pytest.mark.slow
@pytest.mark.parametrize("form", ["json", "text"])
def test_a_child_logs_its_events_its_libraries_and_its_crash_as_the_supervisor_does(tmp_path, form):
    (file := tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, file, form]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
    )

    assert done.returncode == 1
    for text in ("ours", "invalid request", "outdated", "KeyError"):
        assert text in done.stderr
    assert "too_detailed" not in done.stderr
    if form == "json":
        assert len([json.loads(line) for line in done.stderr.splitlines()]) == 4
    else:
        assert '"event"' not in done.stderr


@pytest.fixture
def orphaned(monkeypatch):
    """Yield a child's end of the pipe to a supervisor that was killed."""
    for name in ("configure", "capture_libraries", "end_with_parent"):
        monkeypatch.setattr(children, name, lambda: None)
    theirs, ours = Pipe()
    theirs.close()
    with ours:
        yield ours


def test_the_child_of_a_killed_cloud_stops_without_a_crash(orphaned):
    children.run_child(lambda _: "stopped", None, orphaned, {})


def test_the_child_of_a_killed_cloud_keeps_the_exit_code_of_its_own_error(orphaned):
    def fail(_):
        raise StoreError("the disk is full")

    with pytest.raises(SystemExit) as raised:
        children.run_child(fail, None, orphaned, {})
    assert raised.value.code == StoreError.exit_code
