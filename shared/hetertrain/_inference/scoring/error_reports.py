"""Turns the scores of single predictions into a bounded number of reports to the agent."""

import math
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hetertrain._inference.background import Warnings
from hetertrain._inference.released import Released, Shadow, write_pair, write_report
from hetertrain._inference.scoring.losses import Loss, Losses
from hetertrain._inference.scoring.scoring import FROM_COUNTS, Score, combined
from hetertrain_core.base.errors import TrainError
from hetertrain_core.releases.canary.canary_period import QUIET_SECONDS_MIN
from hetertrain_core.releases.canary.detections import COUNTS
from hetertrain_core.releases.release import DISAGREEMENT, WatchRule

REPORT_SECONDS = 1.0
"""In the long run, one report covers this time, which spares the flash a line for each score."""
BURST_MIN, BURST_MAX = 40, 1000
IDLE_SECONDS = QUIET_SECONDS_MIN / 3
"""How often an empty report says that there is nothing to measure. Silence would fail a trial."""
Row = tuple[Score | None, ...]
"""The active model's score, and in a pair then the shadow's. None stands for a failure."""


class ReportSubject(NamedTuple):
    """What a report must know of the models that predicted, whose files may be gone by then."""

    active: str
    shadow: str
    watched: tuple[str, ...]
    """The metrics of the two models' rules."""
    burst: int
    """How many reports may be written at once after a pause: enough for a verdict."""
    output: str = ""
    """The output that a truth belongs to. If this is empty, it is the first."""

    @classmethod
    def of(cls, active: Released, shadow: Shadow | None = None, output: str = "") -> ReportSubject:
        """Read the manifests."""
        watched, burst = [], BURST_MIN
        for manifest in (each.manifest for each in (active, shadow) if each):
            with suppress(ValueError):  # It has no rule.
                watched.append(WatchRule.parse(manifest.get("watch") or "").metric)
                burst = min(max(burst, 2 * manifest.get("reports", 0)), BURST_MAX)
        return cls(active.digest, shadow.digest if shadow else "", tuple(watched), burst, output)


class ErrorReports:
    """Collects scores from any thread. A full disk loses reports, and ends no application."""

    def __init__(self, folder: Path, warn: Warnings, *, has_bursts: bool) -> None:
        self._folder, self._warn, self._has_bursts = folder, warn, has_bursts
        self._lock, self.losses = threading.Lock(), Losses(folder.name)
        self.has_fair_pairs = True
        """Once this is False, no pair is written, not even one that was collected before."""
        self.paired_with = ""
        """The second model of the last pair."""
        self._rows: dict[ReportSubject, list[Row]] = {}
        self._spent_until: dict[ReportSubject, float] = {}
        """Each report uses up ``REPORT_SECONDS`` of the time that has passed."""
        self._names: tuple[str, ...] = ()
        """The metrics of the last score, which are NaN in the report of a failure."""
        self._reported_at = self._idle_at = -math.inf

    def add(self, subject: ReportSubject, *row: Score | None) -> None:
        """Take the active model's score, or a pair of scores."""
        with self._lock:
            self._names = tuple(row[0] or row[-1] or self._names)
            self.paired_with = subject.shadow if len(row) > 1 else self.paired_with
            group = subject if len(row) > 1 else subject._replace(shadow="", output="")
            self._rows.setdefault(group, []).append(row)

    def may_have(self, metric: str) -> bool:
        """Tell whether the last score had a metric, or there has been none."""
        return not self._names or metric in self._names

    def write(self, now: float, *, is_forced: bool = False, backlog: int = 0) -> None:
        """Report what was collected, if that is due. ``backlog`` counts the pairs still to come."""
        with self._lock:
            if not (self._rows and (is_forced or now >= self._reported_at + REPORT_SECONDS)):
                return
            groups, self._rows, self._reported_at = self._rows, {}, now
        for subject, rows in groups.items():
            credit_seconds = subject.burst * REPORT_SECONDS * self._has_bursts
            since = max(self._spent_until.get(subject, -math.inf), now - credit_seconds)
            # All reports weigh the same, so the first few pairs must not use up a burst.
            share = len(rows) / (len(rows) + backlog * bool(subject.shadow))
            num = max(1, min(len(rows), round(share * (now - since) / REPORT_SECONDS)))
            self._spent_until[subject] = min(now, since + num * REPORT_SECONDS)
            rows.sort(key=lambda row: [each is None for each in row])  # Failures spoil few reports.
            for at in range(num if self.has_fair_pairs or not subject.shadow else 0):
                part = rows[at * len(rows) // num : (at + 1) * len(rows) // num]
                try:
                    self._report(subject, part)
                except (OSError, TrainError, TypeError, ValueError) as error:
                    self._warn("error_not_reported", error)
                    if not subject.shadow and (scores := len(part) - part.count((None,))):
                        self.losses.add(Loss.NOT_REPORTED, error, scores)

    def write_idle(self, release: Released, now: float) -> None:
        """Say that the application runs and has nothing to measure yet, if that is due."""
        is_due = now >= max(self._idle_at, self._reported_at) + IDLE_SECONDS
        if is_due and release.manifest.get("watch"):
            self._idle_at = now
            try:
                release.report()
            except OSError as error:
                self._warn("error_not_reported", error)

    def _report(self, subject: ReportSubject, rows: Sequence[Row]) -> None:
        counts = () if FROM_COUNTS.isdisjoint(subject.watched) else COUNTS
        # Sound reports lack the disagreement, so a few failures would be most of its reports.
        watched = (name for name in subject.watched if name != DISAGREEMENT or not self._names)
        failure = dict.fromkeys((*self._names, *watched, *counts), math.nan)
        sides = [failure if None in each else combined(each) for each in zip(*rows, strict=True)]
        if not subject.shadow:
            if not write_report(self._folder, subject.active, sides[0] or _unnamed(rows)):
                raise OSError("the file of reports is full: is the agent running?")
        elif names := [name for name in sides[0] if name in sides[1]]:
            active, candidate = ({name: side[name] for name in names} for side in sides)
            write_pair(self._folder, subject.active, subject.shadow, candidate, active)


def _unnamed(rows: Sequence[Row]) -> Score:
    """Return the report for rows without known metrics. A failure must not look like idleness."""
    return {"mae": math.nan, "mse": math.nan} if (None,) in rows else {}
