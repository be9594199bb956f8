"""A release's trial in one vehicle: the evidence, and the verdict that follows from it.

All times are powered time: they stand still while the agent does not run. A verdict is final;
after it, the vehicle only reports its recent error (``field_error``).

The errors of neighbouring seconds resemble each other, so a trial's own first reports say little
about its noise. The margin of an early verdict therefore comes from the blocks of time that the
vehicle has measured under the previous release.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from pydantic import BaseModel, Field

from hetertrain.core.results.metrics import METRICS_MAX
from hetertrain.core.rules.comparison import holds
from hetertrain.ota.field_error import RecentError, Window, is_too_undefined
from hetertrain.ota.release import SILENT, Judgement, Manifest, Mean, WatchRule
from hetertrain.ota.standing import ReasonCode

BASELINE_ERRORS = 3.0
"""A release's own mean becomes its baseline with this many standard errors of a window to spare."""
EARLY_SECONDS, EARLY_ERRORS = 600.0, 2.5
"""A trial ends early if its mean misses the limit by this many standard errors of a mean over this
time. The margin is wider before that time, and no narrower after it, since whole trips differ."""
EARLY_POWER = 0.7
"""Before that time, the margin grows with this power of the time's shortness. The mean of
independent reports would need 0.5, but a few seconds of braking can have many times the error."""
EARLY_NOISE_MIN = 0.36
"""The least standard error, as a share of the error that the rule allows."""
SPIKE_ERRORS = 1.5
"""The margin is also at least this many standard errors of the reports, so that two spikes alone
never end a trial."""
UNDEFINED_MIN = 3
"""This many reports that are not finite end a trial at once, if they are the majority."""
VALUE_MAX = 1e100
"""A larger value counts as infinite: sums of its square would overflow."""
QUIET_SECONDS_MIN = 60.0
"""The vehicle's program may take this long to start."""
RECENT_SHARE, RECENT_SECONDS_MIN = 0.1, 10.0
"""Of the rule's time: a release passes only this soon after a report."""
OVERDUE_FACTOR = 2.0
"""Times the rule's time: by then there should be a verdict."""
GAPS_MAX = 10.0
"""So many of the program's usual gaps between reports are still no silence."""


class Trial(BaseModel):
    """How one release did in this vehicle."""

    seconds: float = 0.0
    """How long it was in use."""
    means: dict[str, Mean] = {}
    is_good: bool | None = None
    why: str = ""
    codes: int = 0
    """The ``ReasonCode`` of ``why``."""
    quiet_seconds: float = 0.0
    """Since the last report of the watched metric for this release."""
    dead_seconds: float = 0.0
    """The same for any release: a program uses the one before until it restarts."""
    gap_seconds_max: float = 0.0
    """The longest time between reports, as while the vehicle charges."""
    recent: RecentError = Field(default_factory=RecentError)
    """The last reports of the watched metric; without a rule, of the first metric."""
    recent_metric: str = ""
    baseline: tuple[float, float] | None = None
    """What ``current`` means after the pass, and over how many seconds that was measured."""
    num_undefined: int = 0
    """The reports of the watched metric that were not finite."""

    def add(self, metrics: Mapping[str, float], watched: str) -> None:
        """Take a report. An open trial fails if the ``watched`` metric is mostly not finite."""
        for name, value in metrics.items():
            if watched in ("", name):
                self.gap_seconds_max = max(self.gap_seconds_max, self.quiet_seconds)
                self.quiet_seconds = 0.0
            if name == (watched or next(iter(self.means), name)):
                self.recent_metric = name
                self.recent.add(value, is_finite=abs(value) <= VALUE_MAX)
            if abs(value) <= VALUE_MAX:
                # The watched metric has a place however many others there are.
                room = METRICS_MAX - (watched not in ("", name, *self.means))
                if name in self.means or len(self.means) < room:
                    self.means.setdefault(name, Mean()).add(value)
            elif name == watched:
                self.num_undefined += 1
                least = max(UNDEFINED_MIN, self.means.get(name, Mean()).num + 1)
                if self.is_good is None and self.num_undefined >= least:
                    self.is_good, self.why, self.codes = False, self._undefined_text(name), 0

    def _undefined_text(self, metric: str) -> str:
        num = self.num_undefined + self.means.get(metric, Mean()).num
        return f"{metric} was NaN or infinite in {self.num_undefined} of {num} reports"

    def pass_time(self, seconds: float) -> None:
        """Count time in use."""
        self.seconds += seconds
        self.quiet_seconds += seconds
        self.dead_seconds += seconds
        self.recent.pass_time(seconds, self.seconds)

    def usual(self, rule: WatchRule) -> tuple[Mean, float]:
        """Return what a successor's ``current`` means, and the seconds over which it was measured.

        It is the worse of the lifetime mean and the recent one: a successor that begins in winter
        must not be held to the mean of the summer.
        """
        lifetime, recent = self.means.get(rule.metric, Mean()), self.recent.mean
        is_same = self.recent_metric == rule.metric and recent.num
        if is_same and not holds(recent.value, rule.sign, (lifetime.value,)):
            return recent, sum(each.seconds for each in self.recent.blocks)
        return lifetime, self.seconds

    def fix_baseline(self, rule: WatchRule, before: Trial) -> None:
        """Settle what ``current`` means after the pass: the error of the release ``before``, or
        this release's own error if there was none or it is clearly better.

        Otherwise the successor of a decayed release could decay just as far without an alert.
        """
        for mean, seconds in (before.usual(rule), self.usual(rule)):
            if self.baseline is None and mean.num:
                self.baseline = mean.value, seconds
        own = self.means.get(rule.metric, Mean())
        if self.baseline and own.num and (window := self.recent.window(own.value)):
            value = own.value + rule.worse * BASELINE_ERRORS * window.noise
            if holds(value, rule.sign, self.baseline[:1]):
                self.baseline = value, self.seconds

    def window(self, rule: WatchRule | None) -> Window | None:
        """Return the recent error, or None if the release has not passed or has too few reports."""
        if not self.is_good:
            return None
        if rule is None:
            return self.recent.window(None)
        value, seconds = (rule.limit, inf) if rule.limit is not None else self.baseline or (None, 0)
        return None if value is None else self.recent.window(rule.limit_for(value), seconds)

    def _margin(self, rule: WatchRule, before: Trial, current: float) -> float:
        """Return by how much the mean must miss the limit to end the trial early."""
        known = (each.recent for each in (before, self) if each.recent_metric == rule.metric)
        noises = (each.noise(EARLY_SECONDS) for each in known)
        noise = next((each for each in noises if each is not None), 0.0)
        allowed = abs(limit := rule.limit_for(current))
        if rule.worse < 0:  # The error of a score, such as accuracy, is its distance from 1.
            allowed = min(allowed, abs(1 - limit))
        shortness = (EARLY_SECONDS / min(max(self.seconds, 1.0), EARLY_SECONDS)) ** EARLY_POWER
        margin = EARLY_ERRORS * max(noise, EARLY_NOISE_MIN * allowed) * shortness
        return max(float(margin), SPIKE_ERRORS * self.means.get(rule.metric, Mean()).error)

    def judge(self, manifest: Manifest, before: Trial, *, is_proven: bool = False) -> Judgement:
        """Return the verdict that the evidence allows now.

        Args:
            manifest: this release's.
            before: the trial of the release that a rollback would return to.
            is_proven: as a shadow in this vehicle, the release has clearly met its rule. That is
                better evidence than two different drives, so only a clear failure overrules it.
        """
        if not manifest.watch:
            return Judgement(True, "")
        rule = WatchRule.parse(manifest.watch)
        here, usual = (each.means.get(rule.metric, Mean()) for each in (self, before))
        current, is_over = before.usual(rule)[0], self.seconds >= rule.seconds
        is_due = is_over and self.num_undefined + here.num >= manifest.reports
        if is_due and is_too_undefined(self.num_undefined, here.num):
            return Judgement(False, self._undefined_text(rule.metric))
        margin = self._margin(rule, before, current.value)
        found = rule.judge(here, current, self.seconds, manifest.reports, margin)
        if is_proven and found.is_good is False:
            is_clear = rule.judge(here, current, -inf, manifest.reports, margin).is_good is False
            found = found if is_clear else Judgement(True, "it has met the rule as a shadow")
        is_recent = self.quiet_seconds <= max(RECENT_SECONDS_MIN, RECENT_SHARE * rule.seconds)
        if found.is_good is False or (found.is_good and is_recent):
            return found
        overdue_seconds = OVERDUE_FACTOR * rule.seconds
        if usual.num and self.dead_seconds > max(
            QUIET_SECONDS_MIN,
            overdue_seconds,
            2 * before.gap_seconds_max,
            GAPS_MAX * before.seconds / usual.num,
        ):
            return Judgement(False, f"no report of {rule.metric} for {self.dead_seconds:.0f} s")
        if self.quiet_seconds > overdue_seconds:
            text = f"{SILENT}{here.num} of {manifest.reports} of {rule.metric}"
            return Judgement(None, text, ReasonCode.SILENT)
        if self.seconds < rule.seconds:
            return Judgement(
                None, f"{found.why}; {self.seconds / rule.seconds:.1%} of the time", found.codes
            )
        return Judgement(None, found.why, found.codes)
