"""Runs the manual's command lines as a user does."""

import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from tests.support.processes.commands import HETERTRAIN, Forked
from tests.support.programs import need_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

PASSWORD = "correct horse battery"
PROGRAMS = {"hetertrain": HETERTRAIN, "python": sys.executable}
INSPECTED = re.compile(r"warning: .*(\d steps|no gradient|for other weights|'shared' leaves out)")
"""A rehearsal has found training that goes nowhere, as it must not in any task of the manual."""


def ask_until(condition, what):
    """Wait for what commands say. Ask less often when the machine is busy."""
    asked_at = time.monotonic()

    def rest():
        nonlocal asked_at
        time.sleep(min(max(3, 5 * (time.monotonic() - asked_at)), 20))
        asked_at = time.monotonic()

    wait_until(condition, what, meanwhile=rest)


class Terminal:
    """Runs command lines in a folder; ``ends`` stops what keeps running.

    The folder's ``terminal.log`` has each command's output, from which a page can be updated.
    """

    def __init__(self, folder, ends):
        self.folder, self.ends, self.port = folder, ends, str(reserve_port())
        self.environment = {k: v for k, v in os.environ.items() if "HETERTRAIN_" not in k} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(folder / "operator"),
            "XDG_CACHE_HOME": str(folder / "cache"),
            "COLUMNS": "80",
            "ORT_DISABLE_TELEMETRY": "1",
            "HETERTRAIN_CLOUD_LISTEN_PORT": self.port,
            "HETERTRAIN_CLOUD_BROKER_PORT": str(reserve_port()),
            "HETERTRAIN_ALLOW_OLDER_LANDLOCK": "true",
            # Unthrottled, the trainers of such small models would take all cores from other tests.
            "HETERTRAIN_VEHICLE_STEP_SECONDS_MIN": "0.02",
        }

    def _open(self, line, output):
        line = re.sub(r"\b8443\b", self.port, line)
        program, *words = shlex.split(line)
        # Without a terminal, the password is read from stdin. The rest stays in our session:
        # Linux shares the CPU by session, so a vehicle with its own would starve other tests.
        is_login = line.startswith("hetertrain login")
        is_forked = program in PROGRAMS and not is_login
        errors = subprocess.STDOUT
        if is_forked and words[-2:-1] == [">"]:
            *words, _, name = words
            output, errors = self.ends.enter_context((self.folder / name).open("w")), output
        process = (Forked if is_forked else subprocess.Popen)(
            [PROGRAMS[program], *words] if is_forked else ["bash", "-c", f"exec {line}"],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=errors,
            text=True,
            start_new_session=is_login,
        )
        self.ends.callback(process.wait, WAIT_SECONDS)
        self.ends.callback(process.terminate)
        return process

    def run(self, line, codes=(0,)):
        process = self._open(line, subprocess.PIPE)
        printed = process.communicate(f"{PASSWORD}\n", timeout=WAIT_SECONDS * 3)
        said = "".join(filter(None, printed))
        with (self.folder / "terminal.log").open("a") as transcript:
            transcript.write(f"$ {line}\n{said}")
        assert process.returncode in codes, f"{line}: {said}"
        assert "Dry run: " not in said or not INSPECTED.search(said), f"{line}: {said}"
        return said

    def check(self, command, flags=""):
        """Run a ``Page``'s command, which must print what the page shows."""
        said = self.run(f"{command} {flags}")
        missing = command.missing(said, ("Metrics",))  # That line may name a dominating car.
        assert not missing, f"{missing} is not in: {said}"
        return said

    def repeat(self, command, varying=()):
        """Run a ``Page``'s command until it prints what the page shows."""
        said = []

        def is_as_shown():
            said.append(self.run(command))
            return not command.missing(said[-1], varying)

        what = f"the page's output of {command}; see {self.folder}/terminal.log"
        ask_until(is_as_shown, what)
        return said[-1]

    def start(self, line, name, ready):
        if line.startswith("hetertrain cloud") and "--broker " not in line:
            need_mosquitto()
        log = self.folder / f"{name}.log"
        process = self._open(line, self.ends.enter_context(log.open("w")))
        process.stdin.close()
        wait_until(lambda: process.poll() or ready in log.read_text(), line)
        assert process.poll() is None, log.read_text()
        return process
