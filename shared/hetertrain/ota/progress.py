"""What a vehicle knows of one job's releases, and which of them a report counts for. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from pydantic import BaseModel

from hetertrain.ota.probation import Trial
from hetertrain.ota.release import Manifest, WatchRule
from hetertrain.ota.shadow import PairReport, Pairs

Report = tuple[str, Mapping[str, float]]
"""A release's digest, and the metrics that the application has measured with it."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """What is on the disk."""

    current: str = ""
    whole: Mapping[str, Manifest] = field(default_factory=dict)
    """The releases in which every byte is as it was signed."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The relative path of each intact file, by its SHA-256."""
    folders: frozenset[str] = frozenset()
    """Of all releases, damaged and half-made ones included."""
    shadow: str = ""
    """The release that the link ``shadow`` leads to."""
    activated: frozenset[str] = frozenset()
    """The whole releases that are marked as having been in use."""

    def rule(self, name: str) -> WatchRule | None:
        """Return a whole release's rule, if it has one."""
        watch = self.whole[name].watch
        return WatchRule.parse(watch) if watch else None

    def watched(self, name: str) -> str:
        """Return the metric of a whole release's rule; empty if it has no rule."""
        return rule.metric if (rule := self.rule(name)) else ""


class Progress(BaseModel):
    """What a vehicle remembers of one job's releases, each by the SHA-256 of its manifest."""

    used: list[str] = []
    """The latest last."""
    trials: dict[str, Trial] = {}
    recalled: list[str] = []
    """Taken back by the control plane, and never used again."""
    withdrawn: str = ""
    """The release that the vehicle went back from last."""
    fetching: list[str] = []
    """Files whose downloads are kept over a restart."""
    fetched: str = ""
    """The last offer that a vehicle which hides its verdicts has installed."""
    reports_read: tuple[int, int] = (0, 0)
    """Length and CRC-32 of the reports that are counted here and still in their file."""
    pairs: Pairs | None = None
    """The last shadow's comparison."""

    def verdicts(self) -> dict[str, bool]:
        """Return whether each release that has a verdict has passed."""
        return {n: each.is_good for n, each in self.trials.items() if each.is_good is not None}

    def verdict(self, name: str) -> bool | None:
        """Return whether a release has passed; None if it has no verdict."""
        trial = self.trials.get(name)
        return None if trial is None else trial.is_good

    def is_barred(self, name: str) -> bool:
        """Tell whether a release has failed here, or was recalled."""
        return name in self.recalled or self.verdict(name) is False

    def earlier(self, disk: Inventory) -> list[str]:
        """Return the releases that were in use and are not barred, the latest first."""
        return [n for n in reversed(self.used) if n != disk.current and not self.is_barred(n)]

    def pairs_of(self, shadow: str, active: str) -> Pairs | None:
        """Return the comparison of a candidate with an active release, if there is one."""
        pairs = self.pairs
        return pairs if pairs and (pairs.shadow, pairs.active) == (shadow, active) else None

    def pass_time(self, seconds: float, disk: Inventory) -> None:
        """Count powered time for the release in use, and for its shadow."""
        if (trial := self._running(disk)) is not None:
            trial.pass_time(seconds)
        if (pairs := self.pairs_of(disk.shadow, disk.current)) is not None:
            pairs.pass_time(seconds)

    def add(self, report: Report | PairReport, disk: Inventory) -> bool:
        """Count a report for the release that it names; return whether it has counted."""
        if isinstance(report, PairReport):
            return self._add_pair(report, disk)
        (name, metrics), trial = report, self._running(disk)
        if trial is not None and (not metrics or disk.watched(disk.current) in metrics):
            trial.dead_seconds = 0.0
        # What damaged files answer says nothing about their release.
        if not metrics or name not in disk.whole:
            return False
        if name not in self.trials:  # The application was faster than the check after a switch.
            self.trials[name] = Trial()
        self.trials[name].add(metrics, disk.watched(name))
        return True

    def _add_pair(self, report: PairReport, disk: Inventory) -> bool:
        shadow, current = names = disk.shadow, disk.current
        if report[:2] != names or not all(name in disk.whole for name in names):
            return False
        new = Pairs(shadow=shadow, active=current, metric=disk.watched(shadow))
        self.pairs = self.pairs_of(*names) or new
        self.pairs.add(report.metrics)
        return True

    def judge(self, disk: Inventory) -> bool:
        """Judge the release in use; return whether its trial was still open."""
        if (trial := self._running(disk)) is None:
            return False
        manifest, rule = disk.whole[disk.current], disk.rule(disk.current)
        if is_open := trial.is_good is None:
            pairs = self.pairs_of(disk.current, "".join(self.earlier(disk)[:1]))
            paired = pairs.paired(manifest.reports) if pairs else None
            is_proven = bool(paired and rule and paired.meets(rule))
            found = trial.judge(manifest, self._trial_before(disk), is_proven=is_proven)
            trial.is_good, trial.why, trial.codes = found.is_good, found.why, int(found.codes)
        if trial.is_good and rule:
            trial.fix_baseline(rule, self._trial_before(disk))
        return is_open

    def _running(self, disk: Inventory) -> Trial | None:
        return self.trials[disk.current] if disk.current in disk.whole else None

    def _trial_before(self, disk: Inventory) -> Trial:
        """Return the latest earlier trial that has the metric of the release in use."""
        measured = (self.trials[name] for name in self.earlier(disk))
        metric = disk.watched(disk.current)
        return next((each for each in measured if metric in each.means), None) or Trial()
