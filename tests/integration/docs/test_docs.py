"""The manual's ``bash`` blocks, and its production set-up, run without an error.

CI shortens the demo and the commands in ``SHORTENED``; ``script/soak`` runs them at full length.
Only exit codes and progress are checked here, not the figures that the manual gives.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from hetertrain import _cli
from hetertrain_cloud.store.history import JobHistory
from tests.support.paths import ROOT
from tests.support.processes.commands import Forked, run_program
from tests.support.processes.terminal import PROGRAMS
from tests.support.programs import need_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

FOLDERS = (ROOT / "docs", ROOT / "examples")
PAGES = (
    *(ROOT / "README.md", ROOT / "CONTRIBUTING.md"),
    *sorted(page for folder in FOLDERS for page in folder.rglob("*.md")),
)
SHORTENED = {
    "--steps 150": "--steps 3 --vehicles 2 --skip-forecast",
    "--steps 50 --vehicles 4": "--steps 3 --vehicles 2",
    "--vehicles 40 --steps 100": "--vehicles 8 --steps 3 --skip-export",
    "--fuzz 20": "--fuzz 1",
    "scenarios/tunnel.toml": "short-tunnel.toml",
}
"""Other tests train and search at length, and a smaller fleet checks that task's export."""
FORKED = re.compile(
    r"(?P<variables>(\w+=[\w=,]+ )*)"
    r"(?P<program>hetertrain(?= (demo|try|aggregator|broker|gateway)\b| simulate \S+toml"
    r"|.* --task )"
    r"|python(?= examples/commands/)) "
    r"(?P<arguments>[\w ./:=-]+)"
)
"""Commands with large imports that need no shell. The README's demo, ``simulate --fuzz``,
``test_try.py`` and the production set-ups start such commands as new interpreters."""


def blocks() -> list[str]:
    """Return each block of commands once, without comments."""
    pages = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    found = re.findall(r"```bash\n(.*?)```", pages, re.DOTALL)
    return list(dict.fromkeys(re.sub(r" +# .*", "", block) for block in found))


def environment() -> dict[str, str]:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return os.environ | {"PATH": path, "HETERTRAIN_BROKER_PORT": str(reserve_port())}


def shortened(line: str) -> str:
    # A short run stands for the demo's minute; what it prints and writes is the same.
    if line.startswith("script/demo"):
        line = line.replace("script/demo --", "hetertrain demo --")
        return f"{line} --seconds 5 --vehicles 2 --gateways 1 --no-baseline"
    for full, short in SHORTENED.items():
        line = line.replace(full, short)
    return line


def in_place(line: str) -> str:
    """Let a command find what it names from the repository's root."""
    return re.sub(r"(scenarios|examples|script)/", lambda found: f"{ROOT}/{found[0]}", line)


def start(line: str, variables: dict[str, str], **options) -> subprocess.Popen:
    """Start a command line in a shell or, if it is one of ``FORKED``, from the fork server."""
    if not (found := FORKED.fullmatch(line)):
        return subprocess.Popen(["bash", "-c", in_place(line)], env=variables, **options)
    variables = variables | dict(each.split("=", 1) for each in found["variables"].split())
    command = [PROGRAMS[found["program"]], *in_place(found["arguments"]).split()]
    return Forked(command, env=variables, **options)


BACKGROUND = [block for block in blocks() if "&" in block]
COMMANDS = {line: None for block in blocks() if "&" not in block for line in block.splitlines()}
RUNS = [line for line in COMMANDS if not line.startswith("script/test")]
"""Each command once, except the one that runs these tests."""
AT_FULL_LENGTH = [
    pytest.param(line, marks=pytest.mark.soak)
    for line in RUNS
    if shortened(line) != line and "--console" not in line  # The console runs until Ctrl-C.
]


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.parametrize("line", [*map(shortened, RUNS), *AT_FULL_LENGTH])
def test_a_documented_command_runs(line: str, tmp_path: Path) -> None:
    tunnel = (ROOT / "scenarios/tunnel.toml").read_text(encoding="utf-8")
    (tmp_path / "short-tunnel.toml").write_text(
        re.sub(r"(?m)^seconds = .*", "seconds = 20", tunnel)
    )
    with start(line, environment(), cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        try:
            _, errors = process.communicate()
        finally:
            process.kill()
    assert process.returncode == 0, errors


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.parametrize("block", BACKGROUND)
def test_documented_parts_train_together(block: str, tmp_path: Path) -> None:
    history, variables, processes = JobHistory(tmp_path / "state" / "fleet"), environment(), []
    try:
        for line in block.splitlines():
            processes.append(start(line.rstrip(" &"), variables, cwd=tmp_path, process_group=0))
            if not line.endswith("&"):
                assert processes[-1].wait(WAIT_SECONDS) == 0, line
        wait_until(lambda: (history.newest() or 0) >= 3, "three versions")
    finally:
        for process in reversed(processes):  # The broker is last, so that nodes can sign off.
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
            process.wait(WAIT_SECONDS)


_PAGE = (ROOT / "docs/how-to/production.md").read_text(encoding="utf-8")
PRODUCTION = _PAGE.partition("## By hand")[2].partition("\n## ")[0]

NEVER_ENDING = (
    "mosquitto",
    "hetertrain broker renew",
    "hetertrain cloud",
    "hetertrain vehicle --config",
)


class Shell:
    """Runs the production section's commands, with this machine in place of its hosts and paths."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = environment() | {"XDG_CONFIG_HOME": str(directory / "operator")}
        del self.environment["HETERTRAIN_BROKER_PORT"]  # It comes before what a node was given.
        self.background: list[subprocess.Popen[bytes]] = []
        broker, api = str(reserve_port()), str(reserve_port())
        (directory / "password").write_text("correct horse battery")
        self.places = {
            "broker.example.org": "localhost",
            "cloud.example.org": "localhost",
            "/var/lib/": f"{directory}/",
            "/etc/mosquitto/hetertrain": str(directory / "broker"),
            "0.0.0.0": "127.0.0.1",  # what is replaced
            "8443": api,
            "8883": broker,
            "cp broker_cfg": f"cp {ROOT}/broker_cfg",
            "chown -R mosquitto:": "ls",  # whoever runs the tests owns the files
            "cloud/compose/job.toml": str(ROOT / "cloud" / "compose" / "job.toml"),
            "--name anna": f"--name anna --password-file {directory}/password",
        }
        self.environment["HETERTRAIN_CLOUD_LISTEN_PORT"] = api
        self.port = api

    def run(self, line: str) -> None:
        """Run a command, in the background if it does not end."""
        for example, ours in self.places.items():
            line = line.replace(example, ours)
        if line.startswith("export "):
            pairs = (word.partition("=") for word in line.removeprefix("export ").split())
            self.environment |= {name: value for name, _, value in pairs}
        elif line.startswith(NEVER_ENDING):
            if line.startswith("mosquitto"):  # A later rewrite would race the broker's reading.
                self.prepare()
            self.background.append(
                subprocess.Popen(
                    ["bash", "-c", f"exec {line}"], cwd=self.directory, env=self.environment
                )
            )
        else:
            if line.startswith("hetertrain login"):
                wait_until(self.answers, "the API")
            if "rollback" in line:
                line = line.replace("120", self.kept())
            done = self.once(line)
            assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"

    def once(self, line: str) -> subprocess.CompletedProcess[str]:
        """Fork a command that needs no shell. The parts that keep running are new interpreters."""
        program, *words = shlex.split(line)
        is_forked = program in PROGRAMS and ">" not in words
        command = [PROGRAMS[program], *words] if is_forked else ["bash", "-c", line]
        return run_program(command, cwd=self.directory, env=self.environment)

    def prepare(self) -> None:
        """Put the shipped configuration where the broker looks for it."""
        text = (ROOT / "broker_cfg" / "mosquitto.conf").read_text()
        for example, ours in self.places.items():
            text = text.replace(example, ours)
        (self.directory / "broker" / "mosquitto.conf").write_text(f"user root\n{text}")
        self.environment["PATH"] += ":/usr/sbin"

    def answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(self.port))) == 0

    def kept(self) -> str:
        """Wait for a version that can be gone back to; return it."""
        found: list[str] = []

        def look() -> bool:
            listed = self.once("hetertrain version list driving --json").stdout
            found.extend(str(row["version"]) for row in json.loads(listed) if row["is_kept"])
            return bool(found)

        wait_until(look, "a version that is kept")
        return found[0]


def production_lines() -> list[str]:
    section = "".join(re.findall(r"```console\n(.*?)```", PRODUCTION, re.DOTALL))
    return re.findall(r"(?m)^\$ (.+)$", section.replace("\\\n", " "))


def test_each_command_of_production_by_hand_exists_with_its_flags() -> None:
    commands = _cli.installed_commands()
    lines = (shlex.split(line.partition(" > ")[0]) for line in production_lines())
    ours = [words[1:] for words in lines if words[0] == "hetertrain"]
    parsed = {_cli._parse(words, commands).command for words in ours}
    assert parsed >= {"broker files", "cloud", "login", "job create", "vehicle enroll", "vehicle"}


@pytest.mark.slow
@pytest.mark.broker
def test_production_by_hand_works_as_documented(tmp_path: Path) -> None:
    need_mosquitto()
    lines, shell = production_lines(), Shell(tmp_path)
    try:
        for line in lines:
            shell.run(line)
    finally:
        for process in reversed(shell.background):
            process.terminate()
            process.wait(WAIT_SECONDS)
    assert len(lines) >= 15
