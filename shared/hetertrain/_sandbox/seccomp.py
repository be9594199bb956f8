"""The sandbox's filter of system calls, as a classic BPF program (see seccomp(2)).

It refuses sockets other than local ones, and protects other processes' memory, resource limits and
scheduling. It also closes the ways to a file that older versions of Landlock do not check.
"""

import ctypes
import errno
import os
import platform
import struct
import sys
from dataclasses import dataclass, replace

Instruction = tuple[int, int, int, int]
"""Code, instructions skipped if true, instructions skipped if false, value."""

_SET_SECCOMP, _FILTER_MODE = 22, 2
_LOAD, _AND, _JUMP_EQUAL, _JUMP_AT_LEAST, _ANSWER = 0x20, 0x54, 0x15, 0x35, 0x06
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16
"""Offsets in ``struct seccomp_data``."""
_ALLOW = (_ANSWER, 0, 0, 0x7FFF0000)
_REFUSE = (_ANSWER, 0, 0, 0x00050000 | errno.EPERM)
_UNKNOWN = (_ANSWER, 0, 0, 0x00050000 | errno.ENOSYS)
_IGNORE = (_ANSWER, 0, 0, 0x00050000)
"""The call reports success, and does nothing."""
_OTHER_ABI = 0x40000000
"""Numbers from here on are the same calls in another form."""
_LOCAL_SOCKETS = 1
_OPENAT2 = 437
_TERMINAL_REQUESTS = (0x5410, 0x5412, 0x541C)
"""TIOCSPGRP, TIOCSTI and TIOCLINUX take a terminal's foreground, or type into the terminal."""
_TRUNCATE_ABI, _DEVICES_ABI = 3, 5
"""From these versions on, Landlock itself checks truncation, and the control of devices."""


@dataclass(frozen=True, slots=True)
class _Calls:
    audit: int
    socket: int
    connect: int
    truncate: int
    ioctl: int
    prlimit: int
    setpgid: int
    scheduling: tuple[int, ...]
    """sched_setparam, sched_setscheduler, sched_setaffinity and sched_setattr."""
    priorities: dict[int, int]
    """setpriority and ioprio_set, each with the first argument that selects a single thread."""
    opens: dict[int, int]
    """openat, open_by_handle_at and open, each with the index of its argument ``flags``."""
    refused: tuple[int, ...]
    """ptrace, process_vm_readv and _writev, kcmp, pidfd_getfd, io_uring_setup, keys, namespaces,
    bpf, perf_event_open, userfaultfd."""


_CALLS = {
    "x86_64": _Calls(
        audit=0xC000003E,
        socket=41,
        connect=42,
        truncate=76,
        ioctl=16,
        prlimit=302,
        setpgid=109,
        scheduling=(142, 144, 203, 314),
        priorities={141: 0, 251: 1},
        opens={257: 2, 304: 2, 2: 1},
        refused=(101, 310, 311, 312, 438, 425, 248, 249, 250, 272, 308, 321, 298, 323),
    ),
    "aarch64": _Calls(
        audit=0xC00000B7,
        socket=198,
        connect=203,
        truncate=45,
        ioctl=29,
        prlimit=261,
        setpgid=154,
        scheduling=(118, 119, 122, 274),
        priorities={140: 0, 30: 1},
        opens={56: 2, 265: 2},
        refused=(117, 270, 271, 272, 438, 425, 217, 218, 219, 97, 268, 280, 241, 282),
    ),
}


def is_supported() -> bool:
    """Tell whether there is a filter for this system and processor."""
    return sys.platform == "linux" and platform.machine() in _CALLS


def restrict_calls(libc: ctypes.CDLL, landlock_abi: int, *, connects: bool = True) -> None:
    """Filter the calling thread, and all that it starts, if ``is_supported``. Unless it
    ``connects``, it cannot connect to local sockets either.

    Raises:
        OSError: the kernel refuses the filter.
    """
    if not is_supported():
        return
    calls = _CALLS[platform.machine()]
    if not connects:
        calls = replace(calls, refused=(*calls.refused, calls.connect))
    steps = _program(calls, landlock_abi)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HxxxxxxQ", len(steps), ctypes.addressof(code))
    if libc.prctl(_SET_SECCOMP, _FILTER_MODE, program, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "seccomp refused the filter")


def _program(calls: _Calls, landlock_abi: int) -> list[Instruction]:
    rules = {number: [_REFUSE] for number in calls.refused} | _protect_processes(calls)
    rules[calls.socket] = [_argument(0), *_if_equal(_LOCAL_SOCKETS, _ALLOW), _REFUSE]
    if 0 < landlock_abi < _TRUNCATE_ABI:
        rules[calls.truncate] = [_REFUSE]  # ftruncate needs a file that is open for writing.
    if 0 < landlock_abi < _DEVICES_ABI:
        rules |= {number: _check_open(index) for number, index in calls.opens.items()}
        rules[_OPENAT2] = [_UNKNOWN]  # A filter cannot see its flags; callers fall back to openat.
    return [
        (_LOAD, 0, 0, _ARCHITECTURE),
        (_JUMP_EQUAL, 1, 0, calls.audit),
        _REFUSE,
        (_LOAD, 0, 0, _NUMBER),
        (_JUMP_AT_LEAST, 0, 1, _OTHER_ABI),
        _REFUSE,
        *(step for number, rule in rules.items() for step in _if_equal(number, *rule)),
        _ALLOW,
    ]


def _protect_processes(calls: _Calls) -> dict[int, list[Instruction]]:
    """Return the rules for calls that reach any process of the same user, unchecked by Landlock.

    A filter cannot tell a task's threads from other processes, so only the id 0, which means the
    caller, takes effect. Scheduling calls for other ids are ignored instead of refused, because
    ``pthread_create`` fails if it cannot pin the new thread.
    """
    allow_caller = _if_equal(0, _ALLOW)
    rules = {number: [_argument(0), *allow_caller, _IGNORE] for number in calls.scheduling}
    for number, one_thread in calls.priorities.items():
        rules[number] = [_argument(0), *_if_equal(one_thread, _argument(1), *allow_caller), _IGNORE]
    rules[calls.prlimit] = [_argument(0), *allow_caller, _REFUSE]
    # The kernel's job control signals whole groups, so a task may found one but not join one.
    rules[calls.setpgid] = [_argument(1), *allow_caller, _REFUSE]
    refusals = (step for request in _TERMINAL_REQUESTS for step in _if_equal(request, _REFUSE))
    rules[calls.ioctl] = [_argument(1), *refusals, _ALLOW]
    return rules


def _check_open(flags_index: int) -> list[Instruction]:
    """Refuse the modes that change a file without asking Landlock for the right to write it.

    O_TRUNC empties a file that is opened for reading, too. Access mode 3 asks for no right at all,
    yet truncates files and controls devices.
    """
    return [
        _argument(flags_index),
        (_AND, 0, 0, os.O_ACCMODE | os.O_TRUNC),
        *_if_equal(os.O_RDONLY | os.O_TRUNC, _REFUSE),
        (_AND, 0, 0, os.O_ACCMODE),
        *_if_equal(os.O_ACCMODE, _REFUSE),
        _ALLOW,
    ]


def _argument(index: int) -> Instruction:
    """Load an argument's lower 32 bits; both architectures are little-endian."""
    return (_LOAD, 0, 0, _ARGUMENTS + 8 * index)


def _if_equal(value: int, *then: Instruction) -> list[Instruction]:
    return [(_JUMP_EQUAL, 0, len(then), value), *then]
