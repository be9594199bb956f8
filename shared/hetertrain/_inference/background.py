"""Keeps a runner's own work from disturbing the application: its threads and its warnings."""

import os
import threading
from collections.abc import Callable

from hetertrain_core.base.logging import get_logger


def start_thread(name: str, work: Callable[[], None]) -> None:
    """Start a daemon thread that has no real-time priority, and so passes none to a process."""

    def run() -> None:
        if hasattr(os, "sched_getparam") and os.sched_getparam(0).sched_priority:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))  # 0 is this thread alone.
        work()

    threading.Thread(target=run, name=name, daemon=True).start()


class Warnings:
    """Logs each kind of warning once for each subject, since it may recur with every prediction."""

    def __init__(self, model: str) -> None:
        self._model, self._logged = model, set[tuple[str, str]]()

    def __call__(self, event: str, reason: object, subject: str = "") -> None:
        """Log a warning unless it was logged before."""
        if (event, subject) not in self._logged:
            self._logged.add((event, subject))
            get_logger(part="predictions", model=self._model).warning(event, reason=str(reason))
