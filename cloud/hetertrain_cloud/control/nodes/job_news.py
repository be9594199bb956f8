"""What heartbeats say about a vehicle's part in a job.

::

    (nothing) --> ready --sends an update--> trained
    any --its task fails--> failed --sends an update, or is ready with other code--> ...
    trained --its task fails--> interrupted --is ready, or sends an update--> ...
    any but failed --refuses the job--> declined --is ready, or sends an update--> ...
    any --refuses it on purpose--> unsuited, or opted out --as from declined--> ...

Going offline, loading and moving to another job change nothing, because an agent forgets its
failures at each start.
"""

from collections.abc import Iterator
from enum import StrEnum
from threading import Lock
from typing import NamedTuple

from hetertrain_cloud.control.nodes.events import printable
from hetertrain_cloud.control.nodes.node_reasons import TRAIN_FAILED_PREFIX, reasons_of, refusal_of
from hetertrain_core.base.reasons import Code, Refusal
from hetertrain_core.protocol.messages import GATEWAY_ROLE, STANDBY, TRAIN_FAILED, NodeState

PENDING_MAX = 1_000_000
UNCOUNTED = "?"
"""In place of the counts of a vehicle that has made no step since its start."""


class JobPart(StrEnum):
    """A vehicle's part in a job."""

    READY = "ready"
    """It has accepted the job, and waits for its first turn."""
    TRAINED = "trained"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """Its first failure since an update. On a plateau, the next turn may be months away."""
    DECLINED = "declined"
    UNSUITED = "unsuited"
    """It lacks what the operator has put into the job's ``needs``."""
    OPTED_OUT = "opted_out"
    """Its owner's settings rule the job out, or it only predicts."""


ON_PURPOSE = (JobPart.UNSUITED, JobPart.OPTED_OUT)
LOST = (JobPart.FAILED, JobPart.INTERRUPTED, JobPart.DECLINED, *ON_PURPOSE)
_PARTS: dict[str, JobPart] = {
    Refusal.UNSUITED: JobPart.UNSUITED,
    Refusal.OPTED_OUT: JobPart.OPTED_OUT,
}


class JobReport(NamedTuple):
    """A vehicle's part, with its own words on a failure or refusal."""

    part: JobPart
    reason: str = ""
    """After training, this holds the numbers of files and rows that it skips, such as "3 120"."""

    def replaces(self, before: JobReport | None) -> bool:
        """Tell whether this report counts in place of an earlier one about the same code."""
        if before is None or self.part in ON_PURPOSE:
            return True
        if before.part == self.part == JobPart.TRAINED:
            return self.reason != UNCOUNTED
        if before.part == JobPart.INTERRUPTED:
            return self.part != JobPart.DECLINED
        if before.part == JobPart.FAILED:  # An agent that gives up then declines the job.
            return self.part in (JobPart.FAILED, JobPart.TRAINED)
        return (before.part, self.part) != (JobPart.TRAINED, JobPart.READY)


Reports = dict[tuple[str, str], JobReport]
"""By job and vehicle."""


class JobNews:
    """Reports that are not yet stored; any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._reports: Reports = {}

    def add(self, before: NodeState | None, state: NodeState) -> None:
        """Take a heartbeat, given the node's previous one."""
        for job, report in _reports(before, state):
            with self._lock:
                known = self._reports.get((job, state.node))
                if report.replaces(known) and (known or len(self._reports) < PENDING_MAX):
                    self._reports[job, state.node] = report

    def peek(self) -> Reports:
        """Return what waits."""
        with self._lock:
            return dict(self._reports)

    def forget(self, stored: Reports) -> None:
        """Drop the reports that ``peek`` returned, unless newer ones have replaced them."""
        with self._lock:
            self._reports = {k: r for k, r in self._reports.items() if stored.get(k) != r}


def _reports(before: NodeState | None, state: NodeState) -> Iterator[tuple[str, JobReport]]:
    if before is not None and (before.job != state.job or not before.is_online):
        before = None
    # A farewell that the broker has retained may be of any age.
    if state.role == GATEWAY_ROLE or not (state.is_online or before):
        return
    reasons = reasons_of(state)
    if state.doing == TRAIN_FAILED or Code.MODEL_MISMATCH in reasons:
        why = state.failure or state.waiting_for.removeprefix(TRAIN_FAILED_PREFIX)
        # An agent fetches a damaged package again, and declines the job if that does not help.
        if reasons.keys().isdisjoint((Code.LOOP_ENDED, Code.PACKAGE_DAMAGED)):
            yield state.job, JobReport(JobPart.FAILED, printable(why))
        elif Code.LOOP_ENDED in reasons and state.updates:
            yield state.job, _trained(state)
    elif not state.is_online:
        return
    elif _has_trained(before, state):
        yield state.job, _trained(state)
    elif state.doing == STANDBY:
        yield state.job, JobReport(JobPart.READY)
    for job, why in state.refused_jobs.items():
        yield job, JobReport(_PARTS.get(refusal_of(state, job), JobPart.DECLINED), printable(why))


def _trained(state: NodeState) -> JobReport:
    counts = " ".join(map(str, state.skipped_data or ()))
    return JobReport(JobPart.TRAINED, counts if state.steps else UNCOUNTED)


def _has_trained(before: NodeState | None, state: NodeState) -> bool:
    """Tell whether a heartbeat shows an update that no failure has followed."""
    if not state.updates or state.doing == "loading":
        return False
    if not state.failure and (before is None or state.steps):
        return True
    return (
        before is not None
        and state.updates != before.updates
        and state.train_failures <= before.train_failures
    )
