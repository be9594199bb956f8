"""When a gateway updates its heartbeat's figures, and when its status goes to the cloud."""

from dataclasses import dataclass, replace
from math import inf

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing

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
    beat_at: float = -inf
    """The time of the last heartbeat that a status has followed."""
    said: AggregatorStatus | None = None
    _repeat_at: float = -inf

    @property
    def due_at(self) -> float:
        """The earliest time at which to count again."""
        return self.counted_at + FIGURES_SECONDS

    def status_news(self, status: AggregatorStatus | None, now: float) -> tuple[Outgoing, ...]:
        """Return the status to send with a heartbeat, unless the cloud knows it."""
        if status is None:
            return ()
        said = replace(status, elapsed_seconds=0.0)
        if said == self.said and now < self._repeat_at:
            return ()
        self.said, self._repeat_at = said, now + REPEAT_SECONDS
        return (Outgoing(topics.status(status.job, status.cell), pack(status)),)
