"""The filter has the right number for each system call that it refuses, on this processor."""

import json

from tests.support.machine.kernels import needs_sandbox
from tests.support.processes.sandbox import run

# The arguments are invalid, so no call has an effect. For root, only the filter answers EPERM.
PROGRAM = """
import ctypes, errno, json, platform, socket, sys
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox

libc, column = ctypes.CDLL(None, use_errno=True), ("x86_64", "aarch64").index(platform.machine())
NUMBERS = {  # From the kernel's asm/unistd_64.h and asm-generic/unistd.h.
    "ptrace": (101, 117), "process_vm_readv": (310, 270), "process_vm_writev": (311, 271),
    "kcmp": (312, 272), "pidfd_getfd": (438, 438), "io_uring_setup": (425, 425),
    "add_key": (248, 217), "request_key": (249, 218), "keyctl": (250, 219),
    "unshare": (272, 97), "setns": (308, 268), "bpf": (321, 280),
    "perf_event_open": (298, 241), "userfaultfd": (323, 282), "connect": (42, 203),
}

def is_refused(result):
    return result < 0 and ctypes.get_errno() == errno.EPERM

Sandbox(reads=(), scratch=Path(sys.argv[1]), connects=False).enter()
invalid = [ctypes.c_long(-1)] * 6
passed = [n for n, each in NUMBERS.items() if not is_refused(libc.syscall(each[column], *invalid))]
families = (socket.AF_INET, socket.AF_INET6, socket.AF_CAN, socket.AF_PACKET)
passed += [each.name for each in families if not is_refused(libc.socket(each, -1, 0))]
print(json.dumps(passed))
"""


@needs_sandbox
def test_a_task_can_neither_debug_nor_use_keys_namespaces_or_the_can_bus(tmp_path):
    assert json.loads(run(PROGRAM, tmp_path)) == []
