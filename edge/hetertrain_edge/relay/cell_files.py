"""Files for the nodes of a cell: fetched from the cloud once, and kept for the next who asks."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hetertrain.errors import FrameError
from hetertrain.link.upstream import Link
from hetertrain.logging import Logger
from hetertrain.ota.downloads import Downloads, is_file_name
from hetertrain.ota.file_server import FileServer
from hetertrain.storage.store import Store
from hetertrain.storage.stored_files import DAMAGED
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.files import FILE_BYTES_MAX
from hetertrain.wire.node.uplink import Uplink

KEPT = 32
"""Files that were asked for last."""
UNANSWERED_MAX = 3
"""After so many requests, a file that the cloud may have lost lets the others go first."""


class CellFiles:
    """One gateway's files, between its cell's link (south) and the cloud's (north)."""

    def __init__(self, folder: Path, uplink: Uplink, north: Link, south: Link, log: Logger) -> None:
        self._uplink = uplink
        self._north = north
        self._log = log
        self._downloads = Downloads(folder, log, FILE_BYTES_MAX)
        self._server = FileServer(folder, south.publish, log)
        kept = sorted(folder.glob("*"), key=lambda path: path.stat().st_mtime)
        self._asked = [path.name for path in kept if is_file_name(path.name)][-KEPT:]
        """The newest last."""
        self._unanswered = 0

    def sync_beside(self, store: Store) -> None:
        """Have fetched files synced by this store's thread for files, and no more by the caller."""
        self._downloads.store = store

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        return self._downloads.wakes_at(self._uplink)

    def tick(self, now: float) -> None:
        """Ask the cloud for what is missing."""
        if self._unanswered >= UNANSWERED_MAX and now >= self.wakes_at:
            self._unanswered = 0
            first = next((name for name in self._asked if not self._downloads.find(name)), None)
            self._asked.sort(key=lambda name: name == first)
            self._downloads.want(self._asked)
        requests = self._downloads.tick(self._uplink, now)
        self._unanswered += len(requests)
        self._north.publish(requests)

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        """Take what comes from the cloud; False: it is about something else."""
        is_piece = isinstance(event, mqtt.Received) and self._downloads.take(event.frame, now)
        if is_piece:
            self._unanswered = 0
        return is_piece

    take_north = handle_north  # Its name up to 0.3.0.

    def handle_south(self, event: mqtt.Event) -> bool:
        """Take what the cell's nodes ask; False: it is about something else."""
        match event:
            case mqtt.Received(topic, frame) if topics.is_files(topic):
                self._on_message(topic, frame)
                return True
            case mqtt.Delivered(token):
                self._server.delivered(token)
                return True  # Nothing else that goes south has a token.
            case mqtt.Denied(token=int(token)):
                self._server.delivered(token)  # The node asks again.
            case mqtt.Disconnected():
                self._server.disconnected()
        return False

    take_south = handle_south  # Its name up to 0.3.0.

    def _on_message(self, topic: str, frame: bytes) -> None:
        try:
            missing = self._server.receive(topic, frame)
        except FrameError as error:
            self._log.warning("frame_refused", topic=topic[:128], reason=error.reason)
            return
        if not missing:
            return
        with suppress(OSError):  # Mostly there is none. The new copy needs its room.
            (self._downloads.folder / f"{missing}{DAMAGED}").unlink()
        if missing not in self._asked:
            self._asked = [*self._asked, missing][-KEPT:]
        self._downloads.want(self._asked)
