"""What docs/how-to/platforms.md promises for laptops, in real processes under stand-ins."""

import subprocess
import sys

import pytest

from hetertrain._sandbox.dry_run import DryRun, run_dry
from hetertrain._sandbox.task_process import try_task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.systems import MACOS, WINDOWS
from tests.support.machine.kernels import at_python_start
from tests.support.machine.other_systems import start_code
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.slow


def python(*arguments):
    done = subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.variations
@pytest.mark.parametrize(
    ("system", "checks"),
    [
        (WINDOWS, "commands operator"),
        (MACOS, "commands operator logs join package"),
        pytest.param(MACOS, "try", marks=pytest.mark.soak),
    ],
)
def test_the_smoke_script_passes(system, checks, monkeypatch, tmp_path):
    at_python_start(monkeypatch, tmp_path, start_code(system))
    (link := tmp_path / "var").symlink_to(
        tmp_path
    )  # The temporary folder of macOS is behind a link.
    monkeypatch.setenv("TMPDIR", str(link))
    output = python(ROOT / "script" / "smoke-laptop", *checks.split())
    assert output.count("passed on") == len(checks.split())


def test_a_package_from_elsewhere_is_not_imported_on_macos(monkeypatch, tmp_path):
    at_python_start(monkeypatch, tmp_path, start_code(MACOS))
    monkeypatch.setattr(sys, "platform", MACOS)
    mark, scratch = tmp_path / "imported", tmp_path / "scratch"
    (tmp_path / "task.py").write_text(f"open({str(mark)!r}, 'w').close()")
    with pytest.raises(TaskError, match="needs Linux"):
        try_task(tmp_path, scratch, "task:", {})
    assert "needs Linux" in run_dry(DryRun(task="task:", code=tmp_path, scratch=scratch)).failure
    assert not mark.exists()


ORPHAN = f"""
import os, signal, time
from hetertrain_core.link.service import end_with_process
reading, writing = os.pipe()
if os.fork():
    os.close(writing)
    os.read(reading, 1)
else:
    signal.signal(signal.SIGTERM, lambda *_: (os.write(1, b"terminated"), os._exit(0)))
    end_with_process(os.getppid())
    os.close(writing)
    time.sleep({WAIT_SECONDS})
"""


def test_a_process_ends_with_its_parent_on_macos(monkeypatch, tmp_path):
    at_python_start(monkeypatch, tmp_path, start_code(MACOS))
    assert python("-c", ORPHAN) == "terminated"
