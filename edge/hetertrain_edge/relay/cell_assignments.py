"""What the control plane wants of the vehicles of a cell that has a broker of its own: it reaches
them through their gateway, which keeps it for a broker that starts again.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from pathlib import Path

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.signing import Check, check_signature
from hetertrain_core.link.held_orders import is_authentic
from hetertrain_core.link.upstream import Channel
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import CELL_NODES_MAX, Assignment
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.model_cache import WriteFile
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.interface import Relay

REPLAYED_AT_ONCE, REPLAY_PAUSE_SECONDS = 256, 0.1
"""Faster than that, a large cell's orders would overflow the connection's queue."""
WRITTEN_AT_ONCE, RETRY_SECONDS = 16, 30.0
"""The gateway's other files wait for no more orders than these."""
SHARD_ORDERS_MAX = 1 << 16
"""Vehicles that call a shard home, parked ones included."""


class CellAssignments(Relay):
    """The newest order for each vehicle, verified: a forged number would hide all later ones."""

    def __init__(
        self,
        folder: Path,
        south: Channel,
        log: Logger,
        writer: WriteFile,
        check: Check | None = None,
        refuse_older: Callable[[Assignment], None] = lambda _held: None,
    ) -> None:
        """``refuse_older`` is called with the stored order when an older one arrives."""
        self.on_order: Callable[[Assignment], None] = lambda _order: None
        """Called with each order that is passed on from the cloud."""
        self._check, self._refuse_older = check, refuse_older
        self._south, self._log, self._writer = south, log, writer
        self.share(folder, "order", CELL_NODES_MAX, replays=True)
        self._unwritten: dict[str, bytes] = {}
        """By vehicle, the order that the disk may lack. An empty one is to be deleted."""
        self._written: list[tuple[str, bytes]] = []
        self._unsaid: list[str] = []
        """The vehicles whose orders a broker that has started again still lacks."""
        self._write_at = self._replay_at = 0.0

    def share(self, folder: Path, name: str, orders_max: int, *, replays: bool) -> None:
        """Use a folder with gateways that have another ``name``; one of them ``replays`` it."""
        self._folder, self._temporary = folder, folder / f".{name}.tmp"
        self._orders_max, self._replays = orders_max, replays

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        """Take what comes from the cloud; False: it is about something else."""
        if not (isinstance(event, mqtt.Received) and carries(event.frame, Assignment)):
            return False
        try:
            order = unpack_as(Assignment, event.frame)
            check_signature(order, "", "", self._check)
        except FrameError as error:
            self._log.warning("assignment_not_saved", error=str(error))
            return True
        held = self._held(order.node)
        if held and order.number < held.number and is_authentic(held, self._check):
            self._refuse_older(held)
            return True
        self._pass_on(order.node, event.frame)
        if order.node in self._unwritten or len(self._unwritten) < self._orders_max:
            self._unwritten[order.node] = event.frame
        self.tick(now)
        self.on_order(order)
        return True

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        """Tell a broker that may have started again."""
        if isinstance(event, mqtt.Connected) and self._replays:
            self._unsaid, self._replay_at = sorted({*self._nodes(), *self._unwritten}), now
            self.tick(now)
        return False

    def tick(self, now: float) -> None:
        """Go on with a replay, and with the writing."""
        if self._unsaid and now >= self._replay_at:
            for node in self._unsaid[:REPLAYED_AT_ONCE]:
                if carries(frame := self._newest(node), Assignment):
                    self._pass_on(node, frame)
            del self._unsaid[:REPLAYED_AT_ONCE]
            self._replay_at = now + REPLAY_PAUSE_SECONDS
        self._save(now)
        writes_at = self._write_at if self._unwritten else inf
        self.wakes_at = min(writes_at, self._replay_at if self._unsaid else inf)

    def close(self, now: float) -> None:
        self._begin_writing(len(self._unwritten), now)

    def stored(self) -> Iterator[Assignment]:
        """Yield the orders on the disk that can be read."""
        return filter(None, map(self._held, sorted(self._nodes())))

    def is_saved(self, node: str) -> bool:
        """Tell whether a vehicle's newest order is on the disk."""
        return node not in self._unwritten

    def forget(self, node: str) -> None:
        """Delete a vehicle's order."""
        self._unwritten[node] = b""

    def _newest(self, node: str) -> bytes:
        with suppress(OSError):  # Without a readable file, no order is held.
            unwritten = self._unwritten.get(node)
            return (self._folder / node).read_bytes() if unwritten is None else unwritten
        return b""

    def _held(self, node: str) -> Assignment | None:
        try:
            return unpack_as(Assignment, self._newest(node))
        except FrameError:
            return None

    def _save(self, now: float) -> None:
        if now < self._write_at:  # It is infinite while the store's thread writes.
            return
        while self._written:
            node, frame = self._written.pop()
            if self._unwritten.get(node) is frame:
                del self._unwritten[node]
        if self._unwritten:
            self._begin_writing(WRITTEN_AT_ONCE, now)

    def _begin_writing(self, count: int, now: float) -> None:
        orders = dict(islice(self._unwritten.items(), count))
        for node in [node for node, frame in orders.items() if self._is_overtaken(node, frame)]:
            del orders[node], self._unwritten[node]
        self._write_at, is_last = inf, len(orders) == len(self._unwritten)
        self._writer(partial(self._write, orders, now, is_last=is_last), now)

    def _is_overtaken(self, node: str, frame: bytes) -> bool:
        """Tell whether another gateway has saved a newer order, as while this one's disk failed."""
        try:
            saved = unpack_as(Assignment, (self._folder / node).read_bytes())
            is_newer = saved.number > unpack_as(Assignment, frame).number
        except OSError, FrameError:  # There is no file, or it is to be deleted.
            return False
        return is_newer and is_authentic(saved, self._check)

    def _write(self, orders: dict[str, bytes], now: float, *, is_last: bool) -> None:
        pause_seconds = 0.0
        for node, frame in orders.items():
            try:
                if frame:
                    write_whole(self._folder / node, (frame,), self._temporary)
                else:
                    (self._folder / node).unlink(missing_ok=True)
                self._written.append((node, frame))
            except (StoreError, OSError) as error:
                self._log.warning("assignment_not_saved", error=str(error))
                pause_seconds = RETRY_SECONDS
        if is_last:
            self._make_room()
        self._write_at = self.wakes_at = now + pause_seconds

    def _nodes(self) -> list[str]:
        return [path.name for path in self._folder.glob("*") if topics.is_name(path.name)]

    def _make_room(self) -> None:
        """Give up the oldest orders, which are most likely those of vehicles that have left."""
        with suppress(OSError):  # Another gateway is at it too.
            if (excess := len(nodes := self._nodes()) - self._orders_max) > 0:
                paths = [self._folder / node for node in nodes]
                paths.sort(key=lambda path: path.stat().st_mtime)
                orders = (p for p in paths if p.is_file() and carries(p.read_bytes(), Assignment))
                for path in islice(orders, excess + self._orders_max // 100):
                    path.unlink()

    def _pass_on(self, node: str, frame: bytes) -> None:
        self._south.publish((Outgoing(topics.jobs(node), frame, retain=True),))
