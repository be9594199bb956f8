"""The way to the broker for what only the leader may send."""

from collections.abc import Callable

from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt


class LeaderLink:
    """Stops a deposed leader in the middle of a long step; any thread may use it."""

    def __init__(self, connection: mqtt.Connection, check: Callable[[], None]) -> None:
        self._connection, self._check = connection, check

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames.

        Raises:
            NotLeaderError: this replica does not lead.
        """
        self._check()
        self._connection.publish(outgoing)
