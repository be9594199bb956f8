"""The first days of recording for a private job, in which a vehicle spends no privacy budget.

A vehicle that waited for enough recordings would show the cloud whether it has them. It therefore
waits for a time that the job states. That time starts with the order to record, and depends on
nothing but the cloud's own orders and the clock: not on signals, files or the owner's consent.
"""

from collections.abc import Mapping
from functools import partial
from math import inf
from pathlib import Path

from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_core.storage.records import RecordFile
from hetertrain_vehicle.part import WriteFile

FILE = RecordFile[dict[str, float]]("record-since.json", {})
FIRST_DAYS = "the end of its first days of recording"
"""What the vehicle waits for, as its heartbeat says."""


class FirstDays:
    """Remembers when the recording for each job has begun. Times are in seconds since 1970."""

    def __init__(self, directory: Path, log: Logger) -> None:
        """Load the times. A job without one does not wait, since an earlier agent has begun it."""
        self._directory, self._log = directory, log
        self._since = FILE.load(directory, log, "record_times_not_read")
        """The time is infinite for a job that has stopped recording before its wait was over."""

    def follow(
        self,
        before: Mapping[str, RecordPlan],
        plans: Mapping[str, RecordPlan],
        now: float,
        run_on_disk: WriteFile,
    ) -> None:
        """Take the ``plans`` that replace those ``before``, both by job."""
        times = {job: since for job, since in self._since.items() if job in plans}
        for job, plan in plans.items():
            if _needs_new_files(before.get(job), plan):
                times[job] = inf
            if plan.is_active and times.get(job) == inf:
                times[job] = now
            elif not plan.is_active and now < times.get(job, -inf) + plan.wait_seconds:
                times[job] = inf
        if times != self._since:
            self._since = times
            run_on_disk(
                partial(FILE.save, self._directory, times, self._log, "record_times_not_saved")
            )

    def waits(self, job: str, plan: RecordPlan, now: float) -> bool:
        """Tell whether the vehicle has followed a job's plan for less than its ``wait_seconds``."""
        return plan.wait_seconds > 0 and now < self._since.get(job, -inf) + plan.wait_seconds


def _needs_new_files(before: RecordPlan | None, plan: RecordPlan) -> bool:
    """Tell whether the files that were recorded by the plan ``before`` no longer count."""
    if before is None or before.instance != plan.instance:
        return True
    return not set(plan.signals) <= set(before.signals)
