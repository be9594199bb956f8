"""Virtual time and a virtual network: links that are slow, lose, repeat, reorder and break, and one
broker between them.

It stands where ``transport.mqtt`` and a real broker stand. What it keeps of MQTT is what the parts
rely on and suffer from: at-least-once delivery in order while a connection stands, sessions that
end with it, a bounded queue that drops silently beyond it, retained messages, last wills, and an
acknowledgement that means no more than that the broker has the frame.
"""

import hashlib
import heapq
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count, filterfalse

from hetertrain_core.protocol.exchanges.files import FileChunk
from hetertrain_core.protocol.frames import HEAD, KINDS, MAGIC
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Chunk
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.mqtt import FRAME_OVERHEAD_BYTES

BROKER_QUEUE_MAX = 1000
"""Messages that the broker keeps for one client; Mosquitto's default."""
REORDER_SECONDS = 0.5
KILL_SECONDS = 0.1
"""The system closes the socket of a process that is killed."""
WILL_SECONDS = 45.0
"""A broker notices a dead connection after one and a half keepalives."""


@dataclass(slots=True)
class Clock:
    """Virtual seconds, and what is to happen when."""

    now: float = 0.0
    _heap: list[tuple[float, int, Callable[[], None]]] = field(default_factory=list)
    _count: int = 0

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Have ``action`` called at ``time``, never before now; equal times in order of asking."""
        self._count += 1
        heapq.heappush(self._heap, (max(time, self.now), self._count, action))

    def step(self, until: float) -> bool:
        """Do the next thing; False where there is none before ``until``."""
        if not self._heap or self._heap[0][0] > until:
            self.now = max(self.now, until)
            return False
        self.now, _, action = heapq.heappop(self._heap)
        action()
        return True

    def skip(self, seconds: float) -> None:
        """Let time pass as if all machines were suspended: what falls due meanwhile is late."""
        self.now += seconds
        self._heap = [(max(time, self.now), order, action) for time, order, action in self._heap]
        heapq.heapify(self._heap)


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkShape:
    """How a link behaves, in each direction alike."""

    rate_bits_per_second: float
    latency_seconds: float = 0.02
    loss: float = 0.0
    """Probability that the broker acknowledges a frame and then drops it."""
    duplication: float = 0.0
    reordering: float = 0.0
    """Probability that a frame is delayed past those behind it."""


def _numbers_in(frame: bytes) -> int:
    """Count the bytes of a frame that are a model's or an update's numbers, not heads: a larger
    model has more of these. The first chunk of a content begins with the content's own head.
    """
    _, _, kind, header_bytes, payload_bytes, _ = HEAD.unpack_from(frame)
    if issubclass(KINDS[kind], FileChunk):  # A candidate for evaluation.
        return int(payload_bytes)
    if KINDS[kind] is not Chunk:
        return 0
    inner = memoryview(frame)[HEAD.size + header_bytes :]
    if bytes(inner[:2]) != MAGIC or len(inner) < HEAD.size:
        return int(payload_bytes)
    return max(0, int(payload_bytes) - HEAD.size - int(HEAD.unpack_from(inner)[3]))


class _Pipe:
    """One direction of a link: frames leave one after the other at the link's rate."""

    def __init__(self, broker: VirtualBroker, shape: LinkShape, limit: int) -> None:
        self.is_open = False
        self.bytes_sent = 0
        self.queue: deque[tuple[float, Callable[[bool], None]]] = deque()
        self._broker, self._clock, self._shape = broker, broker.clock, shape
        self._limit = limit
        self._epoch = 0
        self._is_busy = False

    def send(self, frame: bytes, arrive: Callable[[bool], None]) -> None:
        """Queue a frame; ``arrive`` hears at the other end whether it is a repetition."""
        if len(self.queue) >= self._limit:
            return
        share = _numbers_in(frame)
        num_bytes = len(frame) + FRAME_OVERHEAD_BYTES + (self._broker.scale - 1) * share
        self.queue.append((num_bytes, arrive))
        self._pump()

    def open(self) -> None:
        self.is_open = True
        self._pump()

    def close(self) -> None:
        """Break: what was under way is sent again once the pipe is open."""
        self.is_open = self._is_busy = False
        self._epoch += 1

    def clear(self) -> None:
        self.queue.clear()

    def _pump(self) -> None:
        if not self.is_open or self._is_busy or not self.queue:
            return
        self._is_busy = True
        num_bytes, _ = self.queue[0]
        epoch = self._epoch
        seconds = num_bytes * 8 / self._shape.rate_bits_per_second
        self._clock.at(self._clock.now + seconds, lambda: self._sent(epoch))

    def _sent(self, epoch: int) -> None:
        if epoch != self._epoch or not self.queue:
            return
        num_bytes, arrive = self.queue.popleft()
        self.bytes_sent += int(num_bytes)
        self._is_busy = False
        self._pump()
        shape, rng = self._shape, self._broker.rng
        at = self._clock.now + shape.latency_seconds
        if self._broker.is_calm:
            self._clock.at(at, lambda: arrive(False))
            return
        if shape.loss and rng.random() < shape.loss:
            self._clock.at(at, lambda: arrive(True))
            return
        if shape.reordering and rng.random() < shape.reordering:
            at += rng.random() * REORDER_SECONDS
        self._clock.at(at, lambda: arrive(False))
        if shape.duplication and rng.random() < shape.duplication:
            later = at + rng.random() * REORDER_SECONDS
            self._clock.at(later, lambda: arrive(False))


class VirtualLink:
    """One client's connection to the broker; a ``hetertrain_core.link.cell.Link``."""

    def __init__(
        self,
        broker: VirtualBroker,
        client_id: str,
        subscriptions: Iterable[str],
        on_event: Callable[[mqtt.Event], None],
        shape: LinkShape,
        will: Outgoing | None = None,
    ) -> None:
        self.client_id = client_id
        self.subscriptions = tuple(subscriptions)
        self.will = will
        self.is_connected = False
        self.will_seconds = WILL_SECONDS
        self.fuse: int | None = None
        """Crash after this many more publications, in the middle of a step."""
        self.on_publish: Callable[[Outgoing], None] = lambda _item: None
        """Sees each frame that the client lets out."""
        self.diverts: Callable[[Outgoing], bool] = lambda _item: False
        """Returns True for a frame that it has handled itself, which then never uses the link."""
        self._broker = broker
        self._on_event = on_event
        self._shape = shape
        self._epoch = 0
        self._up = broker.pipe(shape)
        self._down = broker.session(client_id, shape)

    @property
    def bytes_up(self) -> int:
        """Bytes that left this client."""
        return self._up.bytes_sent

    @property
    def bytes_down(self) -> int:
        """Bytes that reached this client."""
        return self._down.bytes_sent

    @property
    def num_queued(self) -> int:
        """Frames that wait for the link here."""
        return len(self._up.queue)

    def connect(self) -> None:
        """Connect after a round trip."""
        self._epoch += 1
        epoch = self._epoch
        clock = self._broker.clock
        clock.at(clock.now + 2 * self._shape.latency_seconds, lambda: self._connected(epoch))

    def disconnect(
        self, reason: str, *, is_abrupt: bool = False, noticed_seconds: float = KILL_SECONDS
    ) -> None:
        """Break the connection; where the process died, the broker knows in ``noticed_seconds``."""
        self._epoch += 1
        if not self.is_connected:
            return
        self.is_connected = False
        self._up.close()
        self._down.close()
        self._broker.left(self, noticed_seconds if is_abrupt else self.will_seconds)
        if not is_abrupt:
            self._on_event(mqtt.Disconnected(reason))

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames; they wait while the link is down."""
        for item in filterfalse(self.diverts, outgoing):
            if self.fuse is not None:
                if self.fuse <= 0:
                    raise SimulatedCrashError(self.client_id)
                self.fuse -= 1
            self.on_publish(item)
            self._up.send(item.frame, self._arrival(item))

    def drop_queue(self) -> None:
        """Forget the frames of a client that has died."""
        self._up.clear()

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Subscribe to these topics and no others."""
        self.subscriptions = subscriptions
        self._broker.resubscribed(self)

    def receive(self, event: mqtt.Event) -> None:
        """Hand an event to the client."""
        self._on_event(event)

    def _connected(self, epoch: int) -> None:
        if epoch != self._epoch or self._broker.is_down or self.client_id in self._broker.refused:
            return
        self.is_connected = True
        self._up.open()
        self._down.open()
        self._broker.joined(self)
        self._on_event(mqtt.Connected())

    def _arrival(self, item: Outgoing) -> Callable[[bool], None]:
        clock = self._broker.clock
        is_acknowledged = False

        def arrive(is_lost: bool) -> None:
            nonlocal is_acknowledged
            if not is_acknowledged and item.token is not None:
                is_acknowledged = True
                token, epoch = item.token, self._epoch
                at = clock.now + self._shape.latency_seconds
                clock.at(at, lambda: self._acknowledged(token, epoch))
            if not is_lost:
                self._broker.route(item)

        return arrive

    def _acknowledged(self, token: int, epoch: int) -> None:
        if epoch == self._epoch and self.is_connected:
            self._on_event(mqtt.Delivered(token))


class SimulatedCrashError(Exception):
    """A process died in the middle of a step."""


class _Subscribers:
    """Finds a topic's clients without walking over a fleet that keeps coming and going."""

    def __init__(self) -> None:
        self._clients: dict[str, tuple[int, tuple[str, ...]]] = {}
        """Each one's place in the order of delivery, and its topic filters."""
        self._exact: defaultdict[str, set[str]] = defaultdict(set)
        self._wild: defaultdict[str, set[str]] = defaultdict(set)
        self._places = count()

    def put(self, client_id: str, patterns: tuple[str, ...]) -> None:
        """Replace a client's filters; it keeps its place."""
        place, _ = self._clients.get(client_id) or (next(self._places), ())
        self.remove(client_id)
        self._clients[client_id] = place, patterns
        for pattern in patterns:
            (self._wild if "+" in pattern else self._exact)[pattern].add(client_id)

    def remove(self, client_id: str) -> None:
        for pattern in self._clients.pop(client_id, (0, ()))[1]:
            (self._wild if "+" in pattern else self._exact)[pattern].discard(client_id)

    def of(self, topic: str) -> list[str]:
        wild = (clients for pattern, clients in self._wild.items() if matches(pattern, topic))
        return sorted(self._exact[topic].union(*wild), key=self._clients.__getitem__)


class VirtualBroker:
    """Routes frames by topic."""

    def __init__(
        self,
        clock: Clock,
        rng: random.Random,
        message_scale: float,
        on_delivery: Callable[[str, str, bytes], None] | None,
    ) -> None:
        """``message_scale``: bytes that a byte of a model stands for; headers count as they are.

        ``on_delivery`` hears of each delivery, for the digest of which there must be one.
        """
        self.clock = clock
        self.is_calm = False
        """Nothing is lost, repeated or reordered any more."""
        self.is_down = False
        self.refused: set[str] = set()
        """The clients that cannot connect."""
        self.num_frames = 0
        self.has_secrets = False
        """Frames carry keys and masks, which no seed decides: the digest takes their lengths."""
        self._on_delivery = on_delivery
        self.rng = rng
        self.scale = message_scale
        self._online: dict[str, VirtualLink] = {}
        self._known: dict[str, VirtualLink] = {}
        self._dead: dict[str, VirtualLink] = {}
        """The broken connections that the broker has not noticed yet."""
        self._sessions: dict[str, _Pipe] = {}
        self._retained: dict[str, tuple[int, bytes]] = {}
        """Each topic's place in the order of delivery, and its frame."""
        self._subscribers = _Subscribers()
        self._digest = hashlib.blake2b(digest_size=16)

    def pipe(self, shape: LinkShape) -> _Pipe:
        """Make one direction of a link."""
        return _Pipe(self, shape, limit=1 << 20)

    def session(self, client_id: str, shape: LinkShape) -> _Pipe:
        """Return what the broker keeps for a client, over reconnections and restarts."""
        if client_id not in self._sessions:
            self._sessions[client_id] = _Pipe(self, shape, BROKER_QUEUE_MAX)
        return self._sessions[client_id]

    def _note(self, client_id: str, topic: str, frame: bytes) -> None:
        self.num_frames += 1
        if self._on_delivery is not None:
            self._digest.update(f"{self.clock.now!r} {client_id} {topic} ".encode())
            self._digest.update(b"%d" % len(frame) if self.has_secrets else frame)
            self._on_delivery(client_id, topic, frame)

    def digest(self) -> str:
        """Digest the time, receiver, topic and bytes of every delivery so far."""
        return self._digest.hexdigest()

    def joined(self, link: VirtualLink) -> None:
        """Take a client in, and give it what is retained."""
        if dead := self._dead.pop(link.client_id, None):
            self._publish_will(dead)  # A takeover ends the session.
        self._online[link.client_id] = self._known[link.client_id] = link
        self._subscribers.put(link.client_id, link.subscriptions)
        found = {topic for topic in link.subscriptions if topic in self._retained}
        for pattern in link.subscriptions:
            if "+" in pattern:  # Only then does it walk over the whole fleet's heartbeats.
                found.update(topic for topic in self._retained if matches(pattern, topic))
        for topic in sorted(found, key=self._retained.__getitem__):
            self._deliver(link.client_id, topic, self._retained[topic][1], is_retained=True)

    def retained(self, topic: str) -> bytes | None:
        """Return the frame that is retained on a topic, if any."""
        return self._retained[topic][1] if topic in self._retained else None

    def refuse(self, client_ids: Iterable[str]) -> None:
        """End these clients' connections, and take no new ones."""
        self.refused.update(client_ids)
        for client_id in sorted(self.refused & self._online.keys()):
            self._online[client_id].disconnect("it is revoked")

    def end_session(self, client_id: str) -> None:
        """Keep nothing more for a client that will come back with a clean start."""
        self._known.pop(client_id, None)
        self._sessions[client_id].clear()
        self._subscribers.remove(client_id)

    def resubscribed(self, link: VirtualLink) -> None:
        """Note that a client's subscriptions are others now."""
        if self._known.get(link.client_id) is link:
            self._subscribers.put(link.client_id, link.subscriptions)

    def left(self, link: VirtualLink, will_after_seconds: float) -> None:
        """Note that a client's connection broke; the broker notices, and publishes its will."""
        self._online.pop(link.client_id, None)
        self._dead[link.client_id] = link
        self.end_session(link.client_id)

        def notice() -> None:
            if (dead := self._dead.pop(link.client_id, None)) is not None:
                self._publish_will(dead)

        self.clock.at(self.clock.now + will_after_seconds, notice)

    def _publish_will(self, link: VirtualLink) -> None:
        if link.will is not None:
            self.route(link.will)

    def restart(self, *, loses_sessions: bool) -> None:
        """Break all connections; a broker without a database of its own forgets what it held."""
        if loses_sessions:
            for session in self._sessions.values():
                session.clear()
            self._retained.clear()
        for link in list(self._online.values()):
            link.disconnect("the broker restarts")
        self._dead.clear()

    def route(self, item: Outgoing) -> None:
        """Pass a frame to all subscribers of its topic, or keep it for them."""
        if item.retain:
            place, _ = self._retained.get(item.topic) or (len(self._retained), b"")
            self._retained[item.topic] = place, item.frame
        for client_id in self._subscribers.of(item.topic):
            self._deliver(client_id, item.topic, item.frame)

    def _deliver(
        self, client_id: str, topic: str, frame: bytes, *, is_retained: bool = False
    ) -> None:
        def arrive(is_lost: bool) -> None:
            link = self._online.get(client_id)
            if link is not None and not is_lost:
                self._note(client_id, topic, frame)
                link.receive(mqtt.Received(topic, frame, is_retained=is_retained))

        self._sessions[client_id].send(frame, arrive)


@lru_cache(maxsize=1 << 16)
def matches(pattern: str, topic: str) -> bool:
    """Tell whether a topic filter with ``+`` matches a topic."""
    wanted, found = pattern.split("/"), topic.split("/")
    return len(wanted) == len(found) and all(
        w in ("+", f) for w, f in zip(wanted, found, strict=True)
    )
