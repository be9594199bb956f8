"""The vehicles of a simulated private job: production's driver and budget, and a trainer."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
from numpy.typing import ArrayLike

from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.layout import Vector
from hetertrain_core.privacy.plan import PrivacyPlan, Scope
from hetertrain_core.privacy.reports import Report
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.private import PrivateCommand, restate
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_core.storage.store import FILE, Store
from hetertrain_lab.sim.ignition import Ignition
from hetertrain_lab.sim.learning.trainers import Learner, SimulatedTrainer
from hetertrain_lab.sim.private.world import PrivateWorld
from hetertrain_lab.sim.processes import Vehicle, new_uplink
from hetertrain_lab.sim.scenario import NodePlan, VehicleGroup
from hetertrain_vehicle.agent import LOG_BYTES, PAGE_BYTES
from hetertrain_vehicle.private.driver import PrivateDriver
from hetertrain_vehicle.private.uplink import PrivateUplink
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from hetertrain_vehicle.trainer.private_step import TurnClock, private_delta
from hetertrain_vehicle.trainer.trainer import Trainer

PINNED = "its owner has pinned a key holder"


class PrivateTrainer(SimulatedTrainer):
    """Makes the steps that fit into a turn, and leaves the delta instead of the model."""

    __slots__ = ()

    def interrupt(self) -> None:
        """Go on: only its own time limit cuts a private order short."""

    def _finish_after(self, steps: int) -> None:
        assert isinstance(self._command, PrivateCommand), "the driver is private"
        turn = TurnClock(self._began_at, self._command.due_at)
        last = (n for n in range(1, steps) if not turn.stepped(self._began_at + n * self._each))
        super()._finish_after(next(last, steps))

    def _train(self, learner: Learner, command: TrainCommand, vector: Vector) -> Trained:
        assert isinstance(command, PrivateCommand), "the driver is private"
        if not isinstance(learner, Trainer):
            base = vector.copy()
            report = super()._train(learner, command, vector)
            vector -= base
            return replace(report, loss=None)
        learner.follow(command)
        integers = np.asarray(command.integers, np.int64)
        vector[:], failure = private_delta(
            learner,
            vector,
            integers,
            steps=command.steps,
            learning_rate=command.learning_rate,
            step_bound=command.step_bound,
        )
        # A real vehicle sends zeros. So does this one if the loss overflows, which noise can cause.
        if failure is not None and not isinstance(failure, TrainError):
            raise failure
        return Trained(steps=command.steps, seconds=0.0)


class QuietUplink(PrivateUplink):
    """Sends news at once, but repeats them only every ``quiet_seconds``, unless it is fetching a
    version, which depends on its heartbeats.
    """

    quiet_seconds = 0.0

    def _send_heartbeat(self, now: float) -> None:
        quiet = 0.0 if self.state.follows else self.quiet_seconds
        self._heartbeat.least_seconds = max(self.heartbeat_seconds, quiet)
        super()._send_heartbeat(now)


class WatchedBudget(PrivacyBudget):
    """An empty budget whose reports the fleet's ledger hears of."""

    def __init__(self, fleet: PrivateWorld, node: str, rules: PrivacyRules) -> None:
        super().__init__(MemoryLedger(), node, rules, lambda: fleet.wall_milliseconds() / 1000)
        self._fleet = fleet

    def report(self, plan: PrivacyPlan, scope: Scope, values: ArrayLike) -> Report:
        """Charge a report, and check it."""
        report, fleet = super().report(plan, scope, values), self._fleet
        if fleet.is_checked:
            fleet.ledger.charged(plan, report, values, self._rules, fleet.clock.now)
        return report


class PrivateVehicle(Vehicle):
    """A vehicle in a private job. Its budget outlives everything but its disk."""

    fleet: PrivateWorld
    driver: PrivateDriver

    def __init__(self, fleet: PrivateWorld, plan: NodePlan, index: int) -> None:
        super().__init__(fleet, plan, index)
        group = plan.troubles
        assert isinstance(group, VehicleGroup), "a vehicle's plan has its group"
        self.is_pinned = self.hides_timing = group.pinned
        fingerprint = fleet.key_holder.fingerprint if group.pinned else None
        self._rules = PrivacyRules(fingerprint=fingerprint, max_epsilon=group.max_epsilon)
        self.budget = WatchedBudget(fleet, self.name, self._rules)
        self.is_loaded = False
        """Whether this life's trainer has started."""
        self._num_steps = 0

    def work(self) -> tuple[int, int]:
        """Return the steps and the reports of this life."""
        return self._num_steps, self.driver.num_updates

    def learner(self) -> Callable[[], Learner]:
        """Put off building the learner. SGD has no state, so lives with the same data share it."""
        life = self.num_starts if self.fleet.scenario.learning.arrives else 1
        return lambda: self.fleet.lesson.learner(self._index, life)

    def build(self) -> None:
        """Recover the vehicle from its directory."""
        fleet, uplink = self.fleet, self._new_uplink()
        link = self.new_link(self.name, uplink.subscriptions, self.shape, uplink.will)
        if fleet.is_checked:
            link.on_publish = lambda item: fleet.ledger.published(self.name, item.frame)
        self.links, self.is_loaded, self._num_steps = [link], False, 0
        self.trainer = self.new_trainer()
        self.driver = PrivateDriver(
            uplink,
            Store(self.directory / FILE, page_bytes=PAGE_BYTES, log_bytes=LOG_BYTES),
            self.budget,
            link,
            self.trainer,
            fleet.log,
            first_seq=fleet.wall_milliseconds(),
            plain_refusal=PINNED if self.is_pinned else "",
            hides_timing=self.hides_timing,
        )
        self.driver.recover(fleet.clock.now, self.writer)

    def new_trainer(self) -> SimulatedTrainer:
        """Return this life's trainer."""
        fleet, plan = self.fleet, self._plan
        return PrivateTrainer(
            fleet.clock,
            self.learner(),
            plan.step_seconds,
            plan.step_jitter,
            fleet.rng,
            self._trained,
            self._stepped,
            fleet.scenario.learning.names.get(self.name, self.name),
        )

    def _new_uplink(self) -> PrivateUplink:
        uplink = new_uplink(self, self._tier, "vehicle", self.cell, kind=QuietUplink)
        assert isinstance(uplink, QuietUplink), "it was made as one"
        resting = replace(uplink.state, active=0, follows=False, need=None)
        uplink.state = restate(resting, is_private=True)
        uplink.quiet_seconds = self.fleet.scenario.quiet_seconds or 0.0
        return uplink

    def _stepped(self, steps: int) -> None:
        self._num_steps += steps
        self.fleet.stepped(self.name, steps)

    def act(self, action: Callable[[], None]) -> None:
        """Do something, and start the trainer once the driver needs it, as an agent does."""
        super().act(action)
        if self.is_up and not self.is_loaded and not self.driver.rests:
            self.is_loaded = True
            super().act(self.load)

    def load(self) -> None:
        """Have the trainer name its model, and be ready."""
        layout = self.fleet.layout
        self.driver.learn_layout(layout.digest, layout.size)
        self.driver.trainer_replaced(self.fleet.clock.now)

    def lose_disk(self) -> None:
        """Lose the budget too."""
        super().lose_disk()
        self.budget = WatchedBudget(self.fleet, self.name, self._rules)


class ScheduledPrivateVehicle(Ignition, PrivateVehicle):
    """A vehicle of a private job with an ignition schedule."""
