"""A connection that is used step by step, each step with a deadline: for checks of a broker."""

import queue
import time
from collections.abc import Callable
from typing import Self

from hetertrain_core.base.errors import LinkError
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.link_error import RIGHTS_ADVICE

STOP_SECONDS = 2.0


class StepwiseClient:
    """Connects when a ``with`` block begins, and disconnects when it ends."""

    def __init__(
        self,
        endpoint: mqtt.Endpoint,
        hears: tuple[str, ...],
        wait_seconds: Callable[[], float],
        will: Outgoing | None = None,
    ) -> None:
        """``wait_seconds`` returns how long the next answer may take."""
        self._events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
        self._wait_seconds = wait_seconds
        self._num_sent = 0
        self.on_event: Callable[[mqtt.Event], None] = self._events.put
        """Called in the connection's thread. Once it is replaced, the waits see no events."""
        self.connection = mqtt.Connection(endpoint, hears, self._dispatch, will)
        self.received: list[mqtt.Received] = []
        """What has arrived during the waits so far."""

    def __enter__(self) -> Self:
        """Raise a ``LinkError`` unless the connection stands with all its subscriptions."""
        self.connection.start()
        try:
            self._expect(lambda event: isinstance(event, mqtt.Connected), "CONNACK or SUBACK")
        except BaseException:
            self.connection.stop(STOP_SECONDS)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.stop(STOP_SECONDS)

    def wait(self, is_awaited: Callable[[mqtt.Event], bool]) -> mqtt.Event | None:
        """Return the first such event; None: the time is up."""
        ends_at = time.monotonic() + self._wait_seconds()
        while (left := ends_at - time.monotonic()) > 0:
            try:
                event = self._events.get(timeout=left)
            except queue.Empty:
                break
            if isinstance(event, mqtt.Received):
                self.received.append(event)
            if is_awaited(event):
                return event
        return None

    def send(self, topic: str, frame: bytes, *, retain: bool = False) -> None:
        """Publish, and wait for the PUBACK.

        Raises:
            LinkError: the broker refused, closed the connection, or did not answer.
        """
        token = self._num_sent = self._num_sent + 1
        self.connection.publish((Outgoing(topic, frame, retain, token),))
        self._expect(lambda event: event == mqtt.Delivered(token), "PUBACK")

    def has(self, frame: bytes) -> mqtt.Received | None:
        """Return the message with this content if it has arrived."""
        return next((each for each in self.received if each.frame == frame), None)

    def hear(self, frame: bytes) -> mqtt.Received | None:
        """Wait for the message with this content; None: it did not come in time.

        Raises:
            LinkError: the connection ended.
        """
        if self.has(frame) is None:
            _raise_failure(self.wait(lambda e: _is_failure(e) or self.has(frame) is not None))
        return self.has(frame)

    def _dispatch(self, event: mqtt.Event) -> None:
        self.on_event(event)

    def _expect(self, is_awaited: Callable[[mqtt.Event], bool], name: str) -> None:
        event = self.wait(lambda event: _is_failure(event) or is_awaited(event))
        if event is None:
            raise LinkError("tcp", f"no {name} came in time", "is this a broker of MQTT 5?")
        _raise_failure(event)


def _is_failure(event: mqtt.Event) -> bool:
    return isinstance(event, mqtt.Denied | mqtt.Disconnected)


def _raise_failure(event: mqtt.Event | None) -> None:
    match event:
        case mqtt.Denied(what, reason, is_fault=True):
            raise LinkError("mqtt", f"{what} failed: {reason}", "look at the broker's log")
        case mqtt.Denied(what, reason):
            raise LinkError("acl", f"{what} is refused: {reason}", RIGHTS_ADVICE, is_refusal=True)
        case mqtt.Disconnected(reason, error=error):
            reason = f"the broker closed the connection ({reason})"
            raise error or LinkError("mqtt", reason, "look at the broker's log")
