"""What a vehicle knows of one job's releases, and which of them a report counts for. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from pydantic import BaseModel

from hetertrain_core.learning.metrics import METRICS_MAX
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.disagreement import (
    NO_PREVIOUS,
    NO_SHADOWS,
    OLD_UNFIT,
    OTHER_SIGNALS,
    SAME_MODEL,
    DisagreementReport,
    Disagreements,
    is_same_model,
)
from hetertrain_core.releases.canary.production_error import VALUE_MAX
from hetertrain_core.releases.canary.shadow import PairReport, Pairs
from hetertrain_core.releases.changed_task import is_new_task
from hetertrain_core.releases.fit import FILE, DeclaredInterfaces
from hetertrain_core.releases.release import DISAGREEMENT, Manifest, WatchRule
from hetertrain_core.releases.standing import NO_REASON, Why
from hetertrain_vehicle.releases.unused_reports import Unused, UnusedCause, UnusedCount

Report = tuple[str, Mapping[str, float]]
"""A release's digest, and the metrics that the application has measured with it."""
AnyReport = Report | PairReport | DisagreementReport | Unused
_GONE = Unused(UnusedCause.OUTDATED, "its release is deleted or damaged")
_OTHER_LINKS = Unused(
    UnusedCause.OUTDATED, "release and shadow are not the targets of current and shadow"
)
_NOT_COMPARED = Unused(UnusedCause.OUTDATED, "no rule needs the disagreement of these models")


@dataclass(frozen=True, slots=True)
class DiskContents:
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
    accepted: DeclaredInterfaces = field(default_factory=DeclaredInterfaces)
    """The interfaces that the application has declared."""

    def misfit(self, name: str, manifest: Manifest | None = None) -> str:
        """Say why the application cannot run a release; empty if it can, or may. Give the
        ``manifest`` of a release that is not here.

        While its file is damaged, an application is bound as if it had declared nothing.
        """
        if (manifest := manifest or self.whole.get(name)) is None:
            return ""
        why = self.accepted.misfit(name, manifest.interface, manifest.input)
        if (damage := self.accepted.damage) and (why or not (self.current or self.accepted.bound)):
            return f"{FILE} is damaged: {damage}"
        return why

    def rule(self, name: str) -> WatchRule | None:
        """Return a whole release's rule, if it has one."""
        watch = self.whole[name].watch
        return WatchRule.parse(watch) if watch else None

    def watched(self, name: str) -> str:
        """Return the metric of a whole release's rule; empty if it has no rule."""
        return rule.metric if (rule := self.rule(name)) else ""


class ReleaseProgress(BaseModel):
    """What a vehicle remembers of one job's releases, each by the SHA-256 of its manifest."""

    used: list[str] = []
    """The latest last."""
    trials: dict[str, CanaryPeriod] = {}
    recalled: list[str] = []
    """Taken back by the control plane, and never used again."""
    withdrawn: str = ""
    """The release that the vehicle went back from last."""
    interface: dict[str, Any] = {}
    """The ``binding`` of the release that was in use last, whose files may be gone."""
    fetching: list[str] = []
    """Files whose downloads are kept over a restart."""
    fetched: str = ""
    """The last offer that a vehicle which hides its verdicts has installed."""
    reports_read: tuple[int, int] = (0, 0)
    """Length and CRC-32 of the reports that are counted here and still in their file."""
    pairs: Pairs | None = None
    """The last shadow's comparison."""
    disagreements: Disagreements | None = None
    """The same without true values."""
    unused: dict[str, UnusedCount] = {}
    """The reports that have not counted, by their ``UnusedCause``."""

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

    def retry(self, name: str, number: int, current: str) -> bool:
        """Forget a failure, once for each ``number``; return whether that number is new."""
        trial = self.trials.get(name) or CanaryPeriod()
        if number <= trial.retry or name in self.recalled:
            return False
        if trial.is_good is False:
            trial = CanaryPeriod()
            self.withdrawn = "" if self.withdrawn == name else self.withdrawn
            self.used = [each for each in self.used if each != name or each == current]
        trial.retry, self.trials[name] = number, trial
        return True

    def earlier(self, disk: DiskContents) -> list[str]:
        """Return the releases that were in use and are not barred, the latest first."""
        return [n for n in reversed(self.used) if n != disk.current and not self.is_barred(n)]

    def pairs_of(self, shadow: str, active: str) -> Pairs | None:
        """Return the comparison of a candidate with an active release, if there is one."""
        pairs = self.pairs
        return pairs if pairs and (pairs.shadow, pairs.active) == (shadow, active) else None

    def disagreements_of(self, shadow: str, active: str) -> Disagreements | None:
        """Return the disagreements of a candidate with an active release, if there are any."""
        own = self.disagreements
        return own if own and (own.pairs.shadow, own.pairs.active) == (shadow, active) else None

    def pass_time(self, seconds: float, disk: DiskContents) -> None:
        """Count powered time for the release in use, and for its shadow."""
        if (trial := self._running(disk)) is not None:
            trial.pass_time(seconds)
        if (pairs := self.pairs_of(disk.shadow, disk.current)) is not None:
            pairs.pass_time(seconds)
        if (disagreements := self.disagreements_of(disk.shadow, disk.current)) is not None:
            disagreements.pass_time(seconds)
        for each in self.unused.values():
            each.quiet_seconds += seconds

    def add(self, report: AnyReport, disk: DiskContents) -> bool:
        """Count a report for the release that it names, or as unused. Return whether it is worth
        saving, which a mere sign of life is not.
        """
        unused: Unused | None
        if isinstance(report, Unused):
            unused = report
        elif isinstance(report, PairReport):
            unused = self._unknown(report[:2], disk) or self._add_pair(report, disk)
        elif isinstance(report, DisagreementReport):
            names = report.active, report.shadow or report.active
            unused = self._unknown(names, disk) or self._add_disagreement(report, disk)
        elif not (unused := self._add_metrics(*report, disk)):
            return bool(report[1])
        if unused:
            self.unused.setdefault(unused.cause.value, UnusedCount()).add(unused)
        return True

    def _unknown(self, names: Iterable[str], disk: DiskContents) -> Unused | None:
        for name in names:
            if not (name in disk.whole or name in self.trials or name in self._compared()):
                return Unused(
                    UnusedCause.UNKNOWN_RELEASE, f"no release here has the digest {name!r}"
                )
        return None

    def _compared(self) -> list[str]:
        """Return the last candidates, whose pairs can arrive after their files are deleted."""
        both = self.pairs, self.disagreements and self.disagreements.pairs
        return [each.shadow for each in both if each]

    def _add_metrics(
        self, name: str, metrics: Mapping[str, float], disk: DiskContents
    ) -> Unused | None:
        if (trial := self._running(disk)) is not None:
            watched = disk.watched(disk.current)
            if not metrics or watched in metrics or Detections.of(watched, metrics):
                trial.dead_seconds = 0.0
        if name not in disk.whole:  # What damaged files answer says nothing about their release.
            return self._unknown((name,), disk) or _GONE
        if not metrics:
            return None
        if misfit := disk.misfit(name):
            return Unused(UnusedCause.UNFIT, misfit)
        if name not in self.trials:  # The application was faster than the check after a switch.
            self.trials[name] = CanaryPeriod()
        trial, watched = self.trials[name], disk.watched(name)
        trial.add(metrics, watched)
        for metric, value in metrics.items():
            if metric not in trial.means and abs(value) <= VALUE_MAX:
                text = f"a release keeps {METRICS_MAX} metrics, so {metric!r} is left out"
                return Unused(UnusedCause.TOO_MANY_METRICS, text)
        # An application may report each of its metrics in a line of its own.
        is_known = not watched or watched in trial.means or trial.num_undefined
        return None if is_known or trial.compares_outputs(disk.rule(name)) else _lacks(watched)

    def _add_pair(self, report: PairReport, disk: DiskContents) -> Unused | None:
        shadow, active = report[:2]
        if active != disk.current or active not in disk.whole or shadow not in disk.whole:
            return _OTHER_LINKS
        if misfit := disk.misfit(active) or disk.misfit(shadow):
            return Unused(UnusedCause.UNFIT, misfit)
        if shadow == self.rival(disk):
            swapped = {name: pair[::-1] for name, pair in report.metrics.items()}
            has_counted = self.trials[active].add_pair(swapped, disk.watched(active))
            pairs = self.trials[active].pairs
        elif shadow == self.candidate(disk):
            new = Pairs(shadow=shadow, active=active, metric=disk.watched(shadow))
            self.pairs = pairs = self.pairs_of(shadow, active) or new
            has_counted = pairs.add(report.metrics)
        else:
            return _OTHER_LINKS
        if has_counted or pairs is None:
            return None
        if report.metrics and not pairs.num and pairs.metric not in (*report.metrics, DISAGREEMENT):
            return _lacks(pairs.metric)
        return Unused(UnusedCause.NO_REFERENCE, f"the older model has no finite {pairs.metric!r}")

    def _add_disagreement(self, report: DisagreementReport, disk: DiskContents) -> Unused | None:
        shadow, active = report[:2]
        if active not in disk.whole or (shadow and active != disk.current):
            return _OTHER_LINKS
        trial = self.trials.setdefault(
            active, CanaryPeriod()
        )  # The switch may not be verified yet.
        trial.dead_seconds = 0.0
        if shadow in disk.whole and shadow == self.candidate(disk):
            if is_same_model(disk.whole[shadow], disk.whole[active]):
                return _NOT_COMPARED
            new = Disagreements(pairs=Pairs(shadow=shadow, active=active))
            self.disagreements = self.disagreements_of(shadow, active) or new
            self.disagreements.add(report, shadow)
        elif trial.is_running and trial.compares_outputs(disk.rule(active)):
            trial.disagreements = trial.disagreements or Disagreements()
            if shadow and shadow == self.rival(disk):
                trial.disagreements.add(report, active)
            elif shadow:
                return _OTHER_LINKS
        elif shadow:
            return _NOT_COMPARED
        return None

    def candidate(self, disk: DiskContents) -> str:
        """Return the release that runs as the shadow, unless it has been in use before."""
        return "" if disk.shadow in self.used else disk.shadow

    def rival(self, disk: DiskContents) -> str:
        """Return the previous release while a canary period compares with it; else empty."""
        trial = self._running(disk)
        rule = disk.rule(disk.current) if trial is not None and trial.is_running else None
        if trial is None or rule is None:
            return ""
        if disk.misfit(name := self._previous(disk)):
            return ""
        if rule.limit is not None:
            return name if trial.compares_outputs(rule) and not self._lack(disk) else ""
        return name if name and disk.whole[name].input == disk.whole[disk.current].input else ""

    def _previous(self, disk: DiskContents) -> str:
        return next((name for name in self.earlier(disk) if name in disk.whole), "")

    def _lack(self, disk: DiskContents, *, allows_shadows: bool = True) -> Why:
        """Say why the outputs of the release in use cannot be compared with the previous one's."""
        if not (name := self._previous(disk)):
            return NO_PREVIOUS
        new, old = disk.whole[disk.current], disk.whole[name]
        if is_same_model(new, old):
            return SAME_MODEL
        if new.input != old.input:
            return OTHER_SIGNALS
        if disk.misfit(name):
            return OLD_UNFIT
        return NO_REASON if allows_shadows else NO_SHADOWS

    def judge(
        self, disk: DiskContents, *, is_alone: bool = False, allows_shadows: bool = True
    ) -> bool:
        """Judge the release in use as ``CanaryPeriod.judge`` does; return whether that was
        necessary.
        """
        if (trial := self._running(disk)) is None:
            return False
        before, is_new = self._canary_period_before(disk)
        if is_running := trial.is_running:
            manifest = disk.whole[disk.current]
            found = trial.judge_outputs(
                manifest, before, lambda: self._lack(disk, allows_shadows=allows_shadows)
            ) or trial.judge(manifest, before, is_alone=is_alone, is_new=is_new)
            trial.is_good, trial.why, trial.codes = found.is_good, found.why, int(found.codes)
            trial.baseline = None  # It follows from the whole canary period.
        if trial.is_good and (rule := disk.rule(disk.current)):
            trial.fix_baseline(rule, CanaryPeriod() if is_new else before)
        return is_running

    def _running(self, disk: DiskContents) -> CanaryPeriod | None:
        """Return the active release's trial, which pauses while the application cannot run it."""
        is_running = disk.current in disk.whole and not disk.misfit(disk.current)
        return self.trials[disk.current] if is_running else None

    def _canary_period_before(self, disk: DiskContents) -> tuple[CanaryPeriod, bool]:
        """Return the latest earlier trial that has the metric of the release in use, and whether
        the task has changed since. If its files are gone, the previous release stands for it.
        """
        metric = disk.watched(disk.current)
        for name in self.earlier(disk):
            if metric in (trial := self.trials[name]).means:
                old = disk.whole.get(name) or disk.whole.get(self._previous(disk))
                return trial, old is not None and is_new_task(disk.whole[disk.current], old)
        return CanaryPeriod(), False


def _lacks(metric: str) -> Unused:
    return Unused(
        UnusedCause.UNKNOWN_METRIC, f"it lacks {metric!r}, by which the release is judged"
    )
