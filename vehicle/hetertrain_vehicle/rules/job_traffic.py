"""Counts one job's bytes in the month, for ``pacing.budget``, and keeps them over restarts."""

from hetertrain_core.aggregation.pacing.budget import month_of
from hetertrain_core.learning.recipe import DAY
from hetertrain_core.link.uplink.received import is_for_evaluation
from hetertrain_core.protocol.exchanges.planes import Planes
from hetertrain_core.protocol.frames import carries
from hetertrain_core.protocol.messages import Chunk
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

UNSAVED_SHARE = 0.0002
"""A power cut loses at most this share of the budget, for about 5,000 writes a month."""


class JobTraffic:
    """The count begins when an invitation names a budget, and follows the cloud's calendar."""

    def __init__(self, store: Store, job: str, link_bytes: int) -> None:
        """``link_bytes`` is what the link has counted before this job."""
        self._store, self._link_bytes = store, link_bytes
        self._note = Note[tuple[int, int, int, int]](f"traffic {job}", (0, 0, 0, 0))
        self._since, self._bytes, self.budget_bytes, self.evaluation_bytes = self._note.read(store)
        self._training_note = Note[int](f"training traffic {job}", self._bytes)
        self._training_bytes = self._training_note.read(store)
        """Of versions and updates. It has a note of its own."""
        self._new_training_bytes = 0
        """Those since the last ``count``, which may begin a month."""
        self._saved = self._since, self._bytes, self.budget_bytes
        self._month = month_of(self._since) if self._since else range(0)

    @property
    def spent(self) -> tuple[int, int] | None:
        """As in ``NodeState``."""
        return (self._since, self._bytes) if self.budget_bytes and self._since else None

    @property
    def is_mostly_overhead(self) -> bool:
        """Whether versions, updates and evaluations are less than half of this month's bytes."""
        return 2 * (self._training_bytes + self.evaluation_bytes) < self._bytes

    def on_frame(self, frame: bytes) -> None:
        """Count a received frame towards evaluation or training, if it belongs to either."""
        if self.budget_bytes and is_for_evaluation(frame):
            self.evaluation_bytes += len(frame)
        elif carries(frame, Chunk) or carries(frame, Planes):
            self.on_training(len(frame))

    def on_training(self, num_bytes: int) -> None:
        """Count the bytes of a version or an update."""
        self._new_training_bytes += num_bytes

    def count(self, link_bytes: int, wall_seconds: float | None) -> None:
        """Take the link's running total, and the cloud's time if it is known."""
        more, self._link_bytes = link_bytes - self._link_bytes, link_bytes
        if self.budget_bytes and wall_seconds and int(wall_seconds // DAY) not in self._month:
            self._since, self._bytes, self.evaluation_bytes = int(wall_seconds // DAY), 0, 0
            self._month, self._training_bytes = month_of(self._since), 0
        self._bytes += max(more, 0)
        self._training_bytes += self._new_training_bytes
        self._new_training_bytes = 0
        since, saved_bytes, budget_bytes = self._saved
        is_behind = 0 < UNSAVED_SHARE * budget_bytes < self._bytes - saved_bytes
        if is_behind or (since, budget_bytes) != (self._since, self.budget_bytes):
            self._saved = self._since, self._bytes, self.budget_bytes
            self._note.write(self._store, (*self._saved, self.evaluation_bytes))
            self._training_note.write(self._store, self._training_bytes)
