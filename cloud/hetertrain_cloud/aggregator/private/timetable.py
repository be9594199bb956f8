"""A private job's clock: when it invites vehicles, its deadline, and when a batch is overdue.

It counts only the time in which the job's aggregator runs and may invite, so no pause ends a job.
"""

from math import inf

from hetertrain_cloud.schemas.options.job_options import DEADLINE_DAYS
from hetertrain_core.aggregation.pacing.turns import STUCK_SECONDS
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

DAY_SECONDS = 86_400.0
PATIENCE_SECONDS_MAX = DAY_SECONDS / 2
SAVE_SECONDS = 600.0
"""A crash puts the deadline off by this much at most."""
_NOTE = Note[tuple[float, float, bool] | None]("privacy clock", None)


class Timetable:
    """Times are seconds of the driver's monotonic clock."""

    def __init__(self, store: Store, days: float | None, batches: int, *, is_new: bool) -> None:
        """``days``: the job's ``deadline_days``. Without them, a job gets the default only if it
        ``is_new`` when it first has a clock: one that began without a deadline keeps none.
        """
        self._store = store
        self._ran, self._batch_began, self._has_default = _NOTE.read(store) or (0.0, 0.0, is_new)
        """The job's clock at this start and when the open batch began, in seconds, and whether
        the job gets the default deadline."""
        days = days or (DEADLINE_DAYS if self._has_default else None)
        self.seconds = inf if days is None else days * DAY_SECONDS
        """How long the job may run."""
        self._patience = min(self.seconds / batches, PATIENCE_SECONDS_MAX)
        self._origin = self.wakes_at = inf
        """When the job would have begun, had it run without a break; when to ``save``."""
        self.opens_at = -inf
        """When invitations begin, and the clock with them."""

    def start(self, now: float, wait_seconds: float = 0.0) -> None:
        """Let the clock run, after ``wait_seconds`` if they are positive."""
        self.opens_at = now + max(0.0, wait_seconds)
        self._origin = self.opens_at - self._ran
        self.save(now)

    @property
    def ends_at(self) -> float:
        """The deadline; infinite: there is none."""
        return self._origin + self.seconds

    @property
    def closes_at(self) -> float:
        """When invitations stop, so that the reports that are paid for arrive in time."""
        return self.ends_at - min(STUCK_SECONDS, self.seconds / 20)

    def is_open(self, now: float) -> bool:
        """Tell whether vehicles may be invited."""
        return self.opens_at <= now < self.closes_at

    @property
    def overdue_at(self) -> float:
        """When the open batch has had its share of the time."""
        return self._origin + self._batch_began + self._patience

    def periods(self, now: float) -> int:
        """Return how many batches' shares of the time have passed."""
        return int(self._elapsed(now) / self._patience)

    def share_left(self, now: float) -> float:
        """Return the share of the job's time that is left; 1 without a deadline."""
        return 1 - self._elapsed(now) / self.seconds

    def begin_batch(self, now: float) -> None:
        """Give the open batch its share of the time, from now."""
        self._batch_began = self._elapsed(now)
        self.save(now)

    def save(self, now: float) -> None:
        """Note how long the job has run, if the clock runs."""
        if self._origin < inf:
            _NOTE.write(self._store, (self._elapsed(now), self._batch_began, self._has_default))
            times = now + SAVE_SECONDS, self.opens_at, self.overdue_at, self.closes_at, self.ends_at
            self.wakes_at = min(each for each in times if each > now)

    def _elapsed(self, now: float) -> float:
        return max(now, self.opens_at) - self._origin


def time_text(seconds: float) -> str:
    """Write a duration in the largest unit of which it has two."""
    for unit, length in (("days", DAY_SECONDS), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
