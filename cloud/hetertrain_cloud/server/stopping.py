"""Ends the aggregator of a job that no longer trains, and ensures that it leaves a final model.

An aggregator marks its folder when it starts, and removes the mark after it has written the final
model. If the mark outlasts the process, another aggregator repeats the journal and writes the model
without training. Nothing here blocks the supervisor.
"""

from collections.abc import Callable
from pathlib import Path

from hetertrain_cloud.store.checkpoints import FINAL_DUE_FILE
from hetertrain_core.base.child_process import ChildProcess, Function
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import get_logger

END_SECONDS = 60.0
"""An aggregator has this long to write what is left before it is killed."""
REPAIR_SECONDS, REPAIRS_MAX = 900.0, 3
"""The time limit of an aggregator that only writes the final model, and how often it is tried."""


class JobStop:
    """One stop, pause or completion of a job."""

    def __init__(self, directory: Path, child: ChildProcess[Function], now: float) -> None:
        """Ask ``child``, the job's aggregator, to end if it runs."""
        self._mark, self._child = directory / FINAL_DUE_FILE, child
        self._num_repairs, self._error = 0, ""
        self.failure = ""
        """Why there is no current final model after all attempts, or empty."""
        child.terminate(now, END_SECONDS)

    def poll(self, now: float, launch_repair: Callable[[], Function]) -> bool:
        """Do what is due, and return whether the stop is over."""
        child = self._child
        if child.process is not None:
            child.poll(now)
        if child.process is not None:
            return False
        if self.failure or not self._mark.exists():
            return True
        if self._num_repairs == REPAIRS_MAX:
            why = self._error or child.exit_reason
            self.failure = f"the final model is not written: {why}"
            get_logger(job=self._mark.parent.name).error("final_model_not_written", error=why)
            return True
        self._num_repairs += 1
        child.launch = launch_repair
        try:
            child.start(now)
        except (HetertrainError, OSError, ValueError) as error:
            self._error = str(error)
        else:
            child.expect_end(now + REPAIR_SECONDS)
        return False
