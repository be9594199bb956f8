"""Runs the model behind the link ``shadow`` on the active model's inputs.

The application's thread only copies the inputs into a bounded queue. Once a second, a thread of
this module gives them to the shadow, which has a process of its own. So a shadow that is slow gets
fewer inputs, one that crashes is restarted, and neither delays a prediction.
"""

import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from io import BufferedIOBase
from itertools import takewhile
from pathlib import Path
from typing import Any

from hetertrain._export import GRAPH
from hetertrain._inference.background import Warnings, start_thread
from hetertrain._inference.graph.interface import Arrays, Interface, tensors_of
from hetertrain._inference.graph.model import target_of
from hetertrain._inference.graph.runtime import Runtime
from hetertrain._inference.graph.state import State, lacking
from hetertrain._inference.released import Shadow
from hetertrain._inference.shadow.sequences import SequenceStep
from hetertrain._inference.shadow.shadow_process import CPU, encode, receive, send
from hetertrain._inference.shadow.shadow_state import ShadowState
from hetertrain._inference.shadow.shared_inputs import SharedInputs
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.releases.release import SHADOW

ROUND_SECONDS = 1.0
ANSWER_SECONDS = 120
"""A shadow that takes longer for one input counts as crashed."""
BUILD_SECONDS = 3600
"""The limit for loading. On an accelerator it also holds for the first input of each shape, for
which TensorRT builds an engine. Exceeding it is not the model's fault, and is not tried again."""
ANSWER_BYTES_MAX = 1 << 30
"""A shadow with larger outputs for one input counts as crashed too."""
SHAPES_MAX = 1024
_NVIDIA_FOLDER = re.compile(r" (/.*)/lib(?:cu(?:da|dnn|blas|fft|rand)|nv)[^/\n]*\n")
RESTART_SECONDS, RESTART_SECONDS_MAX = 10.0, 600.0
QUEUE_BYTES_MAX, QUEUE_LENGTH_MAX = 1 << 24, 1024
Answer = Future[Arrays | None]
"""The shadow's outputs. They are empty if it has failed, and None if that is not its fault."""


class ShadowRun:
    """One shadow beside a model with the interface ``active``."""

    def __init__(
        self, shadow: Shadow, active: Interface, warn: Warnings, runtime: Runtime, state: State
    ) -> None:
        self._runtime, self._state = runtime, state
        self.shadow, self._active, self._warn = shadow, active, warn
        self._queue: deque[tuple[Arrays, SequenceStep | None, Answer]] = deque()
        """An input stays here until it is answered."""
        self._inputs = SharedInputs()
        self._lock, self._wake = threading.Lock(), threading.Event()
        self._is_closed = self._is_behind = self._has_libraries = self._is_building = False
        self._is_accelerated = dict(runtime.providers).keys() != {CPU}
        self.is_withdrawn = False
        """Whether the run has closed itself, because the link no longer led to its model."""
        self.process: subprocess.Popen[bytes] | None = None
        start_thread("shadow", self._run)

    def submit(self, inputs: Arrays, step: SequenceStep | None) -> Answer | None:
        """Queue inputs without waiting; return None if the shadow has no room for them."""
        size_bytes = sum(each.nbytes for each in inputs.values())
        room = min(QUEUE_LENGTH_MAX, QUEUE_BYTES_MAX / max(size_bytes, 1))
        with self._lock:
            # Each gap costs a recurrent model its state, so one long gap is better than many.
            self._is_behind = len(self._queue) >= (1 if step and self._is_behind else room)
            if self._is_closed or self._is_behind:
                return None
            copies = self._inputs.copy(inputs, is_only=not self._queue)
            self._queue.append((copies, step, answer := Answer()))
        if 2 * len(self._queue) >= room:
            self._wake.set()
        return answer

    @property
    def backlog(self) -> int:
        """The number of inputs that await their answers."""
        return len(self._queue)

    def wait(self, seconds: float) -> None:
        """Wait until the queued inputs are answered, and the answers' callbacks have run."""
        deadline = time.monotonic() + seconds
        while self._queue and time.monotonic() < deadline:
            self._wake.set()
            time.sleep(0.005)

    def close(self) -> None:
        """End the shadow's process without waiting."""
        with self._lock:
            self._is_closed = True
        self._wake.set()
        if self.process is not None:
            self.process.kill()

    def _run(self) -> None:
        num_failures = 0
        while not self._is_closed:
            try:
                self._has_libraries, self._is_building = False, True
                with self._started() as link, link.makefile("rb") as answers:
                    self._converse(link, answers)
            except OSError as error:
                num_failures += 1
                self._rest(error, retry_seconds(num_failures, RESTART_SECONDS, RESTART_SECONDS_MAX))
        while self._queue:
            self._queue.popleft()[-1].set_result(None)
        self._inputs.close()

    def _rest(self, error: Exception, seconds: float) -> None:
        """Answer in place of a process that has ended, until its restart is due."""
        code = None if self.process is None else self.process.returncode
        is_stopped = code == -signal.SIGTERM
        if self._is_building and (isinstance(error, TimeoutError) or code == -signal.SIGALRM):
            is_stopped, seconds = True, math.inf  # Another attempt would begin the build again.
            error = TimeoutError(f"it was not ready within {BUILD_SECONDS} s: use a smaller model")
        has_graph = os.access(self.shadow.path / GRAPH, os.R_OK)
        is_blamed = self._has_libraries and has_graph and not is_stopped
        if not self._is_closed:
            self._warn(
                "shadow_failed" if is_blamed else "shadow_not_run", error, self.shadow.digest
            )
        self._serve(lambda *_: {} if is_blamed else None, time.monotonic() + seconds)

    @contextmanager
    def _started(self) -> Iterator[socket.socket]:
        if getattr(sys, "frozen", False):  # Its executable would start the application again.
            raise ChildProcessError("a frozen application has no interpreter for it")
        script = Path(__file__).with_name("shadow_process.py")
        limits = f"{BUILD_SECONDS},{BUILD_SECONDS if self._is_accelerated else ANSWER_SECONDS}"
        command = [sys.executable, "-P", script, self.shadow.path / GRAPH, limits]
        command += [encode(self._runtime).hex(), *self._inputs.descriptors]
        libraries = os.pathsep.join(map(str, sys.path))
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1", "PYTHONPATH": libraries}
        if self._is_accelerated and (folders := _library_path()):
            environment["LD_LIBRARY_PATH"] = folders
        link, theirs = socket.socketpair()
        with link:
            with theirs:
                theirs.settimeout(None)  # The application may have set a default.
                self.process = process = subprocess.Popen(  # noqa: S603  # our own script
                    list(map(str, command)),
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    pass_fds=self._inputs.descriptors,
                    env=environment,
                    process_group=0,  # The terminal's Ctrl-C would look like a crash.
                )
            try:
                link.settimeout(BUILD_SECONDS)
                yield link
            finally:
                process.kill()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(ANSWER_SECONDS)

    def _converse(self, link: socket.socket, answers: BufferedIOBase) -> None:
        """Use the process until the run is closed; raises ``OSError`` for a crash."""
        _receive(answers)
        self._has_libraries = True
        interface = Interface.of(_receive(answers), self.shadow.path / GRAPH)
        built: set[object] = set()
        if lack := lacking(self._state, interface):
            raise ChildProcessError(f"it {lack}")
        warn = partial(self._warn, "state_not_followed", subject=self.shadow.digest)
        states = ShadowState(self._state, interface, warn)
        # A metrics function that goes by position must find the same outputs in both models.
        order = [
            *takewhile(interface.outputs.__contains__, self._active.outputs),
            *interface.outputs,
        ]

        def run(feed: Arrays, is_single: bool) -> Arrays:
            shapes = tuple(each.shape for each in feed.values()) if self._is_accelerated else None
            self._is_building = bool(shapes) and shapes not in built and len(built) < SHAPES_MAX
            if (
                seconds := BUILD_SECONDS if self._is_building else ANSWER_SECONDS
            ) != link.gettimeout():
                link.settimeout(seconds)
            if self._is_building:
                built.add(shapes)
            send(link, feed, self._inputs.region)
            try:
                found = interface.named(_receive(answers), is_single=is_single)
            except ValueError:
                return {}
            return tensors_of({name: found[name] for name in order})

        def answer(inputs: Arrays, step: SequenceStep | None) -> Arrays | None:
            try:
                return states.answer(inputs, step, run) if step else run(*interface.feed(inputs))
            except (KeyError, TypeError, ValueError) as error:
                self._warn("shadow_not_run", error, self.shadow.digest)
                return None

        self._serve(answer, math.inf)

    def _serve(
        self, answer: Callable[[Arrays, SequenceStep | None], Arrays | None], until: float
    ) -> None:
        link = str(self.shadow.path.with_name(SHADOW))
        while not self._is_closed and time.monotonic() < until:
            if self._queue:
                inputs, step, future = self._queue[0]
                future.set_result(answer(inputs, step))
                self._queue.popleft()
            elif self._wake.wait(ROUND_SECONDS):
                self._wake.clear()
            elif not self._queue and target_of(link) != self.shadow.digest:
                self.is_withdrawn = True
                self.close()


def _library_path() -> str:
    """Return the loader's path, after the folders of the NVIDIA libraries in this process.

    The application may have found them through PyTorch or TensorRT, which the shadow never imports.
    """
    folders = []
    with suppress(OSError):
        folders = _NVIDIA_FOLDER.findall(Path("/proc/self/maps").read_text(errors="replace"))
    own = [each for each in dict.fromkeys(folders) if "-packages/" in each]
    return os.pathsep.join(filter(None, (*own, os.environ.get("LD_LIBRARY_PATH"))))


def _receive(answers: BufferedIOBase) -> Any:
    try:
        message = receive(answers, ANSWER_BYTES_MAX)
    except EOFError:
        message = "its process ended"
    except (ValueError, TypeError, MemoryError) as error:
        message = f"its answer is unusable: {error}"[:300]
    if isinstance(message, str):
        raise ChildProcessError(message)
    return message
