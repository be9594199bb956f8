"""A sandboxed task can neither end nor slow down another process of its user."""

import json

import pytest

from tests.support.machine.kernels import needs_sandbox
from tests.support.processes.sandbox import run

pytestmark = needs_sandbox

AGENT = """
import ctypes, fcntl, json, os, platform, resource, signal, struct, sys, termios, threading
from contextlib import suppress
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox

libc, agent = ctypes.CDLL(None), os.getpid()
SET_IO, GET_IO, SETATTR = {"x86_64": (251, 252, 314), "aarch64": (30, 31, 274)}[platform.machine()]
IDLE_IO, IDLE_ATTRIBUTES = 3 << 13, struct.pack("IIQi28x", 48, os.SCHED_IDLE, 0, 19)
os.setsid()  # No other process is in this group or has this terminal.
terminal = os.openpty()[1]
fcntl.ioctl(terminal, termios.TIOCSCTTY)
signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTTOU))

def state():
    return {
        "limit": resource.getrlimit(resource.RLIMIT_CPU),
        "nice": os.nice(0),
        "policy": os.sched_getscheduler(0),
        "cores": os.sched_getaffinity(0),
        "io": libc.syscall(GET_IO, 1, 0),
        "signals": signal.sigpending(),
        "foreground": os.tcgetpgrp(terminal),
    }

def pin_a_thread():
    thread = threading.Thread(target=threading.Event().wait, daemon=True)
    thread.start()
    os.sched_setaffinity(thread.native_id, os.sched_getaffinity(0))

scratch, attempt, before = Path(sys.argv[1]), sys.argv[2], state()
if not (task := os.fork()):
    Sandbox(reads=(), scratch=scratch).enter()
    with suppress(PermissionError):
        exec(attempt)
        Path("own").write_text(json.dumps([k for k, v in state().items() if v != before[k]]))
    os._exit(0)
assert os.waitpid(task, 0)[1] == 0
print(json.dumps([name for name, value in state().items() if value != before[name]]))
"""


@pytest.mark.variations
@pytest.mark.parametrize(
    "attempt",
    [
        "resource.prlimit(agent, resource.RLIMIT_CPU, (99, 99))",
        "os.setpriority(os.PRIO_PROCESS, agent, 19)",
        "os.setpriority(os.PRIO_PGRP, 0, 19)",
        "os.sched_setscheduler(agent, os.SCHED_IDLE, os.sched_param(0))",
        "os.sched_setaffinity(agent, [min(before['cores'])])",
        "libc.syscall(SETATTR, agent, IDLE_ATTRIBUTES, 0)",
        "libc.syscall(SET_IO, 1, agent, IDLE_IO)",
        "libc.syscall(SET_IO, 2, 0, IDLE_IO)",
        "fcntl.ioctl(terminal, termios.TIOCSTI, bytes([3]))",
        "os.setpgid(0, 0); os.tcsetpgrp(terminal, os.getpgrp())",
    ],
)
def test_a_task_changes_nothing_about_its_agent(attempt, tmp_path):
    assert json.loads(run(AGENT, tmp_path, attempt)) == []


def test_a_task_still_limits_itself_and_its_thread_pools_start(tmp_path):
    attempt = (
        "resource.setrlimit(resource.RLIMIT_CPU, (99, 99)); libc.syscall(SET_IO, 1, 0, IDLE_IO);"
        "os.nice(1); assert os.nice(0) == min(before['nice'] + 1, 19); pin_a_thread();"
        "os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))"
    )

    assert json.loads(run(AGENT, tmp_path, attempt)) == []
    assert set(json.loads((tmp_path / "own").read_text())) >= {"limit", "io", "policy"}


@pytest.mark.parametrize(("group", "is_allowed"), [("0", True), ("agent", False)])
def test_a_task_founds_a_process_group_but_joins_none(group, is_allowed, tmp_path):
    run(AGENT, tmp_path, f"os.setpgid(0, 0); os.setpgid(0, {group})")

    assert (tmp_path / "own").exists() == is_allowed
