"""Starts Python programs by forking a process that has already done their imports.

A program becomes a real child of its caller, which can wait for it and kill it. What it starts
with ``multiprocessing`` is forked in the same way. Whatever it starts otherwise, which includes
everything that enters the sandbox, is a new interpreter.

This file is also the server's program. It may serve an earlier release, so it imports no tests.
"""

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import multiprocessing.util
import os
import runpy
import signal
import socket
import sys
import tempfile
import threading
import types
from contextlib import contextmanager, suppress
from pathlib import Path

# Released import paths stay valid, so the oldest name of a module works for every release.
PRELOADED = """
    hetertrain.logging hetertrain.enrolment hetertrain.client httpx2 httpcore2 rich.table
    hetertrain_cloud.control.supervisor hetertrain_cloud.control.service hetertrain_cloud.service
    hetertrain_edge.service hetertrain_vehicle.agent hetertrain_vehicle.trainer_process
    hetertrain_vehicle.trainer hetertrain_lab.driving sqlalchemy.dialects.sqlite
"""
_SET_CHILD_SUBREAPER, _GET_CHILD_SUBREAPER = 36, 37
_DESCRIPTORS_MAX = 64
_lock = threading.Lock()


def start(server, arguments, environment, directory, descriptors, *, has_own_group=False):
    """Start ``python ARGUMENTS``, and return its process id.

    ``server`` is the socket of a server that descends from this process. ``descriptors`` maps the
    program's file descriptors to ours.
    """
    request = {
        "arguments": [*map(os.fsdecode, arguments)],
        "environment": {name: os.fspath(value) for name, value in environment.items()},
        "directory": str(Path(directory).absolute()),
        "numbers": [*descriptors],
        "has_own_group": has_own_group,
        "deadline_seconds": server.gettimeout(),
    }
    with _lock, _adopting_orphans():
        socket.send_fds(server, [json.dumps(request).encode()], [*descriptors.values()])
        return int(server.recv(16))


@contextmanager
def _adopting_orphans():
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


def _serve(requests):
    """Fork twice for each request, so that the caller adopts the program. End with the caller."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        text, descriptors, *_ = socket.recv_fds(requests, 1 << 20, _DESCRIPTORS_MAX)
        if not text:
            os._exit(0)
        adopted, waiting = os.pipe()
        if not (between := os.fork()):
            if os.fork():
                os._exit(0)
            os.close(waiting)
            os.read(adopted, 1)
            os.close(adopted)
            _become(json.loads(text), descriptors, requests)
        os.waitpid(between, 0)
        for descriptor in (*descriptors, adopted, waiting):
            os.close(descriptor)


def _become(request, descriptors, requests):
    """Be the requested program, and never return."""
    code = 1
    try:
        if request["has_own_group"]:
            os.setpgid(0, 0)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with requests:
            requests.send(b"%d" % os.getpid())
        _place(descriptors, request["numbers"])
        os.chdir(request["directory"])
        os.environ.clear()
        os.environ.update(request["environment"])
        tempfile.tempdir = None
        sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        importlib.invalidate_caches()
        is_spawned = "--multiprocessing-fork" in request["arguments"]
        # The command line stays the server's, so tests find a trainer by this name.
        Path("/proc/self/comm").write_text("spawn_main" if is_spawned else "forked")
        if {"cloud", "cell", "edge", "vehicle"} & {*request["arguments"]}:
            _serve_own_children(request["deadline_seconds"])
        _run(request["arguments"])
        code = 0
    except SystemExit as end:
        code = end.code or 0
        if not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
            code = 1
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        # This is an interpreter's exit without freeing the modules, which would copy their pages.
        with suppress(BaseException):
            threading._shutdown()
            atexit._run_exitfuncs()
            sys.stderr.flush()
            sys.stdout.flush()
        os._exit(code)


def _place(descriptors, numbers):
    """Give each descriptor its number, which another one of them may have now."""
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD, max(numbers) + 1) for each in descriptors]
    for each in descriptors:
        os.close(each)
    for each, number in zip(moved, numbers, strict=True):
        os.dup2(each, number)
        os.close(each)


def _serve_own_children(deadline_seconds):
    """Fork a server while this process has no threads, and let ``multiprocessing`` use it."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        try:
            ours.close()
            _place([os.open(os.devnull, os.O_RDWR) for _ in range(3)], range(3))
            _serve(theirs)
        finally:
            os._exit(1)
    theirs.close()
    ours.settimeout(deadline_seconds)

    def spawn(_program, arguments, passed):
        descriptors = {number: number for number in (0, 1, 2, *passed)}
        return start(ours, arguments[1:], os.environ, ".", descriptors)

    multiprocessing.util.spawnv_passfds = spawn


def _run(arguments):
    """Run a command, module or script as ``python`` does."""
    if arguments[0] != "-P":
        sys.path.insert(0, "" if arguments[0].startswith("-") else str(Path(arguments[0]).parent))
    while arguments[0] in ("-B", "-P"):
        del arguments[0]
    sys.modules["__main__"] = main = types.ModuleType("__main__")
    match arguments:
        case ["-c", text, *rest]:
            sys.argv = ["-c", *rest]
            exec(text, vars(main))
        case ["-m", *sys_argv]:
            sys.argv = sys_argv
            runpy.run_module(sys_argv[0], run_name="__main__", alter_sys=True)
        case _:
            sys.argv = arguments
            runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    gc.disable()
    importlib.import_module("hetertrain.cli").installed_commands()
    for name in (*PRELOADED.split(), *sys.argv[1:]):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    _serve(socket.socket(fileno=os.dup(0)))
