"""A backend goes from an enrolment token to a rollback: with curl, and with a generated client."""

import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes.page import Page
from tests.support.processes.terminal import Terminal
from tests.support.programs import install, need
from tests.support.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.broker]
PAGE = Page("how-to/backend.md")
SET_UP = ("hetertrain token", "hetertrain publisher")


class Machines(Terminal):
    """Runs the guide's lines. After the set-up, commands have a publisher's key and no login."""

    def __init__(self, folder, ends):
        super().__init__(folder, ends)
        self.environment["no_proxy"] = "localhost"
        self.definitions, self.vehicles = [], []

    def follow(self, line):
        if re.match(r"\w+(=|\(\))", line):
            self.definitions.append(line)
            return ""
        if not line.startswith("hetertrain"):
            return self._in_shell(line)
        if not line.startswith(SET_UP):
            self._become_signer()
        if line.endswith("&"):
            name = f"vehicle-{len(self.vehicles)}"
            self.vehicles.append(self.start(line.removesuffix("&"), name, "agent_started"))
            return ""
        command, sign, file = line.partition(" > ")
        words = self._in_shell(f"printf '%s\\n' {command}").splitlines()
        return self.run(shlex.join(words) + sign + file)

    def _in_shell(self, line):
        script = "\n".join(("set -euo pipefail", *self.definitions, line))
        return self.run(shlex.join(("bash", "-c", script)))

    def _become_signer(self):
        keys = self.folder / "signer/hetertrain/publishers"
        if not keys.exists():
            keys.mkdir(parents=True)
            for name in ("pipeline.key", "publishers.frame"):
                shutil.copy(self.folder / "operator/hetertrain/publishers" / name, keys)
            self.environment["XDG_CONFIG_HOME"] = str(self.folder / "signer")


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """A cloud in which the guide has been followed, with what each of its commands has printed."""
    for program in ("curl", "jq"):
        need(program, "script/curl-and-jq")
    with ExitStack() as ends:
        made = Machines(tmp_path_factory.mktemp("backend"), ends)
        cloud, login = Page("tutorials/quickstart.md").commands[1:3]
        made.start(cloud, "cloud", f"url=https://localhost:{made.port}\n")
        made.run(login)
        shutil.copy(made.folder / "state/control/authority/authority.crt", made.folder)
        PAGE.save_files(made.folder)
        made.said = [made.follow(command) for command in PAGE.commands]
        made.vehicles[0].terminate()
        yield made


def test_the_guide_goes_from_an_enrolment_token_to_a_rollback_with_curl(machines):
    for command, said in zip(PAGE.commands, machines.said, strict=True):
        assert not command.missing(said), f"{command}: {said}"
    keys = [path.read_bytes() for path in (machines.folder / "operator").rglob("*.key")]
    sent = [path for name in ("state", "dist") for path in (machines.folder / name).rglob("*")]
    contents = [path.read_bytes() for path in sent if path.suffix == ".key" or len(path.name) == 64]
    assert len(keys) == 3
    assert not any(key in content for key in keys for content in contents)


def test_a_client_from_a_public_generator_does_the_same(machines):
    programs = Path(install("openapi-python-client", "script/client-generator", sys.executable))
    folder = machines.folder
    machines.follow("api https://localhost:8443/openapi.json > openapi.json")
    settings = re.search(r"```yaml\n(.*?)```", PAGE.text, re.DOTALL)[1]
    (folder / "generator.yaml").write_text(f"{settings}post_hooks: []\n")
    machines.run(
        f"{programs}/openapi-python-client generate --path openapi.json --config generator.yaml "
        "--meta none --output-path client --fail-on-warning"
    )
    shutil.copy(ROOT / "tests/support/generated_client/backend.py", folder)
    url = f"https://localhost:{machines.port}"
    command = [programs / "python", "-E", "backend.py", url, str(WAIT_SECONDS)]
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)

    with subprocess.Popen(command, cwd=folder, text=True, bufsize=1, **pipes) as backend:
        for line in backend.stdout:
            machines.follow(line.strip())
            backend.stdin.write("done\n")

    assert backend.returncode == 0
