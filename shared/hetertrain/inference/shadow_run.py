"""Runs a shadow beside the active model, and reports the two errors in pairs.

The application's thread only appends to two bounded queues. Once a second, a thread of this module
gives the newest windows to the shadow, which has a process of its own. So a shadow that is slow
gets fewer windows, one that crashes is restarted, and neither delays a prediction.
"""

from __future__ import annotations

import math
import os
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from hetertrain.core.retry import retry_seconds
from hetertrain.export import GRAPH
from hetertrain.inference.error_reports import REPORT_SECONDS, metrics_of
from hetertrain.inference.prediction import Outcome, Prediction
from hetertrain.live.table import uptime
from hetertrain.logging import get_logger
from hetertrain.ota.released import Shadow
from hetertrain.signals.declaration import SignalInput

ANSWER_SECONDS = 120
"""A shadow that takes longer to load, or for one window, counts as crashed."""
RESTART_SECONDS, RESTART_SECONDS_MAX = 10.0, 600.0
QUEUE_BYTES_MAX, OUTCOMES_MAX = 1 << 22, 1 << 16
T = TypeVar("T")


class ShadowRun:
    """One shadow, whose ``declared`` input is that of the active model and has a target."""

    def __init__(self, shadow: Shadow, declared: SignalInput) -> None:
        self._shadow, self._declared = shadow, declared
        room = QUEUE_BYTES_MAX // (4 * declared.window * len(declared.signals))
        size = max(1, min(math.ceil(2 * REPORT_SECONDS * declared.rate), room))
        self._windows: deque[tuple[float, bytes]] = deque(maxlen=size)
        self._outcomes: deque[Outcome] = deque(maxlen=OUTCOMES_MAX)
        self._predicted: dict[float, float] = {}
        """The shadow's outputs that await their truth, by time, the oldest first."""
        self._predicted_max = declared.horizon_rows + 2 * size
        self._closed = threading.Event()
        self.process: subprocess.Popen[bytes] | None = None
        threading.Thread(target=self._run, name="shadow", daemon=True).start()

    def add(self, prediction: Prediction) -> None:
        """Take a prediction of the active model; it never waits."""
        if prediction.outputs and prediction.window is not None:
            self._windows.append((prediction.time, prediction.window.tobytes()))
        self._outcomes.extend(prediction.outcomes)

    def close(self) -> None:
        """End the shadow's process; it never waits."""
        self._closed.set()
        if self.process is not None:
            self.process.kill()

    def _run(self) -> None:
        log, num_failures = get_logger(part="predictions"), 0
        if getattr(sys, "frozen", False):  # Its executable would start the application again.
            log.warning("shadow_not_run", reason="a frozen application has no interpreter for it")
            return
        while not self._closed.is_set():
            try:
                with self._started() as link:
                    self._compare(link)
            except (OSError, ValueError) as error:
                if not self._closed.is_set():
                    log.warning("shadow_failed", reason=str(error))
            num_failures += 1
            until = uptime() + retry_seconds(num_failures, RESTART_SECONDS, RESTART_SECONDS_MAX)
            while uptime() < until and not self._closed.wait(REPORT_SECONDS):
                self._report([(math.nan, outcome) for outcome in _taken(self._outcomes)])

    @contextmanager
    def _started(self) -> Iterator[socket.socket]:
        shape = self._declared.window, len(self._declared.signals)
        script = Path(__file__).with_name("shadow_process.py")
        command = [sys.executable, script, self._shadow.path / GRAPH, *shape, ANSWER_SECONDS]
        link, theirs = socket.socketpair()
        with link:
            with theirs:
                self.process = process = subprocess.Popen(  # noqa: S603  # our own script
                    list(map(str, command)),
                    stdin=theirs.fileno(),
                    stdout=theirs.fileno(),
                    stderr=subprocess.DEVNULL,
                    env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
                )
            try:
                link.settimeout(ANSWER_SECONDS)
                yield link
            finally:
                process.kill()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(ANSWER_SECONDS)

    def _compare(self, link: socket.socket) -> None:
        """Run rounds until the run is closed; raises ``OSError`` or ``ValueError`` for a crash."""
        with link.makefile("rb") as answers:
            while not self._closed.wait(REPORT_SECONDS):
                # Outcomes first, so that the window of each is in this round or an earlier one.
                outcomes, windows = _taken(self._outcomes), _taken(self._windows)
                for time, window in windows:
                    with suppress(BrokenPipeError):  # The answer says why the process has ended.
                        link.sendall(window, socket.MSG_NOSIGNAL)
                    self._predicted[time] = _number(answers.readline())
                known = (each for each in outcomes if each.time in self._predicted)
                self._report([(self._predicted.pop(each.time), each) for each in known])
                while len(self._predicted) > self._predicted_max:  # Their truth has not come.
                    del self._predicted[next(iter(self._predicted))]

    def _report(self, pairs: list[tuple[float, Outcome]]) -> None:
        if pairs:
            candidate = metrics_of([value - outcome.actual for value, outcome in pairs])
            active = metrics_of([outcome.predicted - outcome.actual for _, outcome in pairs])
            with suppress(OSError):  # The active model's reports warn of a full disk.
                self._shadow.report(candidate=candidate, active=active)


def _taken(queue: deque[T]) -> list[T]:
    """Empty a queue to which another thread may append."""
    return [queue.popleft() for _ in range(len(queue))]


def _number(line: bytes) -> float:
    try:
        return float(line)
    except ValueError:
        raise ValueError(line.decode(errors="replace").strip() or "its process ended") from None
