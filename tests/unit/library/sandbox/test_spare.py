"""The process that is forked ahead of a dry run."""

import subprocess
import sys

from tests.support.waiting import WAIT_SECONDS

STOPPED = """
import os, signal, sys
from hetertrain._sandbox.spare import Spare

with Spare() as spare:
    os.kill(spare._process.pid, signal.SIGSTOP)
    spare.start(["python", "-c", "code", "argument"], sys.stdin, sys.stderr)
"""


def test_a_process_that_hangs_cannot_hold_up_its_start():
    subprocess.run(
        [sys.executable, "-c", STOPPED], stdin=subprocess.DEVNULL, timeout=WAIT_SECONDS, check=True
    )
