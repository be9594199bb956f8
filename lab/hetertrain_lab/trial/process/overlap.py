"""Runs parts of a trial beside each other, because one process leaves a GPU mostly idle.

Each further process needs a CUDA context and the memory of a step, so a GPU without room for those
does one thing after another. So does the CPU, whose cores are busy anyway.
"""

from __future__ import annotations

import io
import multiprocessing
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import partial

import torch

from hetertrain._task.gpu_fallback import release_memory
from hetertrain_lab.demo.baseline_workers import WORKERS, Workers
from hetertrain_lab.trial.settings import TrialSettings

CONTEXT_BYTES = 1 << 30
"""A generous size for a CUDA context with its libraries' kernels."""


def can_overlap(settings: TrialSettings) -> bool:
    """Tell whether the trial's GPU has room for the baselines' workers and one more process, if
    each needs as much as this process has needed so far.
    """
    if not (settings.is_parallel and settings.device.startswith("cuda")):
        return False
    release_memory(settings.device)
    each_bytes = torch.cuda.max_memory_reserved(settings.device) + CONTEXT_BYTES
    return torch.cuda.mem_get_info(settings.device)[0] > (WORKERS + 2) * each_bytes


@contextmanager
def in_thread[T](work: Callable[[], T]) -> Iterator[Future[T]]:
    """Begin work that only waits for other processes. The block's end waits for it too, unless the
    user has interrupted.
    """
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:  # The caller gets it with the result.
            result.set_exception(error)

    (thread := threading.Thread(target=run, name="overlap", daemon=True)).start()
    try:
        yield result
    except Exception:
        thread.join()
        raise
    thread.join()


@contextmanager
def in_process[T](work: Callable[[], T]) -> Iterator[Future[T]]:
    """Begin work in a new interpreter, which prints nothing and ends with the block."""
    before = set(multiprocessing.active_children())
    with Workers(multiprocessing.get_context("spawn")) as pool:
        result = pool.submit(partial(_silently, work))
        started = set(multiprocessing.active_children()) - before
        try:
            yield result
        finally:
            for process in started:
                process.kill()


def _silently[T](work: Callable[[], T]) -> T:
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        return work()
