"""Runs the manual's command lines as a user does."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

PASSWORD = "correct horse battery"


class Terminal:
    """Runs command lines in a folder; ``ends`` stops what keeps running."""

    def __init__(self, folder, ends):
        self.folder, self.ends, self.port = folder, ends, str(reserve_port())
        self.environment = {k: v for k, v in os.environ.items() if "HETERTRAIN_" not in k} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(folder / "operator"),
            "XDG_CACHE_HOME": str(folder / "cache"),
            "HETERTRAIN_CLOUD_LISTEN_PORT": self.port,
            "HETERTRAIN_CLOUD_BROKER_PORT": str(reserve_port()),
            "HETERTRAIN_ALLOW_OLDER_LANDLOCK": "true",
        }

    def _open(self, line, output):
        process = subprocess.Popen(
            ["bash", "-c", f"exec {line.replace('8443', self.port)}"],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            # Without a terminal, the password is read from stdin. The rest stays in our session:
            # Linux shares the CPU by session, so a vehicle with its own would starve other tests.
            start_new_session=line.startswith("hetertrain login"),
        )
        self.ends.callback(process.wait, WAIT_SECONDS)
        self.ends.callback(process.terminate)
        return process

    def run(self, line, codes=(0,)):
        process = self._open(line, subprocess.PIPE)
        said, _ = process.communicate(f"{PASSWORD}\n", timeout=WAIT_SECONDS * 3)
        assert process.returncode in codes, f"{line}: {said}"
        return said

    def start(self, line, name, ready):
        log = self.folder / f"{name}.log"
        process = self._open(line, self.ends.enter_context(log.open("w")))
        process.stdin.close()
        wait_until(lambda: process.poll() or ready in log.read_text(), line)
        assert process.poll() is None, log.read_text()
        return process
