"""Relays of what the cloud tells a whole job: an operator's order, and the fleet's statistics."""

from hetertrain_core.link.downlink.moment_server import PooledServer
from hetertrain_core.link.uplink.evaluation_client import Fetched
from hetertrain_core.link.uplink.uplink import Heard
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import FleetClasses, FleetMoments, JobOrder
from hetertrain_core.storage.saved_moments import load_pooled, save_pooled
from hetertrain_core.transport import mqtt
from hetertrain_edge.driver import GatewayDriver
from hetertrain_edge.relay.interface import Relay


class JobOrders(Relay):
    """Retains the job's newest order at the cell's own broker, which forgets it at a restart."""

    def __init__(self, driver: GatewayDriver) -> None:
        self._driver = driver
        self._newest: tuple[Outgoing, ...] = ()

    def recover(self, now: float) -> None:
        self._driver.north.recall_order(now)

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        if isinstance(event, mqtt.Connected):
            self._driver.cell.link.publish(self._newest)
        return False

    def handle_heard(self, event: Heard, now: float) -> None:
        if isinstance(event, JobOrder):
            topic = topics.order(self._driver.uplink.state.job)
            self._newest = (Outgoing(topic, pack(event), retain=True),)
            self._driver.cell.link.publish(self._newest)


class PooledValues(Relay):
    """Offers the cell the fleet's second moment and class shares, also after a restart."""

    def __init__(self, driver: GatewayDriver) -> None:
        self._driver, self._uplink, self._downlink = driver, driver.uplink, driver.cell.downlink

    def recover(self, now: float) -> None:
        uplink, store = self._uplink, self._driver.store
        uplink.moments = load_pooled(FleetMoments, store, uplink.state)
        uplink.classes = load_pooled(FleetClasses, store, uplink.state)
        self._downlink.moments.offer(uplink.moments)
        self._downlink.classes.offer(uplink.classes)

    def handle_heard(self, event: Heard, now: float) -> None:
        if isinstance(event, Fetched):
            self._offer(self._uplink.moments, self._downlink.moments)
            self._offer(self._uplink.classes, self._downlink.classes)

    def _offer[P: (FleetMoments, FleetClasses)](
        self, pooled: P | None, server: PooledServer[P]
    ) -> None:
        if pooled is not None and pooled != server.message:
            server.offer(pooled)
            save_pooled(self._driver.store, self._uplink.state, pooled)
