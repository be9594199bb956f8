"""What the control plane wants of the vehicles of a cell that has a broker of its own: it reaches
them through their gateway, which keeps it for a broker that starts again.
"""

from __future__ import annotations

from pathlib import Path

from hetertrain.core.frames import carries, unpack_as
from hetertrain.core.messages import Assignment
from hetertrain.errors import FrameError, StoreError
from hetertrain.link.upstream import Link
from hetertrain.logging import Logger
from hetertrain.storage.files import write_whole
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.reports import CELL_NODES_MAX


class CellOrders:
    """The newest order for each vehicle; they are signed, so a gateway only passes them on."""

    def __init__(self, folder: Path, south: Link, log: Logger) -> None:
        self._folder = folder
        self._south = south
        self._log = log

    def take_north(self, event: mqtt.Event) -> bool:
        """Take what comes from the cloud; False: it is about something else."""
        if not (isinstance(event, mqtt.Received) and carries(event.frame, Assignment)):
            return False
        try:
            node = unpack_as(Assignment, event.frame).node
            self._make_room(node)
            write_whole(self._folder / node, (event.frame,))
        except (FrameError, OSError, StoreError) as error:
            self._log.warning("order_not_kept", error=str(error))
            return True
        self._pass_on(node, event.frame)
        return True

    def take_south(self, event: mqtt.Event) -> None:
        """Tell a broker that may have started again."""
        if isinstance(event, mqtt.Connected):
            for path in self._folder.glob("*"):
                self._pass_on(path.name, path.read_bytes())

    def _make_room(self, node: str) -> None:
        """Give up the oldest order, which is most likely that of a vehicle that has left."""
        others = [path for path in self._folder.glob("*") if path.name != node]
        if len(others) >= CELL_NODES_MAX:
            min(others, key=lambda path: path.stat().st_mtime).unlink()

    def _pass_on(self, node: str, frame: bytes) -> None:
        self._south.publish((Outgoing(topics.jobs(node), frame, retain=True),))
