"""Brings files to the cloud's own cell, as a process of its own: many vehicles that fetch a release
must not keep the API or an aggregator from its work.
"""

import secrets
import time
from pathlib import Path

from hetertrain_core.base.errors import FrameError, TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.link.service import ConnectionSettings, Mailbox, Stop
from hetertrain_core.protocol import topics
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.transport import mqtt

LOOK_SECONDS = 60.0


class FileService:
    """The server of a folder's files."""

    def __init__(self, settings: ConnectionSettings, folder: Path) -> None:
        self._log = get_logger(part="files")
        self._mailbox: Mailbox[mqtt.Event] = Mailbox()
        # New each time, so that no earlier process of this name is in the way.
        endpoint = settings.endpoint(f"files-{secrets.token_hex(4)}")
        asked = topics.files(topics.ANY, topics.CLOUD_CELL)
        self._connection = mqtt.Connection(endpoint, (asked,), self._mailbox.put)
        self._server = FileServer(folder, self._connection.publish, self._log)

    def run(self) -> None:
        """Serve until stopped.

        Raises:
            TransportError: the connection ended for good.
        """
        self._mailbox.stop_on_signals()
        self._connection.start()
        try:
            while True:
                event = self._mailbox.take(time.monotonic() + LOOK_SECONDS)
                if isinstance(event, Stop):
                    return
                if event is not None:
                    self._take(event)
        finally:
            self._mailbox.close()
            self._connection.stop()

    def _miss(self, file: str, request: mqtt.Received) -> None:
        self._log.warning("file_unknown", file=file, topic=request.topic[:128])

    def _take(self, event: mqtt.Event) -> None:
        match event:
            case mqtt.Received(topic, frame):
                try:
                    missing = self._server.receive(topic, frame)
                except FrameError as error:
                    self._log.warning("frame_refused", topic=topic[:128], reason=error.reason)
                else:
                    if missing:
                        self._miss(missing, event)
            case mqtt.Delivered(token):
                self._server.delivered(token)
            case mqtt.Disconnected(reason, is_final):
                self._server.disconnected()
                self._log.warning("disconnected", **event.logged())
                if is_final:
                    raise TransportError(reason)
            case mqtt.Denied(what, reason, refused):
                self._log.error(event.log_event, what=what, reason=reason)
                if refused is not None:
                    self._server.delivered(refused)  # The node asks again.
