"""The aggregator of a simulated private job."""

from collections.abc import Callable

from hetertrain_cloud.aggregator.private.driver import PrivateJobDriver
from hetertrain_cloud.key_holder.key_holders import NamedKeyHolder
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.protocol import topics
from hetertrain_core.storage.writer import DiskJob, Done
from hetertrain_lab.sim.private.world import PrivateWorld
from hetertrain_lab.sim.processes import CLOUD_SHAPE, between
from hetertrain_lab.sim.processes.cloud import Cloud, assemble

KEY_HOLDER = "trustee"


class KeyHolderCalls:
    """Makes one life's calls of the key holder in virtual time. They take effect halfway, so a
    crash of the cloud may lose the answer to a batch that is spent.
    """

    def __init__(self, cloud: PrivateCloud) -> None:
        self._cloud, self._life = cloud, cloud.life

    def run(self, job: DiskJob) -> None:
        """Take a call."""
        cloud, fleet = self._cloud, self._cloud.fleet
        clock, way = fleet.clock, between(fleet.rng, fleet.scenario.key_holder.answer_seconds) / 2

        def arrive() -> None:
            done = job.perform()
            clock.at(clock.now + way, lambda: answer(done))

        def answer(done: Done) -> None:
            if cloud.life == self._life:
                cloud.act(lambda: cloud.driver.written(done, clock.now))

        clock.at(clock.now + way, arrive)

    def finish(self) -> list[Done]:
        """Wait for no call: the next life repeats it."""
        return []


class PrivateCloud(Cloud):
    """A private job's aggregator."""

    fleet: PrivateWorld
    driver: PrivateJobDriver

    def __init__(self, fleet: PrivateWorld) -> None:
        super().__init__(fleet, topics.CLOUD_CELL, CLOUD_SHAPE, fleet.scenario.cloud)
        self.instance = "first"
        """Tells the job from others of its name, as the control plane does."""
        self.opens_at = 0.0
        """Until this wall time in seconds, the job leaves its vehicles time to record."""
        self._announced = -1

    def build(self) -> None:
        """Recover the job from its directory."""
        fleet, self.links = self.fleet, []
        assembly = assemble(self, parked=fleet.parked())
        self.driver = PrivateJobDriver(
            key_holder=NamedKeyHolder(name=KEY_HOLDER, port=fleet.key_holder, is_independent=True),
            caller=KeyHolderCalls(self),
            instance=self.instance,
            opens_at=self.opens_at,
            seed=fleet.rng.getrandbits(64),
            parked=assembly.parked,
            **assembly.arguments(),
        )
        self.driver.start(fleet.clock.now, self.writer)
        if fleet.is_checked and not fleet.cells:  # A gateway may still hold what it acknowledged.
            self.check_kept(fleet.clock.now)

    def act(self, action: Callable[[], None]) -> None:
        """Do something, and take the version that it has announced."""
        fleet = self.fleet
        try:
            super().act(action)
        except PrivacyError as error:
            if error.problem != "plan_ended" or not fleet.num_disks_lost:
                raise
            self.outcome = error.detail  # It has lost its disk after the end.
        if not self.is_up:
            return
        self.outcome = self.outcome or self.driver.outcome
        model = self.driver.cell.downlink.broadcaster.model
        if model is not None and model.version != self._announced:
            self._announced, history = model.version, JobHistory(self.directory)
            if fleet.is_checked:
                fleet.ledger.check_versions(history)
            items = (history.row(model.version) or {}).get("contributions", ())
            fleet.measure_version(model.checkpoint, (item[0] for item in items))

    def check_kept(self, before: float) -> None:
        """Check that no report acknowledged before a time is lost, unless the plan is over."""
        batches = self.driver.batches
        if batches is not None and not (batches.is_over or self.outcome):
            self.fleet.ledger.check_kept(batches.plan, batches.waiting, before)
