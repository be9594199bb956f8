"""Lets the command ``try`` import PyTorch once, for all its processes.

The dry run's process and the baselines' workers are forked right after that import. No code of the
task has run by then, so they inherit none of its modules, threads or GPU state.
"""

import gc
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from hetertrain._sandbox.spare import spare_process
from hetertrain_core.base.startup import preload
from hetertrain_core.transport.brokers.mosquitto import raise_open_files_limit

OPEN_FILES = 10_240
"""Each simulated vehicle keeps files open. macOS starts with 256, and may refuse more than this."""
OBJECTS_PER_COLLECTION = 20_000
"""With Python's default, an export spends much of its time collecting garbage."""


@contextmanager
def prepared_process() -> Iterator[None]:
    """Prepare a new process for one trial. One that has PyTorch already is another program's, and
    is left as it is.
    """
    if "torch" in sys.modules:
        yield
        return
    # macOS's system libraries, which torch loads, are not safe to use after a fork.
    forks = sys.platform == "linux"
    raise_open_files_limit(OPEN_FILES)
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    with ExitStack() as processes:
        preload("torch", "hetertrain_vehicle.dry_run.stages")
        from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler

        defer_compiler()
        if forks:
            processes.enter_context(spare_process())
        # Each worker would otherwise import the libraries of tables for itself.
        preload("hetertrain_lab.trial.run", "pandas")
        from hetertrain_lab.demo.baseline_workers import forked_workers

        if forks:
            processes.enter_context(forked_workers())
        yield
