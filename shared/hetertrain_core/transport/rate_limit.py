"""A connection that keeps to a rate in each direction.

Frames are handed to the client, and the socket is read, only when the bytes before them have had
their time. TCP passes the limit back to the broker.
"""

import selectors
import socket
import time
from dataclasses import dataclass
from typing import Any

from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.frame_queue import FrameQueue

RECEIVE_BUFFER_BYTES = 1 << 14
"""What the kernel takes before we read it has crossed the link at full speed."""


@dataclass(slots=True)
class Airtime:
    """One direction of a link. Idle time is not saved up for a burst."""

    bits_per_second: int
    free_at: float = 0.0
    """When the next packet may pass, in monotonic seconds."""

    def use(self, num_bytes: int, now: float) -> None:
        """Account for bytes that have passed."""
        self.free_at = max(now, self.free_at) + 8 * num_bytes / self.bits_per_second


class _PacedQueue(FrameQueue):
    def __init__(self, airtime: Airtime) -> None:
        super().__init__()
        self._airtime = airtime

    def take(self) -> Outgoing | None:
        now = time.monotonic()
        item = super().take() if now >= self._airtime.free_at else None
        if item is not None:
            self._airtime.use(len(item.frame) + len(item.topic) + mqtt.FRAME_OVERHEAD_BYTES, now)
        return item


class LimitedConnection(mqtt.Connection):
    """A ``Connection`` of at most ``bits_per_second`` up, and as many down."""

    def __init__(self, bits_per_second: int, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._up, self._down = Airtime(bits_per_second), Airtime(bits_per_second)
        self._queue = _PacedQueue(self._up)

    def _serve(self) -> None:
        if (raw := self._client.socket()) is not None:
            mqtt._tcp(raw).setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        super()._serve()

    def _wait(self, selector: selectors.BaseSelector, raw: Any) -> None:
        now, before = time.monotonic(), self.bytes_down
        may_read = now >= self._down.free_at
        timeout = mqtt.POLL_SECONDS_MAX
        if not may_read:
            timeout = min(timeout, self._down.free_at - now)
        elif getattr(raw, "pending", lambda: 0)():
            timeout = 0.0
        if self._may_send():
            timeout = min(timeout, max(self._up.free_at - now, 0.0))
        events = selectors.EVENT_READ * may_read | selectors.EVENT_WRITE * self._client.want_write()
        if events:
            selector.register(raw, events)
        selector.select(timeout)
        if events:
            selector.unregister(raw)
        self._drain_wake()
        if may_read:
            self._client.loop_read()  # Neither call blocks.
        self._client.loop_write()
        self._down.use(self.bytes_down - before, time.monotonic())
