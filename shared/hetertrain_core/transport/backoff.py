"""How long to wait before the next try to connect: longer after each failure, with jitter."""

import random
from math import inf

from hetertrain_core.base.retry import retry_seconds

FAILED_SECONDS_MIN = 0.2
FAILED_SECONDS_MAX = 30.0
PROMPT_SECONDS_MAX = 3.0
"""For the few connections that a whole job waits for, while the broker is away."""
SETTLED_SECONDS = 5.0
"""A connection that ends sooner counts as a failure, so that the waits keep growing."""
REFUSED_SECONDS_MIN = 5.0
REFUSED_SECONDS_MAX = 7200.0
"""Whoever is refused for good reason, as with a revoked credential, asks ever less often: with the
jitter, once in an hour or two.
"""


class Backoff:
    """What became of the connections so far."""

    def __init__(self, *, is_prompt: bool = False) -> None:
        """Begin without any."""
        self._is_prompt = is_prompt
        self._num_failed = 0
        self._num_refused = 0
        self._num_short = 0
        """Connections in a row that stood, and ended before they had settled."""
        self._was_accepted = self._stood = False

    def accepted(self) -> None:
        """The broker has taken our credential."""
        self._was_accepted = True

    def refused(self) -> None:
        """Our credential is not good for anything there."""
        self._num_refused += 1

    def forget_refusals(self) -> None:
        """Another broker is worth trying, which has not refused us."""
        self._num_refused = 0

    def stands(self) -> None:
        """All that we need of the broker is there."""
        self._num_refused, self._stood = 0, True

    def broke(self, return_seconds: float = 0.0, stood_seconds: float = inf) -> float:
        """Note that there is no connection; return how many seconds to wait. One that there was may
        have broken for a whole fleet, which comes back within ``return_seconds``, at random.
        ``stood_seconds`` is the time since ``stands``.
        """
        if self._stood:
            is_short = stood_seconds < SETTLED_SECONDS
            self._num_failed = self._num_short if is_short else 0
            self._num_short = self._num_short + 1 if is_short else 0
            self._stood = False
        was_accepted, self._was_accepted = self._was_accepted, False
        self._num_failed += 1
        ceiling = seconds_max(self._num_failed, self._num_refused)
        if self._is_prompt and not (was_accepted or self._num_refused):
            ceiling = min(ceiling, PROMPT_SECONDS_MAX)
        jitter = random.uniform(0.5, 1.0)  # noqa: S311  # spreads reconnects, guards nothing
        spread = random.uniform(0.0, return_seconds if was_accepted else 0.0)  # noqa: S311
        return max(ceiling * jitter, spread)


def seconds_max(num_failed: int, num_refused: int) -> float:
    """Return how long to wait at most before the next try, after so many that failed in a row."""
    if num_refused:
        return retry_seconds(num_refused, REFUSED_SECONDS_MIN, REFUSED_SECONDS_MAX, factor=4.0)
    return retry_seconds(num_failed, 2 * FAILED_SECONDS_MIN, FAILED_SECONDS_MAX)
