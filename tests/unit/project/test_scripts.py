"""What a newcomer's machine installs, and which tests ``script/test`` chooses."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.paths import ROOT


@pytest.fixture
def index(tmp_path: Path) -> Iterator[str]:
    """A package index that has torch."""
    (tmp_path / "torch").mkdir()
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def torch_index(address: str) -> str:
    environment = os.environ | {"TORCH_INDEX": address}
    command = [ROOT / "script" / "torch-index"]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True
    ).stdout.strip()


def test_torch_comes_from_its_own_index_where_that_answers(index: str) -> None:
    assert torch_index(index) == index
    assert torch_index(f"{index}/without-torch") == ""
    assert torch_index("") == ""


def test_the_demo_installs_no_developers_tools_and_nothing_twice(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "script", tmp_path / "script")
    for name in ("pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, tmp_path)
    pip, installed = tmp_path / ".venv" / "bin" / "pip", tmp_path / "installed"
    pip.parent.mkdir(parents=True)
    (tmp_path / ".venv/lib/python3.14").mkdir(parents=True)
    pip.write_text(f'#!/bin/bash\necho "${{@: -1}}" >> {installed}\n')
    pip.chmod(0o755)

    def setup(*extra: str) -> list[str]:
        installed.write_text("")
        environment = os.environ | {"TORCH_INDEX": ""}
        subprocess.run([tmp_path / "script" / "setup", *extra], env=environment, check=True)
        return installed.read_text().splitlines()

    assert setup() == ["torch", ".[lab]"]
    assert setup() == []
    assert setup("dev") == ["torch", ".[dev]"]
    assert setup() == setup("dev") == []


INSTALLERS = ["mosquitto", "postgres", "chromium", "swtpm", "haproxy", "curl-and-jq"]
QUICK = ["-m", "not slow and not soak"]


class Checkout:
    """A copy of ``script/test``, where each program that it calls only records its arguments."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        for name in ("setup", "apt", *INSTALLERS):
            self.stub(f"script/{name}")
        for name in ("ruff", "python", "mypy", "pytest"):
            self.stub(f".venv/bin/{name}")
        shutil.copy(ROOT / "script/test", folder / "script")
        shutil.copytree(ROOT / ".ci", folder / ".ci")
        for name in ("cloud", "fleet", "__pycache__"):
            (folder / "tests/integration" / name).mkdir(parents=True)

    def stub(self, name: str, last_line: str = "") -> None:
        file = self._folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        record = f"printf '%s\\n' \"$@\" > {self._folder}/called-{file.name}"
        file.write_text(f"#!/bin/sh\n{record}\n{last_line}\n")
        file.chmod(0o755)

    def run(self, line: str, user: int = 0) -> subprocess.CompletedProcess[str]:
        self.stub("bin/id", f"echo {user}")
        variables = {"PATH": f"{self._folder}/bin:{os.environ['PATH']}"}
        options = {"cwd": self._folder, "env": variables, "capture_output": True, "text": True}
        return subprocess.run(shlex.split(line), check=False, **options)

    def called(self, name: str) -> list[str] | None:
        record = self._folder / f"called-{name}"
        return record.read_text().splitlines() if record.exists() else None


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.mark.parametrize(
    ("line", "is_quick", "passed_on", "installs"),
    [
        ("script/test", True, [], True),
        (".ci/run", False, [], True),
        ("script/test --slow -k 'a or b'", False, ["-k", "a or b"], True),
        ("script/test --slow tests/unit -x", False, ["tests/unit", "-x"], False),
        ("script/test ./tests/unit/a.py --slow", False, ["./tests/unit/a.py"], False),
        ("script/test tests/unit tests/compat", True, ["tests/unit", "tests/compat"], True),
        ("script/test --ignore tests/unit", True, ["--ignore", "tests/unit"], True),
    ],
)
def test_arguments_reach_pytest_and_unit_tests_install_no_program(
    checkout: Checkout, line: str, is_quick: bool, passed_on: list[str], installs: bool
) -> None:
    assert checkout.run(line).returncode == 0

    arguments = checkout.called("pytest")
    default, *rest = arguments[arguments.index("-o") + 1 :]
    folders = "compat browser gpu integration/fleet/ integration/cloud unit property simulation"
    assert default == "testpaths=" + " ".join(f"tests/{name}" for name in folders.split())
    assert rest == passed_on
    assert (arguments[:2] == QUICK) == is_quick
    assert {checkout.called(name) is not None for name in INSTALLERS} == {installs}
    assert installs or checkout.called("apt") is None


@pytest.mark.parametrize("user", [0, 1000])
def test_a_program_that_cannot_be_installed_stops_only_ci(checkout: Checkout, user: int) -> None:
    checkout.stub("script/postgres", "exit 1")

    assert checkout.run(".ci/run", user).returncode == 1
    assert checkout.called("pytest") is None

    done = checkout.run("script/test --slow", user)
    assert done.returncode == 0
    assert "Could not install postgres" in done.stderr
    assert None not in (checkout.called("haproxy"), checkout.called("pytest"))


@pytest.mark.parametrize("name", ["script/setup", "ruff", "mypy", "pytest"])
def test_each_failed_check_fails_the_run(checkout: Checkout, name: str) -> None:
    checkout.stub(name if "/" in name else f".venv/bin/{name}", "exit 1")
    assert checkout.run("script/test").returncode == 1
