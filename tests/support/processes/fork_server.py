"""Starts Python programs by forking a process that has already done their imports.

A program becomes a real child of its caller, which can wait for it and kill it. What it starts
with ``multiprocessing`` is forked in the same way, and so are the processes that build, rehearse or
export a task. These processes and the trainers enter the real sandbox, but with PyTorch already
imported. Any other child is a new interpreter.

This file is also the server's program, and its arguments are the modules to import. It may serve an
earlier release, so it imports no tests.
"""

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import multiprocessing.util
import os
import posix
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import types
import typing
import warnings
import weakref
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path

OBJECTS_PER_COLLECTION = 20_000
"""With Python's default, garbage collection takes up to a fifth of exports and of SQL."""
_WITH_CHILDREN = {"cloud", "shard", "demo", "edge", "gateway", "vehicle", "try", "--task"}
"""A command with one of these arguments gets a server for its own children."""
_WITH_GRANDCHILDREN = {"cloud", "edge", "gateway"}
"""The children of these commands, such as aggregators, also get a server for their own children."""
_TASK_PROGRAMS = ("hetertrain_core.base.startup", "hetertrain._sandbox.task_process")
_TASK_PROGRAMS += ("hetertrain.startup", "hetertrain.ota.task_process")  # of earlier releases
# In a server that was itself forked, os.execv is already replaced.
_fork_exec, _execv = subprocess._fork_exec, posix.execv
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


def forking_tasks(find_server):
    """Return a replacement for ``subprocess._fork_exec`` that forks the processes of tasks.

    ``find_server`` returns a server's socket, or None if a new interpreter is needed.
    """
    owner = os.getpid()

    def fork_exec(*given):
        command, _, _, _, directory, environment, stdin, _, _, stdout, _, stderr, *_ = given
        is_ours = command[0] == sys.executable and environment is None and os.getpid() == owner
        is_task = is_ours and any(str(each).startswith(_TASK_PROGRAMS) for each in command)
        if not (is_task and (server := find_server())):
            return _fork_exec(*given)
        return start(
            server, command[1:], os.environ, directory or ".", streams(stdin, stdout, stderr)
        )

    return fork_exec


def spare_repeated_work():
    """Keep the libraries that are imported so far from repeating work that no test is about."""
    # Each export would parse the source of 500 operators again, which takes half a second.
    if registration := sys.modules.get("torch.onnx._internal.exporter._registration"):
        _cached(registration.onnxscript_apis, "get_torchlib_ops")()
        # It would also list PyTorch's operators again for each of their namespaces.
        if hasattr(utilities := sys.modules["torch._export.utils"], "_materialize_cpp_cia_ops"):
            _cached(utilities, "_materialize_cpp_cia_ops")()
    # Each of Lightning's trainers would read the metadata of all installed packages.
    for library in ("lightning.fabric", "lightning_fabric"):
        if registry := sys.modules.get(f"{library}.utilities.registry"):
            _cached(registry, "entry_points")
    # Each seeding would format the whole stack once for each kind of GPU, in case that fails later.
    for kind in ("cuda", "xpu", "mtia"):
        if backend := sys.modules.get(f"torch.{kind}"):
            backend.traceback = types.SimpleNamespace(format_stack=list)


def _cached(module, name):
    """Let a module's function remember its results, and return it."""
    if not hasattr(getattr(module, name), "cache_info"):
        setattr(module, name, cache(getattr(module, name)))
    return getattr(module, name)


def _build_first_uses():
    """Build what each program would build at its first message and its first query."""
    frames = sys.modules.get("hetertrain_core.protocol.frames")
    for kind in getattr(frames, "KINDS", {}).values() if hasattr(frames, "_ADAPTERS") else ():
        frames._ADAPTERS[kind] = frames.TypeAdapter(kind)
    if orm := sys.modules.get("sqlalchemy.orm"):
        orm.configure_mappers()


def streams(*descriptors):
    """Map the three standard streams to descriptors. A negative descriptor inherits ours."""
    return {number: number if ours < 0 else ours for number, ours in enumerate(descriptors)}


@contextmanager
def _adopting_orphans():
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


def _serve(requests, *, has_grandchildren=False):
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
            _become(json.loads(text), descriptors, requests, has_grandchildren)
        os.waitpid(between, 0)
        for descriptor in (*descriptors, adopted, waiting):
            os.close(descriptor)


def _become(request, descriptors, requests, has_grandchildren):
    """Be the requested program, and never return."""
    with _exiting():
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
        if _WITH_CHILDREN & {*request["arguments"]} or (has_grandchildren and is_spawned):
            _serve_own_children(request)
        os.execv = partial(_replace_program, [*sys.path])
        _run(request["arguments"])


def _replace_program(path, program, command):
    """Stand in for ``os.execv``, and keep the imports if the next program is Python's too."""
    if program != sys.executable or len([*Path("/proc/self/task").iterdir()]) > 1:
        _execv(program, command)
    with _exiting():
        sys.path[:], tempfile.tempdir = path, None
        _run(command[1:])


@contextmanager
def _exiting():
    """End this process after the block, with the exit code that ``python`` would give."""
    code = 1
    try:
        yield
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


def _serve_own_children(request):
    """Fork a server while this process has no threads, and start its children there."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        try:
            ours.close()
            _place([os.open(os.devnull, os.O_RDWR) for _ in range(3)], range(3))
            for number in {*request["numbers"]} - {0, 1, 2}:
                os.close(number)
            _serve(
                theirs, has_grandchildren=bool(_WITH_GRANDCHILDREN & {*request["arguments"][:3]})
            )
        finally:
            os._exit(1)
    theirs.close()
    ours.settimeout(request["deadline_seconds"])

    def spawn(_program, arguments, passed):
        descriptors = {number: number for number in (0, 1, 2, *passed)}
        return start(ours, arguments[1:], os.environ, ".", descriptors)

    multiprocessing.util.spawnv_passfds = spawn
    subprocess._fork_exec = forking_tasks(lambda: ours)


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
    # A release's server that inherited today's code would let tests compare that code with itself.
    assert not [name for name in sys.modules if name.startswith("hetertrain")]
    gc.disable()
    for name in sys.argv[1:]:
        try:
            importlib.import_module(name)
        except ModuleNotFoundError:
            if not name.startswith("torch."):  # An older PyTorch has other private modules.
                raise
    if cli := sys.modules.get("hetertrain._cli"):
        cli.installed_commands()
    spare_repeated_work()
    _build_first_uses()
    warnings.filterwarnings("ignore", ".* found in sys.modules", RuntimeWarning, "runpy")
    # Otherwise each program would unregister PyTorch's operators at its exit, one by one.
    for finalizer in [*weakref.finalize._registry]:
        finalizer.atexit = False
    # ONNX's bindings call these at exit to empty the caches of typing, which copies their pages.
    getattr(typing, "_cleanups", []).clear()
    gc.freeze()
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    gc.enable()
    # Huge pages would make forks cheaper, but cost far more where the kernel monitors memory
    # accesses (DAMON): it then walks 512 entries in every fork for each page that it samples.
    _serve(socket.socket(fileno=os.dup(0)))
