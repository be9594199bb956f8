"""When a gateway updates its heartbeat's figures, and when its status goes to the cloud."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from hetertrain.core.frames import pack
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.reports import AggregatorStatus

FIGURES_SECONDS = 1.0
"""The figures are counted at most this often, because that walks over the whole cell."""
REPEAT_SECONDS = 900.0
"""An unchanged status is repeated this often, for a control plane that has restarted."""


@dataclass(slots=True)
class Reporting:
    """One gateway's schedule. Without events, it never asks to be woken."""

    has_changed: bool = True
    """Whether anything has happened since the figures were counted."""
    counted_at: float = -inf
    _beat_at: float = -inf
    _said: AggregatorStatus | None = None
    _repeat_at: float = -inf

    @property
    def due_at(self) -> float:
        """The earliest time at which to count again."""
        return self.counted_at + FIGURES_SECONDS

    def connected(self) -> None:
        """Start a new connection, on which the status is sent again."""
        self._said = None

    def has_beaten(self, beat_at: float) -> bool:
        """Tell whether the heartbeat of this time is new since the last call."""
        before, self._beat_at = self._beat_at, beat_at
        return beat_at != before

    def status_news(self, status: AggregatorStatus | None, now: float) -> tuple[Outgoing, ...]:
        """Return the status to send with a heartbeat, unless the cloud knows it."""
        if status is None:
            return ()
        said = replace(status, elapsed_seconds=0.0)
        if said == self._said and now < self._repeat_at:
            return ()
        self._said, self._repeat_at = said, now + REPEAT_SECONDS
        return (Outgoing(topics.status(status.job, status.cell), pack(status)),)
