"""Runs ``hetertrain`` and other Python programs without paying for their imports each time.

Some tests of the manual use ``subprocess`` instead, so every part also starts as users start it.
"""

from __future__ import annotations

import atexit
import inspect
import json
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from subprocess import DEVNULL, PIPE

from tests.support.paths import PARTS, ROOT
from tests.support.plugins.costs import SITE
from tests.support.processes import fork_server
from tests.support.waiting import WAIT_SECONDS

HETERTRAIN = Path(sys.executable).with_name("hetertrain")
LIBRARIES = """
    anyio._backends._asyncio alembic.command fastapi httpx2 httpcore2 psycopg rich.table tomlkit
    sqlalchemy.orm sqlalchemy.dialects.sqlite uvicorn.loops.auto uvicorn.protocols.websockets.auto
    safetensors.torch sympy.tensor.tensor torch._dynamo torch._inductor.sizevars torch.profiler
    torch.export._trace torch.export._unlift torch.export._patches torch.fx.experimental.validator
    torch.onnx._internal.exporter._compat onnxscript.function_libs.torch_lib.ops
"""
OWN_MODULES = """
    hetertrain._cli hetertrain_core.base.logging hetertrain_core.identity.enrolment hetertrain._join
    hetertrain_lab.driving hetertrain_cloud.server.supervisor hetertrain_cloud.server.service
    hetertrain_cloud.aggregator.service hetertrain_edge.service hetertrain_vehicle.agent
    hetertrain_vehicle.trainer.process.trainer_process hetertrain_vehicle.trainer.trainer
"""
EARLIER_MODULES = """
    hetertrain.cli hetertrain.logging hetertrain.identity.enrolment hetertrain.client
    hetertrain_vehicle.training.trainer_process hetertrain_vehicle.training.trainer
"""
"""Where earlier releases have those of ``OWN_MODULES`` that have moved."""
QUERY_PAUSE_SECONDS = 0.15
"""About as long as a process takes to start, so that waits do not ask the cloud more often."""
_ENVIRONMENT = dict(os.environ)


class Forked(subprocess.Popen):
    """A ``Popen`` that takes ``HETERTRAIN`` and ``sys.executable`` from a ``fork_server``.

    Other programs, and interpreters with a ``sitecustomize.py`` of a test, start as usual.
    """

    def _execute_child(self, *arguments) -> None:
        given = inspect.signature(super()._execute_child).bind(*arguments).arguments
        assert not any(given[name] for name in ("preexec_fn", "shell", "start_new_session", "uid"))
        environment = given["env"] or os.environ
        is_python = str(self.args[0]) in (sys.executable, str(HETERTRAIN))
        if not (is_python and (server := server_for(environment))):
            super()._execute_child(*arguments)
            return
        descriptors = fork_server.streams(given["p2cread"], given["c2pwrite"], given["errwrite"])
        self.pid = fork_server.start(
            server,
            self.args[1:] if self.args[0] == sys.executable else self.args,
            environment,
            given["cwd"] or ".",
            descriptors | {number: number for number in given["pass_fds"]},
            has_own_group=given["process_group"] == 0,
        )
        self._child_created = True
        self._close_pipe_fds(*map(given.get, inspect.signature(self._close_pipe_fds).parameters))


def run(arguments: Sequence[str], env: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    """Run ``hetertrain ARGUMENTS`` to its end."""
    return run_program([*program_for(env), *map(str, arguments)], env=env)


class Queries:
    """Runs read-only commands in one process, which is replaced when their environment changes."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._environment: dict[str, str] | None = None

    def run(self, arguments: Sequence[str], env: Mapping[str, str]) -> subprocess.CompletedProcess:
        """Run ``hetertrain ARGUMENTS`` to its end."""
        time.sleep(QUERY_PAUSE_SECONDS)
        with self._lock:
            if env != self._environment:
                self.close()
                command = [sys.executable, "-P", Path(__file__).with_name("queries.py")]
                self._process = Forked(command, stdin=PIPE, stdout=PIPE, text=True, env=env)
                self._environment = dict(env)
            try:
                print(json.dumps([*map(str, arguments)]), file=self._process.stdin, flush=True)
                (answers := select.poll()).register(self._process.stdout, select.POLLIN)
                assert answers.poll(1000 * WAIT_SECONDS), f"{arguments} did not end"
                answer = json.loads(self._process.stdout.readline())
            except BaseException:
                self.close()  # The next command must not get this one's answer.
                raise
        return subprocess.CompletedProcess(arguments, *answer)

    def close(self) -> None:
        """End the process, if there is one."""
        if self._environment is not None:
            self._environment = None
            with self._process:
                self._process.kill()


def run_program(command: Sequence[str | Path], **options) -> subprocess.CompletedProcess[str]:
    """Run a ``Forked`` program to its end, and capture its output."""
    with Forked(command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, text=True, **options) as process:
        try:
            printed = process.communicate(timeout=WAIT_SECONDS)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, *printed)


def server_for(environment: Mapping[str, str] = os.environ) -> socket.socket | None:
    """Return the server with this environment's code, or None if it customises Python's start."""
    if any((path / "sitecustomize.py").exists() for path in _paths(environment) if path != SITE):
        return None
    return _server(_tree(environment))


def program_for(environment: Mapping[str, str]) -> list[str | Path]:
    """Return the command ``hetertrain``. The installed script fits only today's modules."""
    return (
        [HETERTRAIN] if _tree(environment) == ROOT else [sys.executable, "-P", "-m", "hetertrain"]
    )


def _paths(environment: Mapping[str, str]) -> list[Path]:
    return [Path(each) for each in environment.get("PYTHONPATH", "").split(os.pathsep)]


def _tree(environment: Mapping[str, str]) -> Path:
    """Return the checkout or the release whose code this environment imports."""
    return next((p.parent for p in _paths(environment) if (p / "hetertrain").is_dir()), ROOT)


@cache
def _server(tree: Path) -> socket.socket:
    """Start the server for today's code or a release's; it ends when its socket closes."""
    environment, modules = _ENVIRONMENT, OWN_MODULES.split()
    if tree != ROOT:
        path = os.pathsep.join(map(str, (*(tree / part for part in PARTS), SITE)))
        environment = environment | {"PYTHONPATH": path}
        modules = [name for name in (*modules, *EARLIER_MODULES.split()) if _has_module(tree, name)]
    arguments = ["-P", fork_server.__file__, *modules]
    with _connected() as (ours, theirs), Path(os.devnull).open("wb") as nowhere:
        streams = fork_server.streams(theirs.fileno(), nowhere.fileno(), -1)
        fork_server.start(_library_server(), arguments, environment, ROOT, streams)
    return ours


def _has_module(tree: Path, name: str) -> bool:
    paths = (tree.joinpath(part, *name.split(".")) for part in PARTS)
    return any(path.is_dir() or path.with_suffix(".py").exists() for path in paths)


@cache
def _library_server() -> socket.socket:
    """Start the server that forks the other servers, so that libraries are imported only once."""
    command = [sys.executable, "-P", fork_server.__file__, *LIBRARIES.split()]
    # Without cached bytecode, each process of a release would compile its late imports again.
    environment = _ENVIRONMENT | {"PYTHONDONTWRITEBYTECODE": ""}
    with _connected() as (ours, theirs):
        # Python takes the buffering of its streams from these first descriptors.
        process = subprocess.Popen(command, stdin=theirs, stdout=DEVNULL, env=environment, cwd=ROOT)
        atexit.register(process.wait, WAIT_SECONDS)
    return ours


@contextmanager
def _connected() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield our socket and that of a new server, which ends when this process does."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        yield ours, theirs
    ours.settimeout(WAIT_SECONDS)
    atexit.register(ours.shutdown, socket.SHUT_RDWR)
