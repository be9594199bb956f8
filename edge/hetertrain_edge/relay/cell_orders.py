"""What the control plane wants of the vehicles of a cell that has a broker of its own: it reaches
them through their gateway, which keeps it for a broker that starts again.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hetertrain.core.frames import carries, unpack_as
from hetertrain.core.messages import Assignment
from hetertrain.errors import FrameError, StoreError
from hetertrain.link.held_orders import is_authentic
from hetertrain.link.upstream import Link
from hetertrain.logging import Logger
from hetertrain.storage.files import write_whole
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.reports import CELL_NODES_MAX
from hetertrain.wire.signing import Check, check_signature

REPLAYED_AT_ONCE, REPLAY_PAUSE_SECONDS = 256, 0.1
"""Faster than that, a large cell's orders would overflow the connection's queue."""
Writer = Callable[[Callable[[], None]], object]


class CellOrders:
    """The newest order for each vehicle, verified: a forged number would hide all later ones."""

    def __init__(
        self,
        folder: Path,
        south: Link,
        log: Logger,
        *,
        check: Check | None = None,
        refuse_older: Callable[[Assignment], None] = lambda _held: None,
        writer: Writer = lambda do: do(),
        name: str = "order",
        orders_max: int | None = None,
        replays: bool = True,
    ) -> None:
        """``writer`` does the work on the disk, in its order. Gateways with different ``name``
        may share the folder; one of them ``replays`` it. ``refuse_older`` is called with the stored
        order when an older one arrives.
        """
        self.on_order: Callable[[Assignment], None] = lambda _order: None
        """Called with each order that is passed on from the cloud."""
        self._check, self._refuse_older = check, refuse_older
        self._folder, self._south, self._log, self._writer = folder, south, log, writer
        self._temporary = folder / f".{name}.tmp"
        self._orders_max, self._replays = orders_max or CELL_NODES_MAX, replays
        self._lock, self._is_closed = threading.Lock(), threading.Event()
        self._unwritten: dict[str, bytes] = {}

    def handle_north(self, event: mqtt.Event) -> bool:
        """Take what comes from the cloud; False: it is about something else."""
        if not (isinstance(event, mqtt.Received) and carries(event.frame, Assignment)):
            return False
        try:
            order = unpack_as(Assignment, event.frame)
            check_signature(order, "", "", self._check)
        except FrameError as error:
            self._log.warning("assignment_not_saved", error=str(error))
            return True
        with self._lock:
            held = self._held(order.node)
            if held and order.number < held.number and is_authentic(held, self._check):
                self._refuse_older(held)
                return True
            self._pass_on(order.node, event.frame)
            is_first = not self._unwritten
            if order.node in self._unwritten or len(self._unwritten) < self._orders_max:
                self._unwritten[order.node] = event.frame
        if is_first:
            self._writer(self._write)
        self.on_order(order)
        return True

    take_north = handle_north  # Its name up to 0.3.0.

    def handle_south(self, event: mqtt.Event) -> None:
        """Tell a broker that may have started again."""
        if isinstance(event, mqtt.Connected) and self._replays:
            self._writer(self._replay)

    take_south = handle_south  # Its name up to 0.3.0.

    def close(self) -> None:
        """End a replay; what is unwritten is still written."""
        self._is_closed.set()

    def stored(self) -> Iterator[Assignment]:
        """Yield the orders on the disk that can be read."""
        return filter(None, map(self._held, self._nodes()))

    def forget(self, node: str) -> None:
        """Delete a vehicle's order from the disk."""

        def delete() -> None:
            with suppress(OSError):
                (self._folder / node).unlink()

        self._writer(delete)

    def _newest(self, node: str) -> bytes:
        return self._unwritten.get(node) or (self._folder / node).read_bytes()

    def _held(self, node: str) -> Assignment | None:
        try:
            return unpack_as(Assignment, self._newest(node))
        except (OSError, FrameError):
            return None

    def _write(self) -> None:
        while True:
            with self._lock:
                node, frame = next(iter(self._unwritten.items()))
            try:
                write_whole(self._folder / node, (frame,), self._temporary)
            except StoreError as error:
                self._log.warning("assignment_not_saved", error=str(error))
            with self._lock:
                if self._unwritten[node] is frame:
                    del self._unwritten[node]
                if not self._unwritten:
                    break
        self._make_room()

    def _nodes(self) -> list[str]:
        return [path.name for path in self._folder.glob("*") if topics.is_name(path.name)]

    def _make_room(self) -> None:
        """Give up the oldest orders, which are most likely those of vehicles that have left."""
        with suppress(OSError):  # Another gateway is at it too.
            if (excess := len(nodes := self._nodes()) - self._orders_max) > 0:
                paths = [self._folder / node for node in nodes]
                paths.sort(key=lambda path: path.stat().st_mtime)
                for path in islice(filter(_is_order, paths), excess + self._orders_max // 100):
                    path.unlink()

    def _replay(self) -> None:
        for number, node in enumerate({*self._nodes(), *list(self._unwritten)}, 1):
            with self._lock, suppress(OSError):
                if carries(frame := self._newest(node), Assignment):
                    self._pass_on(node, frame)
            if not number % REPLAYED_AT_ONCE and self._is_closed.wait(REPLAY_PAUSE_SECONDS):
                return

    def _pass_on(self, node: str, frame: bytes) -> None:
        self._south.publish((Outgoing(topics.jobs(node), frame, retain=True),))


def _is_order(path: Path) -> bool:
    return path.is_file() and carries(path.read_bytes(), Assignment)
