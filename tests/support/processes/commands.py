"""Runs ``hetertrain`` and other Python programs without paying for their imports each time.

Some tests of the manual use ``subprocess`` instead, so every part also starts as users start it.
"""

from __future__ import annotations

import atexit
import inspect
import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from subprocess import DEVNULL, PIPE

from tests.support.costs.plugin import SITE
from tests.support.paths import PARTS, ROOT
from tests.support.processes import fork_server
from tests.support.waiting import WAIT_SECONDS

HETERTRAIN = Path(sys.executable).with_name("hetertrain")
EXPORTER = (
    "torch.onnx._internal.exporter._compat",
    "onnxscript.function_libs.torch_lib.ops",
    "torch.export._trace",
    "torch.export._unlift",
    "torch.export._patches",
    "torch.fx.experimental.validator",
    "torch._inductor.sizevars",
    "sympy.tensor.tensor",
)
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
    return run_program([HETERTRAIN, *map(str, arguments)], env=env)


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
    paths = [Path(each) for each in environment.get("PYTHONPATH", "").split(os.pathsep)]
    if any((path / "sitecustomize.py").exists() for path in paths if path != SITE):
        return None
    return _server(next((path.parent for path in paths if (path / "hetertrain").is_dir()), ROOT))


@cache
def _server(tree: Path) -> socket.socket:
    """Start the server for today's code or a release's; it ends when its socket closes."""
    command, environment = [sys.executable, "-P", fork_server.__file__], _ENVIRONMENT
    if tree == ROOT:
        command += EXPORTER
    else:
        path = os.pathsep.join(map(str, (*(tree / part for part in PARTS), SITE)))
        environment = environment | {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        # Python takes the buffering of its streams from these first descriptors.
        process = subprocess.Popen(command, stdin=theirs, stdout=DEVNULL, env=environment, cwd=ROOT)
    ours.settimeout(WAIT_SECONDS)
    atexit.register(process.wait, WAIT_SECONDS)
    atexit.register(ours.shutdown, socket.SHUT_RDWR)
    return ours
