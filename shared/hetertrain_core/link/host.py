"""What a node's loop takes from the computer that it runs on: time, events, links and threads.

The agent, the gateway and the cell get a ``Host`` as an argument. A subclass runs them unchanged
in one thread and in virtual time.
"""

import time
from collections.abc import Callable
from datetime import datetime
from typing import Any

from hetertrain_core.base.local_time import local_now
from hetertrain_core.link.service import Mailbox, first_number
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.storage.writer import Done, Writer, WriterThreads
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.rate_limit import LimitedConnection


class Host:
    """The real computer. It has no state, and any thread may use it."""

    def monotonic(self) -> float:
        """Return the time in seconds, on a clock that never goes back."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Wait without taking events."""
        time.sleep(seconds)

    def wall_seconds(self) -> float:
        """Return the time in seconds since 1970."""
        return time.time()

    def local_now(self) -> datetime:
        """Return the owner's date and time of day."""
        return local_now()

    def first_number(self) -> int:
        """Return the first sequence number of a node that has nothing on its disk."""
        return first_number()

    def new_mailbox(self) -> Mailbox[Any]:
        """Return an empty mailbox whose deadlines are times of ``monotonic``."""
        return Mailbox()

    def new_writer(self, put: Callable[[Done], None]) -> Writer | None:
        """Return a store's writer, which reports to ``put``, or None if the loop writes itself."""
        return WriterThreads(put)

    def new_connection(
        self,
        endpoint: mqtt.Endpoint,
        subscriptions: tuple[str, ...],
        on_event: Callable[[mqtt.Event], None],
        *,
        will: Outgoing | None = None,
        claim: mqtt.InstanceGuard | None = None,
        bits_per_second: int | None = None,
    ) -> mqtt.Connection:
        """Return a connection that has not started. ``bits_per_second`` limits each direction."""
        if bits_per_second is None:
            return mqtt.Connection(endpoint, subscriptions, on_event, will, claim)
        return LimitedConnection(bits_per_second, endpoint, subscriptions, on_event, will, claim)


REAL_HOST = Host()
