"""The processes that train baselines side by side, and their common count of steps."""

import multiprocessing
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing.context import BaseContext
from typing import Any

from hetertrain_core.link.service import end_with_parent
from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler

WORKERS = 2

_forked: list[Workers] = []
_steps_made: Any = None
"""In a worker process: the count of all workers' steps, which it shares with the parent."""


class Workers(ProcessPoolExecutor):
    """A pool for one set of baselines."""

    def __init__(self, context: BaseContext) -> None:
        self.steps_made = context.Value("q")
        super().__init__(WORKERS, context, _prepare_worker, (self.steps_made,))


@contextmanager
def forked_workers() -> Iterator[None]:
    """Fork the first workers of this block now. Call it on Linux, without threads."""
    with Workers(multiprocessing.get_context("fork")) as workers:
        workers.submit(int)  # A pool forks at its first call.
        _forked.append(workers)
        try:
            yield
        finally:
            _forked.clear()


def take_workers() -> Workers:
    """Return the workers that were forked ahead, or else new ones, which import PyTorch again."""
    if _forked:
        return _forked.pop()
    if sys.platform != "linux":  # macOS's system libraries are not safe to use after a fork.
        return Workers(multiprocessing.get_context("spawn"))
    from hetertrain_lab.demo.fleet import fork_server

    return Workers(fork_server())


def count_step() -> None:
    """Count a step, if this process is a worker."""
    if _steps_made is not None:
        with _steps_made.get_lock():
            _steps_made.value += 1


def _prepare_worker(steps_made: Any) -> None:
    global _steps_made  # noqa: PLW0603  # A shared value can only be inherited, not sent.
    _steps_made = steps_made
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent alone.
    end_with_parent()
    # A loader's workers would inherit the fork server, which needs a new interpreter and pickling.
    multiprocessing.set_start_method(None, force=True)
    defer_compiler()
