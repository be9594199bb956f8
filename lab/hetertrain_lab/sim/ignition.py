"""A simulated vehicle that runs only during its trips.

Ignition off is a power cut: the vehicle saves nothing and tells nobody. A parked vehicle has one
entry in the clock, its next start, and no session at the broker, as an agent starts with a new one.
In a large fleet, it also gives up its memory, and its files wait in the ``garage``.
"""

from collections.abc import Callable, Sequence
from functools import partial

from hetertrain_cloud.forecast.schedule import IgnitionSpan
from hetertrain_lab.sim.learning.trainers import Learner
from hetertrain_lab.sim.network import WILL_SECONDS, VirtualLink
from hetertrain_lab.sim.processes import Vehicle, VehicleProcess, mark_power_cut, new_uplink
from hetertrain_lab.sim.scenario import NodePlan
from hetertrain_lab.sim.world import World


class Ignition(Vehicle):
    """What an ignition schedule changes of a vehicle, in a job of any kind."""

    def __init__(
        self, fleet: World, plan: NodePlan, index: int, trips: Sequence[IgnitionSpan]
    ) -> None:
        super().__init__(fleet, plan, index)
        fleet.enrolled.append(self.name)
        self.trips = trips
        self.num_trips = 0
        """Those that have begun."""
        self._is_on = self._has_link = False

    def join(self) -> None:
        """Wait for the next trip."""
        if self.num_trips < len(self.trips):
            self.fleet.clock.at(self.trips[self.num_trips].start, self._switch_on)

    def stay_on(self) -> None:
        """Run with a link from now on, so that a calm fleet can settle what is open."""
        self._is_on = True
        self.start()
        self._gain_link()

    def _switch_on(self) -> None:
        fleet, trip = self.fleet, self.trips[self.num_trips]
        if fleet.is_calm:
            return
        self.num_trips += 1
        self._is_on = True
        fleet.lesson.reveal(self._index, self.num_trips / len(self.trips))
        self.start()
        if trip.link_at is not None:
            fleet.clock.at(trip.link_at, self._gain_link)
        fleet.clock.at(trip.end, self._switch_off)

    def _gain_link(self) -> None:
        self._has_link = True
        self.fleet.see(self.name, self.cell)
        self.connect()

    def _switch_off(self) -> None:
        if self.fleet.is_calm:
            return
        if self._has_link:
            self.fleet.see(self.name, self.cell)
        self._is_on = self._has_link = False
        if self.is_up:
            self.die(WILL_SECONDS)
            if self._disk is None:
                mark_power_cut(self.directory)
                self.dismantle()
            else:
                self._disk.cut_power(self.dismantle)
        self.fleet.broker.end_session(self.name)
        self._park()
        self.join()

    def _park(self) -> None:
        """Give up what only a running vehicle needs."""

    def start(self) -> None:
        """Start, unless the restart after a crash comes when the trip is over."""
        if self._is_on and not self.is_up:
            if self.fleet.garage is not None:
                self.fleet.garage.fetch(self.directory)
            super().start()

    def dismantle(self) -> None:
        """End without saving anything."""
        self.abandon()

    def reachable(self) -> list[VirtualLink]:
        """Return the link while the trip has one."""
        return self.links if self._has_link else []

    def after_running(self, seconds: float, action: Callable[[], None]) -> None:
        """Count only time on the road, so that troubles cost nothing while parked."""
        for trip in self.trips[max(self.num_trips - 1, 0) :]:
            start = max(trip.start, self.fleet.clock.now)
            if start + seconds < trip.end:
                self.fleet.clock.at(start + seconds, action)
                return
            seconds -= max(trip.end - start, 0.0)


class ScheduledVehicle(Ignition, VehicleProcess):
    """A vehicle of a plain job with an ignition schedule."""

    _counts: tuple[tuple[int, int], int] | None = None
    """Its ``work`` and ``num_clamped``, while it is in the garage."""

    @property
    def num_clamped(self) -> int:
        """The number of updates that the vehicle has clamped, over all of its lives."""
        return super().num_clamped if self._counts is None else self._counts[1]

    def work(self) -> tuple[int, int]:
        """Return the steps and the updates of the present or last life."""
        return super().work() if self._counts is None else self._counts[0]

    def _park(self) -> None:
        """In a large fleet, keep only the counts and the last heartbeat in memory."""
        if (garage := self.fleet.garage) is None:
            return
        self._counts = self.work(), self.num_clamped
        uplink = new_uplink(self, self._tier, "vehicle", self.cell)
        uplink.state = self.driver.uplink.state
        vars(self.driver).clear()
        self.driver.uplink, self._disk = uplink, None
        self.trainer.release(self.learner())
        self.links[0].drop_queue()
        self.fleet.lesson.park(self._index)
        garage.put(self.directory)
        garage.count_dropped()

    def build(self) -> None:
        """Recover, and tell the driver of this trip's data."""
        super().build()
        self._counts = None
        examples = self.fleet.lesson.examples(self._index)
        self.driver.data_changed(examples, self.data_stamp(), self.fleet.clock.now)

    def install(self) -> None:
        """Give version 0 to a vehicle that has kept no later one. It waits for its invitation, as
        an agent does: an update made before that would cost it its first turn.
        """
        if self.driver.uplink.kept is None:
            self.driver.uplink.keep(self.fleet.installed)

    def data_stamp(self) -> str:
        """Return a text that changes with the vehicle's data. Here that only grows."""
        return str(self.fleet.lesson.examples(self._index))

    def learner(self) -> Callable[[], Learner]:
        """Put off building the learner: many trips never need it."""
        return partial(self.fleet.lesson.learner, self._index, self.num_starts)
