"""Runs programs in a network namespace without importing PyTorch again."""

import os
import signal
import socket
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from unittest.mock import patch

from hetertrain_bench.ranks import isolated
from tests.support.paths import ROOT
from tests.support.processes import commands, fork_server
from tests.support.waiting import WAIT_SECONDS

FORKED_RANKS = ("--start-method=fork", "--run-path")
"""With these flags, torchrun forks its ranks, which then have its imports."""


def run_forked(command):
    """Run a ``Forked`` Python program in a new namespace; return its exit code and its output."""
    environment = os.environ | {"PYTHONPATH": f"{os.environ['PYTHONPATH']}{os.pathsep}{ROOT}"}
    with tempfile.TemporaryFile("a+") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        process = commands.Forked(isolated(command), env=environment, process_group=0, **streams)
        try:
            with suppress(subprocess.TimeoutExpired):
                process.wait(3 * WAIT_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
        code = process.wait(WAIT_SECONDS)
        log.seek(0)
        return code, log.read()


@contextmanager
def own_fork_server():
    """Take ``Forked`` programs from a copy of this process, which must have only one thread.

    The tests' server is outside the namespace, and a new one would repeat all imports.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not (server := os.fork()):
        try:
            ours.close()
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A forked rank has torchrun's handler.
            fork_server._serve(theirs)
        finally:
            os._exit(1)
    theirs.close()
    ours.settimeout(WAIT_SECONDS)
    try:
        with ours, patch.object(commands, "server_for", return_value=ours):
            yield
    finally:
        os.kill(server, signal.SIGKILL)
        os.waitpid(server, 0)
