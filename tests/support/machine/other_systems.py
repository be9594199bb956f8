"""Stand-ins for macOS and Windows, for new interpreters on Linux.

Only Heter-Train's own modules see the other system, because the installed libraries were built for
Linux. A stand-in has the differences that are listed here, and is no evidence about any others.
"""

import builtins
import ctypes
import multiprocessing
import os
import resource
import select
import signal
import socket
import sys
import time
from pathlib import Path
from types import ModuleType

LINUX_ONLY = {
    os: "pidfd_open memfd_create fdatasync sched_getaffinity sched_setaffinity O_PATH O_TMPFILE "
    "posix_fallocate posix_fadvise pipe2 eventfd",
    select: "epoll",
    socket: "AF_CAN SO_PEERCRED SOCK_SEQPACKET TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}
UNIX_ONLY = {
    os: "fchmod fchown getuid geteuid fork register_at_fork killpg nice pread sysconf "
    "O_NOFOLLOW O_DIRECTORY O_NONBLOCK O_CLOEXEC O_ACCMODE",
    select: "poll",
    signal: "SIGKILL SIGHUP SIGALRM SIGBUS SIGPIPE SIGSTOP alarm setitimer",
    socket: "AF_UNIX",
    time: "CLOCK_MONOTONIC clock_gettime tzset",
}
UNIX_MODULES = ("fcntl", "resource", "pwd", "grp", "termios")
MACOS_OPEN_FILES = 256


def start_code(system):
    """Return a ``sitecustomize.py`` that imitates a system, named as in ``sys.platform``."""
    return f"{Path(__file__).read_text()}\n_imitate({system!r})\n"


def _is_ours():
    """Tell whether Heter-Train made the present call, directly or through a thin wrapper."""
    frame = sys._getframe(1)
    while frame is not None:
        name = str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__"))
        if name not in (__name__, "pathlib", "ctypes"):
            return name.startswith("hetertrain")
        frame = frame.f_back
    return False


def _get_attribute(module, name, real=ModuleType.__getattribute__):
    return real(module, name)


def _override(module, values):
    """Change a module's attributes for Heter-Train. The value None removes one."""

    def attribute(name, ours):
        def get(_module):
            if (value := ours if _is_ours() else vars(module).get(name)) is None:
                raise AttributeError(name)
            return value

        return property(get, lambda _, value: vars(module).update({name: value}))

    properties = {name: attribute(name, value) for name, value in values.items()}
    # Without this method, the interpreter's cache for modules soon bypasses the properties.
    properties["__getattribute__"] = _get_attribute
    module.__class__ = type(ModuleType.__name__, (type(module),), properties)


def _without_linux(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in ("syscall", "prctl", "unshare") and _is_ours():
        os.write(2, f"a Linux system call was made through {arguments[1]}\n".encode())
        os._exit(99)  # No handler may hide it.
    if event == "os.fork" and "torch" in sys.modules:
        raise RuntimeError("only Linux can safely fork a process that has loaded torch")
    if event in ("open", "os.scandir", "os.listdir") and _is_hidden(arguments[0]):
        raise FileNotFoundError(2, "No such file or directory", str(arguments[0]))


def _is_hidden(path):
    return str(path).startswith(("/proc", "/sys/")) and _is_ours()


def _exists(path, *, real=Path.exists, **options):
    return not _is_hidden(path) and real(path, **options)


def _import(name, *arguments, real=builtins.__import__, **options):
    if name in UNIX_MODULES and _is_ours():
        raise ModuleNotFoundError(f"No module named {name!r}")
    return real(name, *arguments, **options)


def _open(path, *arguments, real=os.open, **options):
    if Path(path).is_dir():
        raise PermissionError(13, "Permission denied", str(path))
    return real(path, *arguments, **options)


def _rename(source, target, real=Path.rename):
    if Path(target).exists():
        raise FileExistsError(17, "File exists", str(target))
    return real(source, target)


def _imitate(system):
    _override(sys, {"platform": system})
    for missing in (LINUX_ONLY, UNIX_ONLY) if system == "win32" else (LINUX_ONLY,):
        for module, names in missing.items():
            _override(module, dict.fromkeys(names.split()))
    sys.addaudithook(_without_linux)
    Path.exists = _exists
    multiprocessing.set_start_method("spawn")
    if system == "win32":
        builtins.__import__, Path.rename = _import, _rename
        _override(os, {"open": _open})
        _override(ctypes, {"CDLL": None})
        sys.stdout.reconfigure(encoding="cp1252")
    else:
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (MACOS_OPEN_FILES, most))
