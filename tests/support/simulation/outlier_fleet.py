"""Four simulated cars whose results a test dictates; the drivers are those of production."""

from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.suspects import SUSPECTS_NOTE
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.protocol.messages import Trained
from hetertrain_lab.sim.learning.trainers import SyntheticLearner
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet

SIZE, FAULTY = 20, "vehicle-003"


class Car(SyntheticLearner):
    def __init__(self, fleet, index):
        super().__init__(SIZE, index)
        self.fleet, self.index = fleet, index

    def evaluate(self, command, _vector):
        metrics = {"mse": 1 + 1 / (1 + command.version), AGREEMENT: 0.9}
        if self.fleet.is_harmed(command.version):
            metrics["mse"] *= self.fleet.harm_factor
        if self.index == 3 and self.fleet.fault is not None:
            metrics = self.fleet.fault
        return Trained(steps=0, seconds=0, metrics=dict(metrics), evaluated_examples=50)


class OutlierFleet(SimulatedFleet):
    fault = None
    """What the last car reports; None: what the others do."""
    harmed_after, harm_factor = None, 50

    def __init__(self, directory, is_checked=False, **more):
        plain = {
            "name": "outliers",
            "pacing": "fixed",
            "pace_seconds": 3.0,
            "sync": {"evaluate_on_nodes": True},
            "vehicles": [{"count": 4, "step_seconds": (1.0, 1.0)}],
            "learning": {"parameters": SIZE},
        }
        super().__init__(parse_scenario(plain | more), 1, directory, is_checked=is_checked)
        self.lesson.learner = lambda index, _life: Car(self, index)

    def begin(self):
        for process in self.processes:
            process.start()

    def harm(self, fault=None, factor=50):
        """Let the last car spoil the versions from now on, up to a rollback."""
        self.fault = fault or {"mse": 900.0, AGREEMENT: 0.0}
        self.harmed_after, self.harm_factor = self.history.newest(), factor

    def is_harmed(self, version):
        after = self.harmed_after
        if after is None or version <= after:
            return False
        return not any(after < made <= version for made in self.rollbacks)

    @property
    def rollbacks(self):
        rows = self.history.after(0)
        return {r["version"]: r["rolled_back_to"] for r in rows if r["rolled_back_to"] is not None}

    def run_for(self, seconds):
        until = self.clock.now + seconds
        while self.clock.step(until):
            pass

    @property
    def history(self):
        return JobHistory(self.cloud.directory)

    @property
    def suspects(self):
        return SUSPECTS_NOTE.read(self.history)
