"""A story of releases whose cars reach the cloud only through depots."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.network import VirtualLink
from hetertrain_lab.sim.processes import CLOUD_SHAPE
from hetertrain_lab.sim.stories.depots.depot import Depot
from hetertrain_lab.sim.stories.releases.car import Car
from hetertrain_lab.sim.stories.releases.cloud import ReleaseCloud
from hetertrain_lab.sim.stories.releases.story import CALM_TICK_SECONDS, Story
from hetertrain_vehicle.releases.releases import Releases


class DepotCar(Car):
    """A car whose assignments, files and heartbeats pass through a depot's relays."""

    def __init__(
        self, name: str, cloud: ReleaseCloud, chance: Random, counts: Counter[str], depot: Depot
    ) -> None:
        super().__init__(name, cloud, chance, counts)
        self.depot, self._number = depot, 0
        self._heard: list[mqtt.Event] = []
        inboxes = (topics.inbox(name), topics.jobs(name))
        self._link = VirtualLink(depot.broker, name, inboxes, self._heard.append, CLOUD_SHAPE)
        self._uplink.state = replace(
            self._uplink.state,
            cell=depot.releasing.name,
            active=0,
            follows=False,
            heartbeat_seconds=CALM_TICK_SECONDS,
        )

    def disconnect(self, now: float) -> None:
        """End the connection; the depot's broker sends the will."""
        del now
        self._link.disconnect("it has left", is_abrupt=True)
        self._heard.clear()
        self._told = None

    def _exchange(self, releases: Releases, downloads: Downloads, now: float) -> None:
        state = self._uplink.state = replace(self._uplink.state, releases=self.states)
        if not self._link.is_connected:
            self._link.drop_queue()
            self._link.will = self._uplink.will
            self._link.connect()
            return
        while self._heard:
            event = self._heard.pop(0)
            if isinstance(event, mqtt.Received) and not downloads.take(event.frame, now):
                self._take_order(event, releases)
        beat = Outgoing(self._uplink.will.topic, pack(state), retain=True)
        self._link.publish((beat, *downloads.tick(self._uplink, now)))

    def _take_order(self, event: mqtt.Received, releases: Releases) -> None:
        if event.topic != topics.jobs(self.name):
            return
        order = unpack_as(Assignment, event.frame)
        if order.number >= self._number and order.releases != self._told:
            self._counts["orders taken during an outage"] += not self.depot.has_uplink
            self._told = order.releases
            releases.take(order)
        self._number = max(self._number, order.number)  # An agent refuses older ones.


class DepotStory(Story):
    """In some stories, a car is at its depot only while the uplink is down."""

    def __init__(
        self, folder: Path, chance: Random, depots: Sequence[Depot], wait: Callable[[float], float]
    ) -> None:
        """``wait`` lets the fleet work for so many seconds, and returns the time."""
        self._depots, self._wait, self._are_apart = depots, wait, chance.random() < 0.3
        super().__init__(folder, chance)

    def _new_car(self, name: str) -> Car:
        depot = self._chance.choice(self._depots)
        return DepotCar(name, self.cloud, self._chance, self.counts, depot)

    def _time_after(self, seconds: float) -> float:
        return self._wait(seconds)

    def _travel(self, car: Car) -> None:
        super()._travel(car)
        if self._are_apart and isinstance(car, DepotCar) and car.depot.has_uplink:
            car.has_link = False
            car.disconnect(self._now)
