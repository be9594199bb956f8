"""A process that is forked ahead of time, and later stands in for a sandbox's new interpreter.

It saves a second import of PyTorch. The child has a copy of all that its parent knew at the fork,
so it is only for the user's own code, in a command that runs this code without a sandbox too. The
fork must come before that code is imported, because a dry run shall find only what its package has.
"""

import os
import signal
import sys
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Self

from hetertrain._sandbox import sandbox
from hetertrain_core.transport.pipes.descriptors import receive_descriptor, send_descriptor

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_waiting: list[Spare] = []


@contextmanager
def spare_process() -> Iterator[None]:
    """Fork a process for the first sandbox of this block. Call it on Linux, without threads."""
    with Spare() as spare:
        _waiting.append(spare)
        try:
            yield
        finally:
            _waiting.clear()


def take_spare() -> Spare | None:
    """Return the process that waits for a command, if there is one."""
    return _waiting.pop() if _waiting and _waiting[-1].poll() is None else None


class Spare:
    """Runs one command. It has the part of ``subprocess.Popen`` that ``stages`` needs."""

    def __init__(self) -> None:
        from multiprocessing import get_context  # Other commands import this module too.

        context = get_context("fork")
        self._commands, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, self._commands))
        self._process.start()
        theirs.close()
        self.stdout: IO[bytes] | None = None

    def start(self, command: Sequence[str], stdin: IO[bytes], stderr: IO[bytes]) -> Self:
        """Run a sandbox's ``python_command``, with its output on the pipe ``stdout``."""
        reading, writing = os.pipe()
        self.stdout = os.fdopen(reading, "rb")
        try:
            self._commands.send_bytes("\0".join(command[command.index("-c") + 2 :]).encode())
            for descriptor in (stdin.fileno(), writing, stderr.fileno()):
                send_descriptor(self._commands, descriptor)
        finally:
            os.close(writing)
        return self

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return self._process.exitcode

    def wait(self, timeout: float) -> None:
        """Wait at most so many seconds for the process to end."""
        self._process.join(timeout)

    def kill(self) -> None:
        """End the process at once."""
        self._process.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._process.join()
        self._commands.close()
        if self.stdout is not None:
            self.stdout.close()


def _serve(commands: Connection, parents_end: Connection) -> None:
    """Wait for a command, and then be what ``python -P`` would be with it."""
    from multiprocessing import set_start_method

    parents_end.close()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        sys.argv = ["-c", *commands.recv_bytes().decode().split("\0")]
        for number in range(3):
            os.dup2(descriptor := receive_descriptor(commands), number)
            os.close(descriptor)
    except EOFError:  # The parent has ended.
        return
    commands.close()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.stdin, tempfile.tempdir = os.fdopen(0, encoding="utf-8"), None
    if not sys.flags.safe_path:  # The sandbox would let the task read the parent's own folder.
        del sys.path[0]
    set_start_method(None, force=True)
    warnings.filterwarnings("ignore", ".* found in sys.modules", RuntimeWarning, "runpy")
    sandbox.main()
