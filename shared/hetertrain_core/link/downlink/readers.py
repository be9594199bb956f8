"""Which version of the codec the nodes of a tier can read."""

from __future__ import annotations

from dataclasses import dataclass, field

ABSENT_SECONDS = 3 * 86_400.0
"""Such a node still counts for so long after it was last heard. A parked one then finds
differences that it can read, and needs no whole model for each trip."""


@dataclass(slots=True)
class Readers:
    """The nodes that read only version 1, as the protocol permits. A broadcast has to suit them."""

    _heard_at: dict[str, float] = field(default_factory=dict)
    """When each was last heard, the earliest first."""

    @property
    def are_current(self) -> bool:
        """Whether there are none."""
        return not self._heard_at

    def add(self, node: str, now: float) -> None:
        """Note that such a node was heard; call ``forget`` first."""
        self._heard_at[node] = now

    def forget(self, node: str, now: float) -> None:
        """Forget a node, and all that have been absent for long."""
        self._heard_at.pop(node, None)
        while (
            self._heard_at
            and self._heard_at[first := next(iter(self._heard_at))] < now - ABSENT_SECONDS
        ):
            del self._heard_at[first]
