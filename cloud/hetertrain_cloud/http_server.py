"""uvicorn's HTTP protocol with limits on a request's head, which arrives before any login.

uvicorn's default parser buffers a head of any size, and neither of its parsers has a deadline.
"""

import asyncio
import json
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from hetertrain_core.transport.http.http_limits import HEAD_BYTES_MAX, HEAD_SECONDS


class _BoundedProtocol(H11Protocol):
    _head_bytes = 0
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expect_head()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        self._expect_head()
        super().on_response_complete()

    def data_received(self, data: bytes) -> None:
        if self.conn.their_state is h11.IDLE:
            room = HEAD_BYTES_MAX - self._head_bytes
            self._head_bytes += len(data)
            if len(data) >= room > 0:
                super().data_received(data[:room])
                data = data[room:]
                if self.conn.their_state is h11.IDLE:
                    self._refuse_head()
        # A WebSocket's protocol takes the connection over, and removes this one from the set.
        if data and self in self.connections and not self.transport.is_closing():
            super().data_received(data)

    def _expect_head(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._head_bytes = 0
        self._deadline = self.loop.call_later(HEAD_SECONDS, self._close_if_idle)

    def _close_if_idle(self) -> None:
        """This also ends a caller who goes on sending a body that was refused."""
        if self in self.connections and (self.cycle is None or self.cycle.response_complete):
            self.transport.close()

    def _refuse_head(self) -> None:
        title = "Request Header Fields Too Large"
        detail = f"a request's line and headers have at most {HEAD_BYTES_MAX} bytes"
        body = json.dumps(
            {"title": title, "status": 431, "code": "headers_too_large", "detail": detail}
        )
        self.transport.write(
            f"HTTP/1.1 431 {title}\r\ncontent-type: application/problem+json\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n{body}".encode()
        )
        self.transport.close()


BOUNDED: dict[str, Any] = {
    "http": _BoundedProtocol,
    "h11_max_incomplete_event_size": HEAD_BYTES_MAX,
}
"""Arguments of ``uvicorn.Config``."""
