"""What an aggregator's service needs of a fence, which lets only one process speak for a job.

On one machine there is none: the lock on the job's folder does that. ``cluster.fence`` has the one
for supervisors that share no disk.
"""

from collections.abc import Callable
from typing import Protocol

from hetertrain_core.link.upstream import Link
from hetertrain_core.storage.store import Store

Newest = Callable[[], tuple[str, int]]
"""Returns run and number of the newest version that may be broadcast; any thread may call it."""


class Fence(Protocol):
    """The service's main thread calls all of it, and only ``close`` waits for a server."""

    @property
    def epoch(self) -> int:
        """Greater than that of every earlier aggregator of the job."""

    def guard(self, link: Link) -> Link:
        """Return the link for everything that nodes act on: versions, acknowledgements, orders."""

    def attach(self, store: Store, newest: Newest) -> None:
        """Publish the history in a job's store, and the models beside it. Call it before the
        store's ``start``, and again whenever the store is reopened.
        """

    def look(self) -> str:
        """Return why nothing goes out; empty: it does. Call it about twice a second.

        Raises:
            TransportError: the lease is lost, and the process must end.
        """

    def close(self) -> None:
        """After the store's ``close``: send and publish what is left, within a deadline."""
