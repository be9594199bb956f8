"""What CI runs, and what it does not let pass."""

import json
import os
import re
import subprocess
import sys
import tomllib

import pytest
import yaml
from packaging.version import Version

from tests.support.paths import ROOT
from tests.support.plugins.skips import ALLOWED
from tests.support.waiting import WAIT_SECONDS

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
TESTS = f"""
import pytest

@pytest.mark.skipif(True, reason="an old kernel")
def test_marked(): pass

def test_called(): pytest.skip("a shallow clone")

def test_listed(): pytest.skip({ALLOWED[0]!r})
"""


def run_pytest(folder, *arguments, **variables):
    variables |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *arguments],
        cwd=folder,
        env=variables | {"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    ).stdout


@pytest.mark.parametrize(
    ("strict", "summary"), [("1", "1 failed, 1 skipped, 2 errors"), ("", "4 skipped")]
)
def test_a_skip_fails_in_ci_unless_its_reason_is_listed(tmp_path, strict, summary):
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('not_there')\n")
    arguments = ["-p", "tests.support.plugins.skips", "--continue-on-collection-errors"]
    assert summary in run_pytest(tmp_path, *arguments, STRICT_SKIPS=strict).splitlines()[-1]


NEEDY = """
import pytest
from tests.support.programs import install, need

@pytest.fixture(scope="module")
def server(): need("no-such-server", "script/server")

def test_one(server): pass
def test_two(server): pass
def test_download(): install("a tool", "/bin/false")
def test_plain(): need("sh", "script/sh")
"""


@pytest.mark.parametrize("workers", ["0", "1"])
def test_a_run_ends_with_the_tests_that_a_missing_program_left_out(tmp_path, workers):
    (tmp_path / "test_some.py").write_text(NEEDY)

    printed = run_pytest(
        tmp_path, "-ra", "-p", "tests.support.plugins.skips", "-p", "xdist", "-n", workers
    )

    title, *listed, summary = printed.splitlines()[-6:]
    assert "tests that were left out" in title
    assert listed == [
        "Missing: a tool. To get it, run /bin/false, which needs micromamba and a network.",
        "    1 in test_some.py",
        "Missing: no-such-server. To get it, use your package manager, or on Debian run "
        "SUDO=sudo script/server.",
        "    2 in test_some.py",
    ]
    assert "1 passed, 3 skipped" in summary


def test_a_missing_program_fails_in_ci(tmp_path):
    (tmp_path / "test_some.py").write_text(NEEDY)
    printed = run_pytest(tmp_path, "-p", "tests.support.plugins.skips", STRICT_SKIPS="1")
    assert "1 failed, 1 passed, 2 errors" in printed.splitlines()[-1]


HANGING = """
import signal, threading, pytest

@pytest.fixture
def stuck():
    yield
    threading.Event().wait()

def test_twice(stuck): threading.Event().wait()

def test_deaf():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    threading.Event().wait()
"""


@pytest.mark.parametrize(
    ("name", "limits", "summary"),
    [
        ("test_twice", "--timeout=2", "1 failed, 1 deselected, 1 error"),
        ("test_deaf", "-o faulthandler_timeout=1 -p xdist -n1 --max-worker-restart=0", "1 failed"),
    ],
)
def test_a_hung_test_fails_by_name(tmp_path, name, limits, summary):
    (tmp_path / "test_some.py").write_text(HANGING)
    ours = [
        "-c",
        ROOT / "pyproject.toml",
        "--rootdir=.",
        "-p",
        "timeout",
        "-p",
        "tests.support.plugins.hangs",
    ]

    printed = run_pytest(tmp_path, *ours, *limits.split(), "-k", name, "test_some.py")

    assert f"\nfailed: test_some.py::{name}\n" in printed
    assert summary in printed.splitlines()[-1]


COSTLY = """
import subprocess, sys
BURN = "import time\\nwhile time.process_time() < 0.2: pass\\nprint(flush=True); input()"
running = []

def test_children():
    subprocess.run([sys.executable, "-c", BURN], input=b".")
    running.append(subprocess.Popen([sys.executable, "-c", BURN], stdin=-1, stdout=-1))
    running[0].stdout.readline()

def test_nothing(): pass
"""


def test_a_tests_cost_includes_its_ended_and_its_running_children(tmp_path):
    (tmp_path / "test_some.py").write_text(COSTLY)

    printed = run_pytest(tmp_path, "-p", "tests.support.plugins.costs", "--costs=costs")

    costly, free = map(json.loads, (tmp_path / "costs").read_text().splitlines())
    assert (costly["interpreter_starts"], free["interpreter_starts"]) == (2, 0)
    assert costly["children_cpu_seconds"] > 0.35 > 0.1 > free["children_cpu_seconds"]
    assert " 2  test_some.py\n" in printed


def test_the_github_workflow_tests_the_trainer_on_the_oldest_allowed_pytorch():
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["oldest-pytorch"]
    *_, install, test = (step.get("run") for step in job["steps"])
    allowed = " ".join(PYPROJECT["project"]["optional-dependencies"]["vehicle"])
    oldest = Version(re.search(r"torch>=([\d.]+)", allowed)[1])
    assert Version(re.search(r"torch==(\S+)", install)[1]) == oldest
    assert {"tests/unit/vehicle/trainer", "tests/unit/library/task"} <= set(test.split())


def test_every_allowed_build_backend_knows_our_licence_fields():
    (backend,) = PYPROJECT["build-system"]["requires"]
    assert Version(backend.removeprefix("hatchling>=")) >= Version("1.27")
