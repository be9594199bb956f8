"""Which version of the codec the nodes of a tier can read."""

from __future__ import annotations

from dataclasses import dataclass, field

ABSENT_SECONDS = 3 * 86_400.0
"""An older node still counts for so long after it was last heard. A parked one then finds
differences that it can read, and needs no whole model for each trip."""


@dataclass(slots=True)
class Readers:
    """The nodes that read only version 1. A broadcast has to suit them."""

    _older: dict[str, float] = field(default_factory=dict)
    """When each was last heard, the earliest first."""

    @property
    def are_current(self) -> bool:
        """Whether there are none."""
        return not self._older

    def add_older(self, node: str, now: float) -> None:
        """Note that such a node was heard; call ``forget`` first."""
        self._older[node] = now

    def forget(self, node: str, now: float) -> None:
        """Forget a node, and all that have been absent for long."""
        self._older.pop(node, None)
        while self._older and self._older[first := next(iter(self._older))] < now - ABSENT_SECONDS:
            del self._older[first]
