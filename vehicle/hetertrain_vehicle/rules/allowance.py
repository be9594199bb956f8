"""Spreads one monthly budget of bytes over the days of the month.

Each day adds an equal share at midnight, whether the vehicle is on or not. One step a day, rather
than a steady trickle, keeps a vehicle from paying for a new model every few seconds of training.

A pause discards a model that is half received, and a model is wasted unless an update follows. So
work that began within the allowance may borrow from the next days, but never from the reserve.
"""

from calendar import monthrange
from dataclasses import dataclass
from datetime import date

RESERVE_SHARE = 0.1
BORROWED_MODELS_MAX = 3
"""A model to train, one to evaluate, and the versions that arrive meanwhile."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfers:
    """What training is moving over the link at present."""

    num_updates: int = 0
    """Made since the agent's start."""
    update_bytes: int = 0
    """Of the update under way; 0: none."""
    model_bytes: int = 0
    """Of the model that the vehicle holds; 0: none."""
    awaited_bytes: int = 0
    """Still to come of the versions that are arriving."""


class Allowance:
    """Decides whether one budget lets the vehicle train."""

    def __init__(self, megabytes: float, reserve_share: float, links: str) -> None:
        """``links``: what messages call the links that it covers."""
        self._name = f"this month's {megabytes:g} MB over {links}"
        self._training_bytes = megabytes * 1e6 * (1 - reserve_share)
        self._update_bytes = self._model_bytes = 0
        """The largest seen so far."""
        self._num_updates: int | None = None
        """When the vehicle was last within its allowance; None: it has no work to finish."""
        self._pause: tuple[date | None, str] = (None, "")

    def refusal(self, used_bytes: int, today: date | None, transfers: Transfers) -> str:
        """Say why training pauses for the rest of ``today``; empty: it does not. Without a date,
        only the reserve is kept.
        """
        self._update_bytes = max(self._update_bytes, transfers.update_bytes)
        self._model_bytes = max(self._model_bytes, transfers.model_bytes, transfers.awaited_bytes)
        day, reason = self._pause
        if day != today or not reason:
            reason = self._reserve_refusal(used_bytes, transfers.awaited_bytes)
            if not reason and today is not None:
                reason = self._pace_refusal(used_bytes, today, transfers)
            self._pause = today, reason
        if reason:
            self._num_updates = None
        return reason

    def _reserve_refusal(self, used_bytes: int, awaited_bytes: int) -> str:
        # An update is sent even during a pause, so there must be room before it is made.
        room = self._training_bytes - used_bytes - self._update_bytes
        if room <= 0:
            return f"the rest of {self._name} is reserved for releases and rollbacks"
        if awaited_bytes > room:
            return f"the model is larger than what {self._name} leave for training"
        return ""

    def _pace_refusal(self, used_bytes: int, today: date, transfers: Transfers) -> str:
        day_bytes = self._training_bytes / monthrange(today.year, today.month)[1]
        borrowed = used_bytes - today.day * day_bytes
        if borrowed < 0:
            self._num_updates = transfers.num_updates
            return ""
        if self._num_updates is not None and borrowed < BORROWED_MODELS_MAX * self._model_bytes:
            if transfers.awaited_bytes:
                self._num_updates = transfers.num_updates
            if transfers.num_updates == self._num_updates:
                return ""
        return (
            f"today's share of {self._name} is spent; training resumes on day "
            f"{int(used_bytes / day_bytes) + 1} of the month at the earliest"
        )
