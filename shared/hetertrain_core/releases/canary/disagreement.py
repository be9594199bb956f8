"""How far a new model's outputs are from the old one's in one vehicle, and its verdict. Pure.

This needs no true values, and so shows a change, but not which model is better. The two models run
side by side as for any pair (``shadow``), and the result travels as a ``Paired`` too. It is no
error of either model, so it stays out of a trial's means and of the production error.

Only a comparison passes a release. A vehicle with no other model to compare keeps it *unchecked*.
One that has another model, but cannot compare the two, gives no verdict and says why.
"""

from dataclasses import replace
from math import inf, nan
from typing import NamedTuple

from pydantic import BaseModel, Field

from hetertrain_core.evaluation.difference import NOISE_ERRORS
from hetertrain_core.evaluation.over_time import EARLY_RADII, decide
from hetertrain_core.releases.canary.production_error import VALUE_MAX, is_too_undefined
from hetertrain_core.releases.canary.shadow import Paired, Pairs, Reference, renewed
from hetertrain_core.releases.release import (
    CHECKED,
    DISAGREEMENT,
    UNCHECKED,
    Judgement,
    Manifest,
    WatchRule,
    files_of,
)
from hetertrain_core.releases.standing import NO_REASON, ReasonCode, Why

EARLY_SECONDS = 600.0
"""No distance fails a release before this time or the rule's, since a trip's start is untypical."""
FAILURES_MIN = 3
QUIET_SECONDS_MIN = 60.0
RECENT_SHARE, RECENT_SECONDS_MIN = 0.1, 20.0
"""Of the rule's time: a release passes only this soon after a comparison."""
FAULTY_VEHICLES, FLEET_MIN = 2, 10
"""In a fleet of at least this size, so few vehicles decide nothing. Two sound models can differ
without bound on the inputs of a broken sensor."""

NO_PREVIOUS = Why(f"{UNCHECKED}: it has no previous release", ReasonCode.UNCHECKED)
SAME_MODEL = Why(f"{UNCHECKED}: both releases have the same model", ReasonCode.UNCHECKED)
NO_SHADOWS = Why("it cannot compare, because accept_shadows is false", ReasonCode.DECLINED)
OTHER_SIGNALS = Why("it cannot compare, because the models' signals differ", ReasonCode.DECLINED)
OLD_UNFIT = Why("it cannot compare: its application cannot run the old model", ReasonCode.DECLINED)
_NO_MEASURE = "no measure fits the outputs: give hetertrain.runner a working disagreement function"
_OLD_FAILS = "the old model fails, so nothing is compared: release with another rule, or none"
_NO_REPORTS = "no disagreement is reported: the application must run both models"


class DisagreementReport(NamedTuple):
    """What an application has found when it gave one input to both models."""

    shadow: str
    """The second model's digest; empty if the application has run the active one alone."""
    active: str
    value: float
    """NaN if there is none."""
    failed: str = ""
    """The digest of the model that is the cause of that, if only one is."""


def is_same_model(one: Manifest, other: Manifest) -> bool:
    """Tell whether two releases have the same graph and weights, or else the same files."""
    ours, theirs = (
        {each.files[name].sha256 for name in files_of(("onnx",), each.files) or each.files}
        for each in (one, other)
    )
    return ours == theirs


class Disagreements(BaseModel):
    """The disagreements that a vehicle has collected of two models; it survives restarts."""

    pairs: Pairs = Field(default_factory=Pairs)
    """Each has the disagreement as the new model's value, and 0 as the old one's."""
    quiet_seconds: float = 0.0
    """Since the last pair, or else since the first report."""
    num_unmeasured: int = 0
    num_old_failed: int = 0
    """The inputs without a result: for lack of a measure, and because the old model has failed."""

    def add(self, report: DisagreementReport, new: str) -> None:
        """Count a report, given the new model's digest."""
        if report.failed == new or 0 <= report.value <= VALUE_MAX:
            self.pairs.add({DISAGREEMENT: (nan if report.failed == new else report.value, 0.0)})
            self.quiet_seconds = 0.0
        elif report.failed:
            self.num_old_failed += 1
        else:
            self.num_unmeasured += 1

    def pass_time(self, seconds: float) -> None:
        """Count powered time."""
        self.quiet_seconds += seconds
        self.pairs.pass_time(seconds)

    @property
    def obstacle(self) -> Why:
        """Why the pairs say nothing: most inputs have given none, and those may be what differs."""
        if self.num_unmeasured + self.num_old_failed <= max(self.pairs.num, FAILURES_MIN - 1):
            return NO_REASON
        is_old = self.num_old_failed > self.num_unmeasured
        return Why(_OLD_FAILS if is_old else _NO_MEASURE, ReasonCode.SILENT)

    def measure(self) -> Paired:
        """Return the present comparison."""
        return replace(self.pairs.measure(), reference=Reference.OUTPUTS)

    def paired(self, reports_min: int, rule_seconds: float = inf) -> Paired | None:
        """Return the comparison for heartbeats, or None while there is too little evidence."""
        pairs = self.pairs
        if pairs.num < reports_min or self.obstacle:
            return None
        last = Paired.from_bytes(bytes.fromhex(pairs.shown))
        is_over = last and last.seconds < rule_seconds <= pairs.seconds - self.quiet_seconds
        pairs.shown = renewed("" if is_over else pairs.shown, self.measure())
        return Paired.from_bytes(bytes.fromhex(pairs.shown))

    def judge(self, rule: WatchRule, reports_min: int, seconds: float, lack: Why) -> Judgement:
        """Return the verdict of a canary period.

        Args:
            rule: the release's.
            reports_min: the fewest pairs that allow a verdict.
            seconds: how long the release has been in use.
            lack: why the vehicle runs no second model, if it does not.
        """
        pairs = self.pairs
        if lack:
            is_over = ReasonCode.UNCHECKED in lack.codes and seconds >= rule.seconds
            return Judgement(is_over or None, *lack)
        is_due = pairs.seconds >= rule.seconds and pairs.num >= reports_min
        is_broken = pairs.num_failed >= max(FAILURES_MIN, pairs.differences.num + 1)
        if is_broken or (is_due and is_too_undefined(pairs.num_failed, pairs.differences.num)):
            text = f"it failed on {pairs.num_failed} of {pairs.num} inputs that the old model took"
            return Judgement(False, text)
        if obstacle := self.obstacle:
            return Judgement(None, *obstacle)
        found = self._weigh(rule) if pairs.num >= reports_min else None
        is_recent = self.quiet_seconds <= max(RECENT_SECONDS_MIN, RECENT_SHARE * rule.seconds)
        if found and (found.is_good is False or (found.is_good and is_recent)):
            return found
        if self.quiet_seconds > max(QUIET_SECONDS_MIN, 2 * rule.seconds):
            return Judgement(None, _NO_REPORTS, ReasonCode.SILENT)
        if found is None:
            return Judgement(None, f"{pairs.num} of {reports_min} reports of {DISAGREEMENT}")
        share = pairs.seconds / rule.seconds if pairs.seconds < rule.seconds else 0
        return Judgement(None, found.why + f"; {share:.1%} of the time" * bool(share), found.codes)

    def _weigh(self, rule: WatchRule) -> Judgement:
        own, value = self.measure(), self.pairs.differences.value
        excess, radius = rule.worse * (value - rule.limit_for(0)), NOISE_ERRORS * own.noise
        if own.seconds < rule.seconds:  # Later trips may differ by more than this one shows.
            least = rule.allowed_error(0) / EARLY_RADII if own.seconds >= EARLY_SECONDS else inf
            radius = max(radius, least)
        is_good = decide(excess, radius, rule.progress(own.seconds))
        text = f"{DISAGREEMENT} is {value:.4g}, {CHECKED} {rule.sign} {rule.limit_for(0):.4g}"
        return Judgement(is_good, text, ReasonCode.CHECKED)
