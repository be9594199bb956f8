"""The interface of a relay, which passes one kind of thing between the cloud and a cell."""

from math import inf

from hetertrain_core.link.uplink.uplink import Heard
from hetertrain_core.transport import mqtt


class Relay:
    """A relay overrides what it needs. The thread that owns the gateway's driver owns it."""

    subscriptions: tuple[str, ...] = ()
    """The topics that it needs at the cell's broker."""
    wakes_at = inf
    """When to call ``tick``, which is also called within a second after any event."""

    def recover(self, now: float) -> None:
        """Take up what an earlier life has saved. The driver has recovered; no link is up yet."""

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        """Take an event of the uplink; return True to keep it from later relays and the driver."""
        return False

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        """Take an event of the cell's link; return True as for ``handle_north``."""
        return False

    def handle_heard(self, event: Heard, now: float) -> None:
        """Take what the driver has received from the cloud, verified and acted on."""

    def tick(self, now: float) -> None:
        """Do what is due."""

    def close(self, now: float) -> None:
        """Save what is left. The links and the store are still open."""
