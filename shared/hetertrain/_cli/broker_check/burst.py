"""Sends one bounded burst of numbered messages through a broker, and records what happens."""

import secrets
import statistics
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from math import ceil

from hetertrain._cli.broker_check.demand import Rate
from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt

BACKLOG_SECONDS = 2.0
"""A broker must queue this much of a connection's traffic. A burst never gets further ahead of its
receivers, so a slow checking machine cannot overflow a queue that is large enough."""
QUIET_SECONDS = 1.0
"""How long a missing message may follow a later one, since some brokers do not keep the order."""
UNACKNOWLEDGED_MAX = 2 * mqtt.INFLIGHT_MAX
"""The limit for each sender, whose own queue would otherwise drop messages."""
MARKERS_MAX = 5
TICK_SECONDS = 0.01
LAG_SECONDS_MIN, LAG_SHARE = 0.25, 0.05
"""A burst may fall behind by this time, or by this share of its duration if that is more."""
_NUMBER_BYTES = 4
_MARKER = b"end"


@dataclass(frozen=True, slots=True)
class Load:
    """Messages of one size, spread evenly over a time."""

    count: int
    message_bytes: int
    seconds: float

    @property
    def num_bytes(self) -> int:
        """The sum of all payloads."""
        return self.count * self.message_bytes

    @property
    def rate(self) -> Rate:
        """The rate at which the messages are due."""
        return Rate(self.count, self.num_bytes) * (1 / self.seconds)


@dataclass(slots=True)
class BurstRecord:
    """What happened to a burst. Times are in seconds since its start."""

    load: Load
    arrivals: dict[int, float] = field(default_factory=dict)
    """When each message first arrived, by its number."""
    num_sent: int = 0
    num_unanswered: int = 0
    """Messages without a PUBACK, although a later one of their connection got its own."""
    num_lost: int = 0
    """Acknowledged messages that did not arrive, although a later message did."""
    failure: mqtt.Denied | mqtt.Disconnected | None = None
    stalled_seconds: float = 0.0
    """The longest time for which this machine did not run the sending loop."""
    seconds: float = 0.0

    @property
    def lag_seconds(self) -> float:
        """How much longer the last tenth of the messages took than the fastest message did.

        A constant delay, such as a long round trip, does not count.
        """
        count, interval = self.load.count, self.load.seconds / self.load.count
        delays = [self.arrivals.get(n, self.seconds) - n * interval for n in range(count)]
        return statistics.median(delays[-ceil(count / 10) :]) - min(delays)

    @property
    def is_complete(self) -> bool:
        """Whether every message arrived."""
        return len(self.arrivals) == self.load.count

    @property
    def has_kept_up(self) -> bool:
        """Whether every message arrived, and no backlog built up."""
        allowed = max(LAG_SECONDS_MIN, LAG_SHARE * self.load.seconds)
        return self.is_complete and self.lag_seconds <= allowed

    @property
    def achieved(self) -> Rate:
        """The rate of arrivals in the second half of the time, when an allowance is used up."""
        half = max((self.seconds - min(self.arrivals.values(), default=0.0)) / 2, TICK_SECONDS)
        count = sum(at >= self.seconds - half for at in self.arrivals.values())
        return Rate(count, count * self.load.message_bytes) * (1 / half)


class Burst:
    """One burst. It takes over its clients' events, and closes their connections at its end."""

    def __init__(
        self, load: Load, senders: Sequence[StepwiseClient], receivers: dict[str, StepwiseClient]
    ) -> None:
        """Spread ``load`` over connected clients; ``receivers`` are keyed by their topics."""
        self._load, self._senders, self._topics = load, senders, list(receivers)
        self._receivers = receivers
        self._filler = secrets.token_bytes(load.message_bytes - _NUMBER_BYTES)
        self._record = BurstRecord(load)
        self._unacknowledged: list[set[int]] = [set() for _ in senders]
        self._newest_acknowledged = [-1] * len(senders)
        self._marked: set[str] = set()
        """The topics on which a marker has arrived since the last message of the burst did."""
        self._num_markers = 0
        self._lock, self._may_read = threading.Lock(), threading.Event()
        self._is_over = False
        self._began_at = self._moved_at = time.monotonic()

    def run(
        self, seconds_max: float, round_trip_seconds: float, *, pauses: bool = False
    ) -> BurstRecord:
        """Send until the outcome is known, or for ``seconds_max`` at most.

        With ``pauses``, the receivers read nothing until the broker has acknowledged everything.
        """
        for client in self._senders:
            client.on_event = self._note
        for client in self._receivers.values():
            client.on_event = partial(self._read, seconds_max)
        record = self._record
        ahead = ceil(self._load.rate.messages * (BACKLOG_SECONDS + round_trip_seconds))
        try:
            while not self._is_over:
                with self._lock:
                    elapsed = time.monotonic() - self._began_at
                    record.stalled_seconds = max(record.stalled_seconds, elapsed - record.seconds)
                    record.seconds = elapsed
                    limit = min(self._load.count, len(record.arrivals) + ahead)
                    self._send(min(limit, int(elapsed * self._load.rate.messages) + 1))
                    is_waiting = record.num_sent == limit and not any(self._unacknowledged)
                    if is_waiting or not pauses:
                        self._may_read.set()
                    if is_waiting:
                        self._look_for_loss(QUIET_SECONDS + round_trip_seconds)
                    is_decided = record.is_complete or record.failure or record.num_lost
                    self._is_over = bool(is_decided) or elapsed >= seconds_max
                time.sleep(TICK_SECONDS)
        finally:
            self._may_read.set()
            for client in (*self._senders, *self._receivers.values()):
                client.connection.abort()  # A graceful stop would send what is still queued.
        record.num_unanswered = self._count_unanswered()
        return record

    def _send(self, until: int) -> None:
        for number in range(self._record.num_sent, until):
            lane = number % len(self._senders)
            if len(self._unacknowledged[lane]) >= UNACKNOWLEDGED_MAX:
                return
            self._unacknowledged[lane].add(number)
            topic = self._topics[number % len(self._topics)]
            frame = number.to_bytes(_NUMBER_BYTES) + self._filler
            self._senders[lane].connection.publish((Outgoing(topic, frame, token=number),))
            self._record.num_sent += 1

    def _look_for_loss(self, quiet_seconds: float) -> None:
        """Tell loss from delay: a marker would wait behind messages that are only late."""
        if time.monotonic() < self._moved_at + quiet_seconds:
            return
        self._moved_at = time.monotonic()
        if len(self._marked) == len(self._topics):
            self._record.num_lost = self._record.num_sent - len(self._record.arrivals)
        elif self._num_markers < MARKERS_MAX:
            self._num_markers += 1
            self._senders[0].connection.publish(tuple(Outgoing(t, _MARKER) for t in self._topics))

    def _count_unanswered(self) -> int:
        lanes = zip(self._unacknowledged, self._newest_acknowledged, strict=True)
        overtaken = {number for waiting, newest in lanes for number in waiting if number < newest}
        return len(overtaken - self._record.arrivals.keys())

    def _read(self, seconds_max: float, event: mqtt.Event) -> None:
        # This blocks the connection's thread, so the broker sees a subscriber that is busy.
        self._may_read.wait(seconds_max)
        self._note(event)

    def _note(self, event: mqtt.Event) -> None:
        with self._lock:
            if self._is_over:
                return
            self._moved_at = time.monotonic()
            match event:
                case mqtt.Received(topic, frame) if frame == _MARKER:
                    self._marked.add(topic)
                case mqtt.Received(_, frame) if frame[_NUMBER_BYTES:] == self._filler:
                    number = int.from_bytes(frame[:_NUMBER_BYTES])
                    self._record.arrivals.setdefault(number, self._moved_at - self._began_at)
                    self._marked.clear()
                case mqtt.Delivered(number):
                    lane = number % len(self._senders)
                    self._unacknowledged[lane].discard(number)
                    self._newest_acknowledged[lane] = number
                case mqtt.Denied() | mqtt.Disconnected():
                    self._record.failure = self._record.failure or event
