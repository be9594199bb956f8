"""How long to leave something alone that keeps failing."""

from dataclasses import dataclass, field

RETRY_SECONDS_MAX = 60.0
SETTLED_SECONDS = 60.0
"""What worked for this long fails for the first time again."""


def retry_seconds(
    num_failed: int, seconds_min: float, seconds_max: float, *, factor: float = 2.0
) -> float:
    """Return the pause after ``num_failed`` failures in a row, which must be at least one.

    The first pause is ``seconds_min``, and each further one is ``factor`` times as long, up to
    ``seconds_max``.
    """
    return min(seconds_min * factor ** min(num_failed - 1, 64), seconds_max)  # Never overflows.


@dataclass(slots=True)
class RetryDelay:
    """The pause before the next try: twice as long after each failure in a row."""

    seconds_min: float = 1.0
    seconds: float = 0.0
    """The last pause; 0: nothing has failed."""
    seconds_max: float = field(default=RETRY_SECONDS_MAX, kw_only=True)
    _num_failed: int = 0

    def failed(self, worked_seconds: float = 0.0) -> float:
        """Return the pause after a failure; ``worked_seconds``: how long all was well before."""
        self._num_failed = 1 if worked_seconds > SETTLED_SECONDS else self._num_failed + 1
        self.seconds = retry_seconds(self._num_failed, self.seconds_min, self.seconds_max)
        return self.seconds

    def reset(self) -> None:
        """Forget the failures, so that the next pause is the shortest."""
        self._num_failed, self.seconds = 0, 0.0
