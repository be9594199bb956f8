"""A release's canary period in one vehicle: the evidence, and the verdict that follows from it.

A vehicle applies a fixed limit by itself. With ``current``, or with a detector's counts, one
vehicle's evidence is too noisy for that. It then sends a comparison (``shadow.Paired``) from which
the cloud decides (``canary``), and fails the release only for a gross miss. A vehicle that hides
its results must decide alone.

All times are powered time: they stand still while the agent does not run. A failure is final. After
a pass, pairs are collected up to ``PATIENCE`` times the rule's time, or while the cloud asks for
them, and can still show a gross miss. From then on, the vehicle only reports its recent error
(``production_error``).

The errors of neighbouring seconds resemble each other, so a canary period's own first reports say
little about its noise. The margin of an early verdict therefore comes from the blocks of time that
the vehicle has measured under the previous release.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from math import hypot, inf, sqrt
from typing import Self

from pydantic import BaseModel, Field, model_validator

from hetertrain_core.evaluation.difference import NOISE_ERRORS
from hetertrain_core.evaluation.over_time import PATIENCE, decide
from hetertrain_core.learning.metrics import METRICS_MAX
from hetertrain_core.protocol.rules.comparison import holds
from hetertrain_core.releases.canary.detections import COUNTS, Detections
from hetertrain_core.releases.canary.disagreement import Disagreements
from hetertrain_core.releases.canary.production_error import (
    VALUE_MAX,
    WINDOW_SECONDS,
    RecentError,
    Window,
    is_too_undefined,
)
from hetertrain_core.releases.canary.shadow import Paired, Pairs, Reference, renewed
from hetertrain_core.releases.changed_task import WIDENED, widened
from hetertrain_core.releases.release import (
    CHECKED,
    DEFERRED,
    DISAGREEMENT,
    SILENT,
    Judgement,
    Manifest,
    Mean,
    WatchRule,
)
from hetertrain_core.releases.standing import ReasonCode, Why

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
GROSS_SHARE, GROSS_SECONDS = 0.25, 7200.0
"""On the same inputs, a miss is gross if it exceeds its noise and this share of the error that the
rule allows. The share is larger before this time, or before the rule's time if that is shorter."""
SEASON_SECONDS = 4 * WINDOW_SECONDS
"""A mean over more than this, two weeks of driving, may be that of another season."""
SAME_INPUTS = " on the same inputs"
QUIET_SECONDS_MIN = 60.0
"""The vehicle's program may take this long to start."""
RECENT_SHARE, RECENT_SECONDS_MIN = 0.1, 10.0
"""Of the rule's time: a release passes only this soon after a report."""
OVERDUE_FACTOR = 2.0
"""Times the rule's time: by then there should be a verdict."""
GAPS_MAX = 10.0
"""So many of the program's usual gaps between reports are still no silence."""


class CanaryPeriod(BaseModel):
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
    counts: Detections | None = None
    """The sums of the reports' counts, if the watched metric is a detector's score."""
    pairs: Pairs | None = None
    """This release's errors beside those of the previous one."""
    disagreements: Disagreements | None = None
    """Its distance from the previous one; None until an application says that it measures that."""
    measured_seconds: float = 0.0
    """The time since the first report. True values can arrive days after the activation."""
    paired_seconds: float = 0.0
    """``measured_seconds`` at the last pair."""
    shown: str = ""
    """The comparison for the cloud, as a ``Paired`` in hexadecimal."""
    is_open: bool = False
    """Whether that comparison goes on after a pass."""
    is_wanted: bool = False
    """Whether the cloud asks for more of it, because the fleet has too little evidence."""
    retry: int = 0
    """The greatest number under which a publisher has offered the release again."""

    @model_validator(mode="after")
    def _keep_time(self) -> Self:
        """Agents up to 0.6.0 did not store when the first report came."""
        if self.means and "measured_seconds" not in self.model_fields_set:
            self.measured_seconds = self.seconds
        return self

    def elapsed(self, rule: WatchRule) -> float:
        """Return the seconds that count towards a rule's time. They begin shortly before the first
        report at the earliest, or a late application's first seconds would stand for all of it.
        """
        return min(self.seconds, self.measured_seconds + _recent_seconds(rule))

    @property
    def is_running(self) -> bool:
        """Whether further evidence can change the verdict."""
        return self.is_good is None or (self.is_good and (self.is_open or self.is_wanted))

    def compares_outputs(self, rule: WatchRule | None) -> bool:
        """Tell whether a rule bounds the distance from the previous model. It does not if the
        application reports a metric of its own under that name.
        """
        return rule is not None and rule.bounds_disagreement and DISAGREEMENT not in self.means

    def add(self, metrics: Mapping[str, float], watched: str) -> None:
        """Take a report. An open trial fails if the ``watched`` metric is mostly not finite."""
        if watched == DISAGREEMENT and watched not in self.means:
            if self.disagreements and watched not in metrics:
                watched = ""  # The production error is then the first metric, as without a rule.
            elif abs(metrics.get(watched, inf)) <= VALUE_MAX:
                self.recent, self.shown, self.measured_seconds = RecentError(), "", 0.0
        if (counts := Detections.of(watched, metrics)) is None:
            self._add(metrics, watched, 1)
            return
        self._add({**metrics, watched: counts.score}, watched, round(2 * counts.size))
        self.counts = counts.plus(self.counts or Detections())
        self.means[watched].value = self.counts.score

    def add_pair(self, metrics: Mapping[str, tuple[float, float]], watched: str) -> bool:
        """Take this release's values and the previous one's on the same inputs, in this order.
        Return whether the pair has counted.
        """
        self.pairs = self.pairs or Pairs(metric=watched)
        if has_counted := self.pairs.add(metrics):
            self.paired_seconds = self.measured_seconds
        return has_counted

    def _add(self, metrics: Mapping[str, float], watched: str, weight: int) -> None:
        for name, value in metrics.items():
            if watched in ("", name):
                self.gap_seconds_max = max(self.gap_seconds_max, self.quiet_seconds)
                self.quiet_seconds = 0.0
            if name == (watched or next(iter(self.means), name)):
                self.recent_metric = name
                self.recent.add(value, is_finite=abs(value) <= VALUE_MAX, weight=weight)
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
        if self.recent_metric:
            self.measured_seconds += seconds
        if self.pairs is not None:
            self.pairs.pass_time(seconds)
        if self.disagreements is not None and self.is_good is None:
            self.disagreements.pass_time(seconds)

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

    def fix_baseline(self, rule: WatchRule, before: CanaryPeriod) -> None:
        """Settle what ``current`` means after the pass.

        It is the old model's error, in its own trial ``before`` or in this one's pairs, whichever
        is worse: inputs that had changed by the canary period are no decay of this release. It is
        this release's own error if there is no other, or if that is clearly better. Otherwise the
        successor of a decayed release could decay just as far without an alert.
        """
        if self.baseline is None:
            earlier, own_usual = (
                [(mean.value, seconds)] if mean.num else []
                for mean, seconds in (before.usual(rule), self.usual(rule))
            )
            known = earlier + self._paired_error() or own_usual
            self.baseline = max(known, key=lambda each: rule.worse * each[0], default=None)
        own = self.means.get(rule.metric, Mean())
        if self.baseline and own.num and (window := self.recent.window(own.value)):
            value = own.value + rule.worse * BASELINE_ERRORS * window.noise
            if holds(value, rule.sign, self.baseline[:1]):
                self.baseline = value, self.seconds

    def _paired_error(self) -> list[tuple[float, float]]:
        """Return the old model's mean on this trial's inputs and their seconds, if it is known."""
        own = Paired.from_bytes(bytes.fromhex(self.shown))
        if own is None or own.reference is not Reference.SAME_INPUTS:
            return []
        has_score = not own.counts or any(each.hits for each in own.counts)
        return [(own.active, own.seconds)] if has_score else []

    def window(self, rule: WatchRule | None) -> Window | None:
        """Return the recent error, or None if the release has not passed or has too few reports."""
        if not self.is_good or (self.counts and not (self.counts.hits and self.recent.mean.num)):
            return None
        if rule is None or self.compares_outputs(rule):
            return self.recent.window(None)
        value, seconds = (rule.limit, inf) if rule.limit is not None else self.baseline or (None, 0)
        return None if value is None else self.recent.window(rule.limit_for(value), seconds)

    def _margin(self, rule: WatchRule, before: CanaryPeriod, current: float) -> float:
        """Return by how much the mean must miss the limit to end the trial early."""
        known = (each.recent for each in (before, self) if each.recent_metric == rule.metric)
        noises = (each.noise(EARLY_SECONDS) for each in known)
        noise = next((each for each in noises if each is not None), 0.0)
        allowed, seconds = rule.allowed_error(current), self.elapsed(rule)
        shortness = (EARLY_SECONDS / min(max(seconds, 1.0), EARLY_SECONDS)) ** EARLY_POWER
        shortness = shortness if seconds < rule.seconds else 1.0
        margin = EARLY_ERRORS * max(noise, EARLY_NOISE_MIN * allowed) * shortness
        return max(float(margin), SPIKE_ERRORS * self.means.get(rule.metric, Mean()).error)

    def judge_outputs(
        self, manifest: Manifest, before: CanaryPeriod, lack: Callable[[], Why]
    ) -> Judgement | None:
        """Return the verdict of ``Disagreements.judge``, or None if ``judge`` must decide."""
        rule = WatchRule.parse(manifest.watch) if manifest.watch else None
        if rule is None or self.disagreements is None or not self.compares_outputs(rule):
            return None
        awaits_own = self.seconds <= max(QUIET_SECONDS_MIN, 2 * before.gap_seconds_max)
        if DISAGREEMENT in before.means and awaits_own:
            return None
        found = self.disagreements.judge(rule, manifest.reports, self.seconds, lack())
        own = self.disagreements.paired(manifest.reports, rule.seconds)
        if found.is_good is not None and self.disagreements.pairs.num:
            own = self.disagreements.measure()
        self.shown = own.to_bytes().hex() if own else ""
        return found

    def judge(
        self,
        manifest: Manifest,
        before: CanaryPeriod,
        *,
        is_alone: bool = False,
        is_new: bool = False,
    ) -> Judgement:
        """Renew the comparison, and return the verdict that the evidence allows now.

        Args:
            manifest: this release's.
            before: the trial of the release that a rollback would return to.
            is_alone: the vehicle hides its results, so the cloud cannot decide for it.
            is_new: the release predicts something else than the one ``before``.
        """
        if not manifest.watch:
            return Judgement(True, "")
        rule = WatchRule.parse(manifest.watch)
        here, usual = (each.means.get(rule.metric, Mean()) for each in (self, before))
        seconds = self.elapsed(rule)
        is_due = seconds >= rule.seconds and self.num_undefined + here.num >= manifest.reports
        if is_due and not self.is_good and is_too_undefined(self.num_undefined, here.num):
            return Judgement(False, self._undefined_text(rule.metric))
        found = self._weigh(rule, before, manifest, is_alone=is_alone, is_new=is_new)
        if self.is_good and found.is_good is not False:
            return replace(found, is_good=True)
        is_recent = self.quiet_seconds <= _recent_seconds(rule)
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
            text = f"{SILENT}{here.num} of {manifest.reports} reports of {rule.metric}"
            if self.dead_seconds < self.quiet_seconds / 2:
                text += "; the application runs, and may await true values"
            return Judgement(None, text, ReasonCode.SILENT)
        if seconds < rule.seconds:
            return Judgement(
                None, f"{found.why}; {seconds / rule.seconds:.1%} of the time", found.codes
            )
        return Judgement(None, found.why, found.codes)

    def _weigh(
        self,
        rule: WatchRule,
        before: CanaryPeriod,
        manifest: Manifest,
        *,
        is_alone: bool,
        is_new: bool,
    ) -> Judgement:
        """Judge the reported values, by the best kind of evidence that there is."""
        here, current = self.means.get(rule.metric, Mean()), before.usual(rule)[0]
        reports_min = manifest.reports
        is_open = not self.is_good or self.measured_seconds < PATIENCE * rule.seconds
        if rule.limit is None and self.pairs and self._has_pairs(rule, reports_min):
            if (num := self.pairs.num) < reports_min:
                return Judgement(None, f"{num} of {reports_min} pairs of {rule.metric}")
            own = replace(self.pairs.measure(rule.seconds), is_open=is_open)
            return self._by_comparison(rule, own, self._gross_margin(rule, own), is_alone=is_alone)
        margin = self._margin(rule, before, current.value)
        plain = rule.judge(here, current, self.elapsed(rule), reports_min, margin)
        if ReasonCode.CHECKED not in plain.codes or not (rule.limit is None or self.counts):
            return plain
        if rule.limit is None and self._awaits_pairs(rule):
            return Judgement(None, f"no pair of {rule.metric} yet")
        if is_new and not self.counts:
            return self._by_limit(widened(rule, manifest, current.value), before, reports_min)
        own = self._unpaired(rule, before)
        if own.counts:
            own = replace(own, is_open=is_open and not own.is_unpaired)
            margin = max(margin, NOISE_ERRORS * own.noise)
        elif is_alone:
            return plain
        else:
            least = 0.0 if current.value else NOISE_ERRORS * here.error
            margin = max(margin, least) + abs(current.value - own.active)
        return self._by_comparison(rule, own, margin, is_alone=is_alone)

    def _by_limit(self, rule: WatchRule, before: CanaryPeriod, reports_min: int) -> Judgement:
        """Judge a new task by its ``widened`` rule. A comparison whose pairs have ended closes."""
        if last := Paired.from_bytes(bytes.fromhex(self.shown)):
            self.shown, self.is_open = replace(last, is_open=False).to_bytes().hex(), False
        here, margin = self.means[rule.metric], self._margin(rule, before, 0.0)
        found = rule.judge(here, Mean(), self.elapsed(rule), reports_min, margin)
        return replace(found, why=found.why + WIDENED)

    def _awaits_pairs(self, rule: WatchRule) -> bool:
        """Tell whether the application may still be loading the previous model."""
        return self.measured_seconds < QUIET_SECONDS_MIN and self.elapsed(rule) < rule.seconds

    def _has_pairs(self, rule: WatchRule, reports_min: int) -> bool:
        """Tell whether the pairs stand for the trial. They do not if the application has reported
        without them for longer than with them, or if too few have arrived in the end.
        """
        if self.pairs is None or not self.pairs.num:
            return False
        lag_seconds = self.measured_seconds - self.quiet_seconds - self.paired_seconds
        is_stale = lag_seconds > max(self.paired_seconds, min(QUIET_SECONDS_MIN, rule.seconds))
        is_rare = self.means.get(rule.metric, Mean()).num > PATIENCE * reports_min
        is_rare &= self.pairs.num < reports_min and self.measured_seconds > PATIENCE * rule.seconds
        sent = Paired.from_bytes(bytes.fromhex(self.shown))
        has_passed_by_them = bool(self.is_good) and not (sent and sent.is_unpaired)
        return has_passed_by_them or not (is_stale or is_rare)

    def _unpaired(self, rule: WatchRule, before: CanaryPeriod) -> Paired:
        """Compare the reports with the previous release's, or counts with a fixed limit."""
        # The worse of two means, as in ``usual``, would bias the fleet's ratio.
        here, current = self.means[rule.metric], before.means.get(rule.metric, Mean())
        seconds, is_same = before.seconds, before.recent_metric == rule.metric
        if seconds > SEASON_SECONDS and is_same and before.recent.mean.num:
            current, seconds = before.recent.mean, WINDOW_SECONDS
        elapsed = self.elapsed(rule)
        own = Paired(here.value, rule.limit_for(0), 0.0, elapsed, here.num, Reference.LIMIT)
        if self.counts and rule.limit is not None:
            return own.counted(self.counts, Detections())
        spans = (self, elapsed), (before, seconds)
        noise = hypot(*(each.recent.noise(max(time, 1.0)) or 0.0 for each, time in spans))
        noise = max(noise, sqrt(here.squares) / here.num)
        own = replace(own, active=current.value, noise=noise, reference=Reference.EARLIER_DRIVES)
        usual = Detections.of(rule.metric, {n: each.value for n, each in before.means.items()})
        if self.counts and usual:
            return own.counted(self.counts, Detections().plus(usual, min(here.num, current.num)))
        return own

    @staticmethod
    def _gross_margin(rule: WatchRule, own: Paired) -> float:
        shortness = sqrt(max(1.0, min(rule.seconds, GROSS_SECONDS) / max(own.seconds, 1.0)))
        least = GROSS_SHARE * shortness * rule.allowed_error(own.active)
        return max(least, NOISE_ERRORS * own.noise)

    def _by_comparison(
        self, rule: WatchRule, own: Paired, margin: float, *, is_alone: bool
    ) -> Judgement:
        """Keep a comparison for the cloud, and fail if it misses the limit by over ``margin``."""
        is_over = self.elapsed(rule) >= rule.seconds
        excess = rule.worse * (own.value - rule.limit_for(own.active))
        has_missed = excess > margin
        if is_alone and is_over and not self.is_good:
            progress = max(1.0, rule.progress(self.measured_seconds))
            is_good = decide(excess, margin, progress, lead=own.noise, chance=own.noise)
            has_missed, is_over = is_good is False, is_good is not None
        if own.counts and own.reference is not Reference.SAME_INPUTS:
            # Without an event, a vehicle's score is 0 however good the detector is.
            has_missed &= any(self.means.get(name, Mean()).value for name in COUNTS[::2])
        is_news = has_missed or (self.is_open and not own.is_open)
        self.shown, self.is_open = renewed("" if is_news else self.shown, own), own.is_open
        if own.has_failed:
            return Judgement(False if is_over else None, self._undefined_text(rule.metric))
        text = f"{rule.metric} is {own.value:.4g}, {CHECKED} {rule.sign} "
        text += f"{rule.limit_for(own.active):.4g}"
        text += SAME_INPUTS * (own.reference is Reference.SAME_INPUTS)
        if is_over and not (has_missed or is_alone or rule.allows(own.value, own.active)):
            return Judgement(True, f"{text}; {DEFERRED}", ReasonCode.CHECKED | ReasonCode.DEFERRED)
        return Judgement(False if has_missed else is_over or None, text, ReasonCode.CHECKED)


def _recent_seconds(rule: WatchRule) -> float:
    return max(RECENT_SECONDS_MIN, RECENT_SHARE * rule.seconds)
