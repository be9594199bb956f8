"""A link that sends a frame only after a conditional write that began after the frame was queued.

One write covers all frames that have gathered, in their order. While the database does not answer,
frames wait, and after ``HOLD_SECONDS`` new ones are dropped as on a broken connection: nodes repeat
their updates, and ask for the versions that they have missed.
"""

import threading
import time
from collections.abc import Callable

from hetertrain_cloud.cluster.lease import LEASE_SECONDS, LeaseError
from hetertrain_cloud.cluster.publisher import reason_of
from hetertrain_core.link.upstream import Link
from hetertrain_core.protocol.link_events import Outgoing

RENEW_SECONDS = 1.0
"""An idle aggregator, too, learns this soon that it has lost the lease."""
GATHER_SECONDS = 0.02
"""Between two writes, so that a busy job makes at most 50 a second."""
HOLD_SECONDS = 10.0
GIVE_UP_SECONDS = 30.0
"""Without a confirmation for this long the job may have moved, and our status would mislead."""


class FencedLink:
    """The driver's thread queues; ``run`` confirms and sends, in a thread of its own."""

    def __init__(
        self, link: Link, confirm: Callable[[], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._link, self._confirm, self._clock = link, confirm, clock
        self._changed = threading.Condition()
        self._held: list[Outgoing] = []
        self._confirmed_at = clock()
        self._failure = ""
        self._lost: LeaseError | None = None
        self._is_closing = False

    @property
    def bytes_up(self) -> int:
        """Bytes that left this end."""
        return self._link.bytes_up

    @property
    def bytes_down(self) -> int:
        """Bytes that reached this end."""
        return self._link.bytes_down

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Subscribe to these topics and no others."""
        self._link.resubscribe(subscriptions)

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames; never blocks."""
        if outgoing and self._lost is None and self._clock() < self._confirmed_at + HOLD_SECONDS:
            with self._changed:
                self._held += outgoing
                self._changed.notify()

    def look(self) -> str:
        """Return why frames wait; empty: they do not.

        Raises:
            LeaseError: the lease is lost, or has not been confirmed for ``GIVE_UP_SECONDS``.
        """
        if self._lost is not None:
            raise self._lost
        seconds = self._clock() - self._confirmed_at
        if seconds < LEASE_SECONDS:
            return ""
        text = f"the database has not confirmed the lease for {seconds:.0f} s"
        text += f": {self._failure}" if self._failure else ""
        if seconds > GIVE_UP_SECONDS:
            raise LeaseError(text)
        return text

    def close(self) -> None:
        """Let ``run`` end after one more attempt."""
        with self._changed:
            self._is_closing = True
            self._changed.notify()

    def run(self) -> None:
        """Send until ``close``, or until the lease is lost."""
        is_last = False
        while not is_last and self._lost is None:
            with self._changed:
                self._changed.wait_for(lambda: self._held or self._is_closing, RENEW_SECONDS)
                is_last = self._is_closing
            is_sent = self.send()
            time.sleep(GATHER_SECONDS if is_sent or is_last else RENEW_SECONDS / 2)

    def send(self) -> bool:
        """Confirm the lease, and send what was queued before; False: that still waits."""
        with self._changed:
            num_frames, began_at = len(self._held), self._clock()
        try:
            self._confirm()
        except LeaseError as error:
            self._lost = error
            return False
        except Exception as error:  # whatever a database's driver raises, nothing is confirmed
            self._failure = reason_of(error)
            return False
        self._failure = ""
        with self._changed:
            if self._clock() > began_at + LEASE_SECONDS:
                return False  # We may have been paused since the write, and replaced.
            frames, self._held = self._held[:num_frames], self._held[num_frames:]
            self._confirmed_at = began_at
            self._link.publish(tuple(frames))
        return True
