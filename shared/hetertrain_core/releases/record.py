"""What the cloud remembers of one release in one vehicle, and how a heartbeat changes it. Pure."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.detections import COSTS
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.phrases import codes_of
from hetertrain_core.releases.release import WatchRule
from hetertrain_core.releases.standing import GONE, NO_CODE, ReasonCode, Standing

REFRESH_SECONDS = 30.0
"""A record in which only figures change is rewritten this often at most."""
FAULTS = ReasonCode.SILENT | ReasonCode.FAILED


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRecord:
    """What one vehicle has said of one release."""

    state: str
    """A ``Standing``, or a state that only a newer agent knows."""
    why: str
    codes: ReasonCode = NO_CODE
    is_good: bool | None
    reports: int
    metrics: Mapping[str, float]
    heard_at: float
    progress_at: float
    """When it last came closer to a verdict."""
    recent: bytes | None = None
    """Its last ``production_error.Window``."""
    recent_at: float | None = None
    """When that window was new."""
    is_unchecked: bool = False
    """The release has no rule, or the rule's ``current`` has no value in this vehicle."""
    paired: bytes | None = None
    """Its last ``shadow.Paired``."""
    relayed_by: str = ""
    """The gateway on whose word the record rests, or empty if it is surely the vehicle's."""

    @property
    def is_recalled(self) -> bool:
        """Whether the vehicle remembers an order that took the release back."""
        return ReasonCode.RECALLED in self.codes

    @property
    def is_against(self) -> bool:
        """Whether the vehicle will not use the release again."""
        return self.is_good is False or self.is_recalled

    @property
    def lacks_signal(self) -> bool:
        """Whether the vehicle has found that it cannot feed the release."""
        return ReasonCode.LACKS_SIGNAL in self.codes

    @property
    def awaits_application(self) -> bool:
        """Whether the vehicle's application cannot run the release, be it on offer or active."""
        return ReasonCode.UNFIT in self.codes and self.state not in GONE

    @property
    def is_late(self) -> bool:
        """Whether it waits for its application, or has done so and now waits for a place."""
        is_held = ReasonCode.HELD in self.codes and self.state not in GONE
        return is_held or self.awaits_application

    @property
    def is_retried(self) -> bool:
        """Whether the vehicle has heard that a publisher offers the release again."""
        return ReasonCode.RETRIED in self.codes

    @property
    def is_declined(self) -> bool:
        """Whether it will give no verdict, since it refuses, cannot run it or cannot compare."""
        is_unwanted = self.state == Standing.REFUSED and ReasonCode.DECLINED in self.codes
        is_unable = self.is_late or (self.state == Standing.WAITING and self.lacks_signal)
        return (is_unwanted or is_unable or self.cannot_compare) and self.is_good is None

    @property
    def cannot_compare(self) -> bool:
        """Whether it uses the release, but cannot run the previous one as the rule requires."""
        return self.state == Standing.IN_USE and ReasonCode.DECLINED in self.codes

    @property
    def disagreement(self) -> Paired | None:
        """Its comparison of the two models' outputs, if it has sent one."""
        stored = Paired.from_bytes(self.paired)
        return stored if stored and stored.reference is Reference.OUTPUTS else None

    @property
    def is_failing(self) -> bool:
        """Whether something in the vehicle needs repair."""
        is_faulty = self.state == Standing.DAMAGED or bool(self.codes & FAULTS)
        return is_faulty and self.state not in GONE

    @property
    def cannot_judge(self) -> bool:
        """Whether the vehicle keeps its place in a stage, but will disclose no verdict."""
        return self.state in (Standing.UNDISCLOSED, Standing.REFUSED) and not self.is_declined

    @property
    def has_tried(self) -> bool:
        """Whether the vehicle has run the release as its active model."""
        return self.is_good is not None or self.state == Standing.IN_USE

    def comparison(self, rule: WatchRule) -> Paired | None:
        """Return the vehicle's comparison for a canary period."""
        stored = Paired.from_bytes(self.paired)
        if stored is None or stored.reference is Reference.OUTPUTS:
            return None
        if rule.metric not in COSTS:  # Only a detector's score follows from counts.
            if stored.reference is Reference.LIMIT:
                return None
            stored = stored.without_counts()
        if rule.limit is not None:
            return stored if stored.reference is Reference.LIMIT else None
        # The pairs of a short time as a candidate must not stand for the canary period.
        is_whole = stored.is_open or stored.is_unpaired or stored.seconds >= rule.seconds
        return stored if is_whole or stored.has_failed else None


def after_heartbeat(
    old: ReleaseRecord | None,
    said: ReleaseState,
    rule: WatchRule | None,
    now: float,
    *,
    is_first: bool,
) -> ReleaseRecord:
    """Return a record after a heartbeat. ``is_first``: the vehicle has had no other release under
    this name.
    """
    window, paired = said.recent[: len(NO_WINDOW)], said.recent[len(NO_WINDOW) :]
    if said.state == Standing.SHADOW:
        window, paired = b"", said.recent
    window = window.removeprefix(NO_WINDOW)
    codes = codes_of(said.why, said.codes)
    is_anew = ReasonCode.RETRIED in codes and said.is_good is not False
    if is_anew and old and old.is_good is False and not old.is_recalled:
        old = None  # Only a publisher's retry ends a failure.
    kept = old.paired if old else None
    if old and old.state == Standing.SHADOW != said.state and old.disagreement:
        kept = None  # A shadow's disagreement must not stand for the canary period.
    new = ReleaseRecord(
        state=said.state,
        why=said.why,
        codes=codes,
        is_good=said.is_good,
        reports=said.reports,
        metrics=said.metrics,
        heard_at=now,
        progress_at=now,
        recent=window or None,
        recent_at=now if window else None,
        is_unchecked=not rule
        or (not paired and _is_unchecked(rule, old, codes, is_first=is_first)),
        paired=paired or kept,
        relayed_by=old.relayed_by if old else "",
    )
    return new if old is None else _merged(old, new)


def _is_unchecked(
    rule: WatchRule, old: ReleaseRecord | None, codes: ReasonCode, *, is_first: bool
) -> bool:
    """Tell whether a vehicle has nothing to compare a release with.

    Not every state says so, and the cloud may have missed the trial. It then goes by whether the
    release ``is_first`` under its name in this vehicle.
    """
    if ReasonCode.UNCHECKED in codes:
        return True
    if ReasonCode.CHECKED in codes or rule.limit is not None:
        return False
    if old is None:
        return is_first
    return old.is_unchecked or (is_first and old.is_good is None and not old.paired)


def _merged(old: ReleaseRecord, new: ReleaseRecord) -> ReleaseRecord:
    now = new.heard_at
    if old.recent and new.recent in (None, old.recent):
        new = replace(new, recent=old.recent, recent_at=old.recent_at)
    if not new.metrics:
        new = replace(new, metrics=old.metrics, reports=max(old.reports, new.reports))
    if old.is_against and not new.is_against:
        new = replace(new, is_good=old.is_good, why=old.why, codes=old.codes)
    elif new.is_good is None or old.is_good is False:
        new = replace(new, is_good=old.is_good)
    is_on_trial = new.state == Standing.IN_USE and new.is_good is None and not new.is_failing
    is_on_trial = is_on_trial and not (new.lacks_signal or new.is_late)
    has_moved = (is_on_trial and new.why != old.why) or new.paired != old.paired
    if new.is_good == old.is_good and not has_moved:
        new = replace(new, progress_at=old.progress_at)
    # A vehicle repeats a window only briefly, so newer figures of another kind must not delay it.
    written_at = old.heard_at if new.recent == old.recent else old.recent_at or -math.inf
    is_early = 0 <= now - written_at < REFRESH_SECONDS and gist(new) == gist(old)
    is_early = is_early and new.paired == old.paired
    is_same = new.reports == old.reports and replace(new, heard_at=old.heard_at) == old
    return old if is_early or is_same else new


def usual_metric(records: Iterable[ReleaseRecord], before: str = "") -> str:
    """Return the metric that most vehicles report first. In a tie, ``before`` stays."""
    firsts = Counter(next(iter(each.metrics)) for each in records if each.metrics)
    return max((before, *firsts), key=firsts.__getitem__)


def gist(record: ReleaseRecord) -> tuple[object, ...]:
    """Return all of a record that decisions depend on."""
    window = Window.from_bytes(record.recent)
    side = window and (window.breaks("<="), window.breaks(">="))
    flags = record.is_recalled, record.is_failing, record.lacks_signal, record.is_unchecked
    waits = record.awaits_application, record.is_late, record.is_retried
    return record.state, record.is_good, *flags, *waits, side
