"""What a trainer's processes take of the processor, seen from outside."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from hetertrain_vehicle.trainer.process.trainer_process import group_seconds

CHILD_SECONDS = 0.2
TASK = f"""
import os, time
if os.fork() == 0:
    while time.process_time() < {CHILD_SECONDS}:
        pass
    print("done", flush=True)
time.sleep(60)
"""


def test_what_a_tasks_own_processes_take_counts_while_they_work_and_reaps_no_trainer() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", TASK], stdout=subprocess.PIPE, start_new_session=True
    ) as trainer:
        assert trainer.stdout is not None
        trainer.stdout.readline()
        assert group_seconds(trainer.pid) >= CHILD_SECONDS / 2  # The system counts in ticks.
        os.killpg(trainer.pid, signal.SIGKILL)
        os.waitid(os.P_PID, trainer.pid, os.WEXITED | os.WNOWAIT)
        group_seconds(trainer.pid)
        os.kill(trainer.pid, 0)  # Its number is still its own.
