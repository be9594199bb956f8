"""Whether a fleet is together, which neither a short outage nor a chance meeting changes."""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.learning.recipe import DAY, Schedule


@dataclass(slots=True)
class Meeting:
    """One aggregator's view of its fleet. Times are seconds of any monotonic clock."""

    is_together: bool = False
    confirmed_at: float | None = None
    """When a fleet that is usually apart will have met for long enough; None: it does not meet."""
    _together_until: float = -inf
    _apart_days: set[int] = field(default_factory=set)
    """Up to ``apart_days`` days on which nodes have worked since the fleet was last together."""

    def on_work(self, at: float, rules: Schedule) -> None:
        """Note that a node has worked at this time."""
        if len(self._apart_days) < rules.apart_days:
            self._apart_days.add(int(at // DAY))

    def judge(
        self, now: float, rules: Schedule, *, are_enough: bool, is_alone: bool, is_told_so: bool
    ) -> None:
        """Update ``is_together``.

        Args:
            now: the present time.
            rules: the job's schedule.
            are_enough: most of the fleet can train continuously now.
            is_alone: the fleet has only one node.
            is_told_so: the cloud has told this gateway that the whole fleet is together.
        """
        if not are_enough or is_alone or len(self._apart_days) < rules.apart_days:
            self.confirmed_at = None
        elif self.confirmed_at is None:
            self.confirmed_at = now + rules.meeting_seconds
        has_met = are_enough and (self.confirmed_at is None or now >= self.confirmed_at)
        if has_met and not is_alone:
            self._together_until = inf
        else:
            self._together_until = min(self._together_until, now + rules.outage_seconds)
        self.is_together = has_met or is_told_so or now < self._together_until
        if self.is_together:
            self._apart_days.clear()

    def changes_at(self, now: float) -> float:
        """Return when to ``judge`` again, if no node comes or goes."""
        times = self._together_until, self.confirmed_at
        return min((at for at in times if at is not None and at > now), default=inf)
