"""What only root can test, because it acts as other users."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from hetertrain_bench.ranks import isolation_problem
from tests.support.paths import ROOT

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")
NOBODY = 65534


def test_a_recorder_of_another_user_writes_data_that_the_trainer_reads_and_sees_no_key() -> None:
    """The commands of the documentation, with numbers in place of users."""
    unit = (ROOT / "vehicle/systemd/hetertrain-vehicle.service").read_text(encoding="utf-8")
    recorder, agent = 60_001, 60_002
    with TemporaryDirectory() as here:
        Path(here).chmod(0o711)  # Others get in, unlike into pytest's own.
        home = Path(here, "hetertrain-vehicle")
        home.mkdir(int(re.findall(r"(?m)^StateDirectoryMode=(\d+)", unit)[-1], 8))
        (home / "node.key").write_text("secret")
        for path in (home, home / "node.key"):
            os.chown(path, agent, agent)
        page = (ROOT / "docs/how-to/vehicle.md").read_text(encoding="utf-8")
        (block,) = (
            b for b in re.findall(r"```console\n(.*?)```", page, re.DOTALL) if "ln -sT" in b
        )
        lines = block.replace("-o recorder -g hetertrain", f"-o {recorder} -g {agent}")
        lines = lines.replace("-o hetertrain -g hetertrain", f"-o {agent} -g {agent}")
        for line in lines.replace("/var/lib", here).splitlines():
            subprocess.run(["bash", "-c", line.removeprefix("# ")], check=True)

        def can(user: int, command: str) -> bool:
            shell = ["bash", "-c", f"cd {here}; umask 027; {command}"]
            options = {"user": user, "group": user, "extra_groups": []}
            done = subprocess.run(shell, check=False, stderr=subprocess.DEVNULL, **options)
            return done.returncode == 0

        data = "hetertrain-vehicle/state/car-1/data"
        assert can(recorder, "echo row > recorder/car-1/drive")
        assert can(agent, f"grep -q row {data}/drive")
        assert not can(agent, f"echo row > {data}/mine")
        assert not can(recorder, "cat hetertrain-vehicle/node.key")


@pytest.mark.slow
@pytest.mark.skipif(bool(isolation_problem()), reason=isolation_problem())
def test_an_ordinary_user_gets_a_namespace_and_keeps_their_id() -> None:
    # After a change of user, only a dumpable process may write its own files in /proc.
    code = (
        "import ctypes, os; from hetertrain_bench.ranks import main; "
        f"os.setgid({NOBODY}); os.setuid({NOBODY}); ctypes.CDLL(None).prctl(4, 1, 0, 0, 0); "
        "main(['/bin/sh', '-c', 'id -u; wc -l < /proc/net/route'])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    if "Operation not permitted" in done.stderr or "No space left" in done.stderr:
        pytest.skip("this machine gives ordinary users no namespace")
    assert done.stdout.split() in ([str(NOBODY), "0"], [str(NOBODY), "1"]), done.stderr
