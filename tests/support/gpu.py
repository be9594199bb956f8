"""Runs a test on a GPU: a real one under ``script/test-gpu``, and otherwise the stand-in."""

import multiprocessing
import os
import traceback
from contextlib import nullcontext
from functools import wraps

import pytest
import torch

from tests.support.sites.stand_in_gpu import machine_with

IS_REAL = os.environ.get("TEST_ON_GPU") == "1"
DEVICE = "cuda" if IS_REAL else "gpu"
"""The type of the device, which ``find_device("auto")`` returns within such a test."""
WAIT_SECONDS = 300

needs_real_gpu = pytest.mark.skipif(not IS_REAL, reason="only script/test-gpu has a real GPU")


def on_gpu(test):
    """Run a test in a fork, because the stand-in, or a failed kernel, changes a process for good.

    The test's own process must not have used CUDA, which does not survive a fork.
    """

    def run(answer, arguments, options):
        try:
            with nullcontext() if IS_REAL else machine_with("one"):
                test(*arguments, **options)
        except BaseException:
            answer.send(traceback.format_exc())
        else:
            answer.send("")

    @wraps(test)
    def forked(*arguments, **options):
        ours, theirs = multiprocessing.Pipe(duplex=False)
        process = multiprocessing.get_context("fork").Process(
            target=run, args=(theirs, arguments, options)
        )
        process.start()
        theirs.close()
        try:
            failure = ours.recv() if ours.poll(WAIT_SECONDS) else "the test did not end"
        finally:
            process.kill()
            process.join()
        if failure:
            pytest.fail(failure, pytrace=False)

    is_too_old = not IS_REAL and torch.__version__ < "2.13"
    return pytest.mark.skipif(is_too_old, reason="the stand-in needs PyTorch 2.13")(forked)
