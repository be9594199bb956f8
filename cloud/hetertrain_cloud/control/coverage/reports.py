"""What heartbeats say about a vehicle's part in a job.

::

    (nothing) --> ready --sends an update--> trained
    any --its task fails--> failed --sends an update, or is ready with other code--> ...
    any but failed --refuses the job--> declined --is ready, or sends an update--> ...

Going offline, loading and moving to another job change nothing, because an agent forgets its
failures at each start.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from threading import Lock
from typing import NamedTuple

from hetertrain.core.messages import GATEWAY_ROLE, STANDBY, NodeState
from hetertrain.core.reasons import Code
from hetertrain_cloud.control.nodes.events import TRAIN_FAILED, TRAIN_FAILED_PREFIX, printable
from hetertrain_cloud.control.nodes.node_reasons import reasons_of

PENDING_MAX = 1_000_000
LOOP_ENDED = "it closed its pipe"
"""Agents may report the normal end of a ``hetertrain.join`` loop as this failure, without a code.
An exception in the loop has its own text."""


class Part(StrEnum):
    """A vehicle's part in a job."""

    READY = "ready"
    """It has accepted the job, and waits for its first turn."""
    TRAINED = "trained"
    FAILED = "failed"
    DECLINED = "declined"


LOST = (Part.FAILED, Part.DECLINED)


class Report(NamedTuple):
    """A vehicle's part, with its own words on a failure or refusal."""

    part: Part
    reason: str = ""

    def replaces(self, before: Report | None) -> bool:
        """Tell whether this report counts in place of an earlier one about the same code."""
        if before is None:
            return True
        if before.part == Part.FAILED:  # An agent that gives up then declines the job.
            return self.part in (Part.FAILED, Part.TRAINED)
        return (before.part, self.part) != (Part.TRAINED, Part.READY)


Reports = dict[tuple[str, str], Report]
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


def _reports(before: NodeState | None, state: NodeState) -> Iterator[tuple[str, Report]]:
    if before is not None and (before.job != state.job or not before.is_online):
        before = None
    # A farewell that the broker has retained may be of any age.
    if state.role == GATEWAY_ROLE or not (state.is_online or before):
        return
    if state.doing == TRAIN_FAILED or Code.MODEL_MISMATCH in reasons_of(state):
        why = state.failure or state.waiting_for.removeprefix(TRAIN_FAILED_PREFIX)
        if why != LOOP_ENDED:
            yield state.job, Report(Part.FAILED, printable(why))
        elif state.updates:
            yield state.job, Report(Part.TRAINED)
    elif not state.is_online:
        return
    elif _has_trained(before, state):
        yield state.job, Report(Part.TRAINED)
    elif state.doing == STANDBY:
        yield state.job, Report(Part.READY)
    for job, why in state.refused_jobs.items():
        yield job, Report(Part.DECLINED, printable(why))


def _has_trained(before: NodeState | None, state: NodeState) -> bool:
    """Tell whether a heartbeat shows an update that no failure has followed."""
    if not state.updates or state.doing == "loading":
        return False
    # A cell's report has neither steps nor past failures.
    if not state.failure and (before is None or state.steps):
        return True
    return (
        before is not None
        and state.updates != before.updates
        and state.train_failures <= before.train_failures
    )
