"""What a change of a job's code costs a vehicle, and that no work of the old code outlives it."""

import zlib
from random import Random

import numpy as np
import pytest

from hetertrain_cloud.aggregator.run_id import is_plausible, later_run_id, run_id_at
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.messages import Assignment, Update, WantedJob
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from hetertrain_core.storage.store import FILE, Store
from hetertrain_vehicle.agent import Agent
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import GivenTrainer
from hetertrain_vehicle.worker.worker import Dismissed
from tests.support.builders import LAYOUT, SilentLink, make_config, report
from tests.support.nodes.files import Wire as FileWire
from tests.support.nodes.files import uplink
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST
from tests.support.nodes.vehicle import NONE, SIZE, Wire

BACKBONE = Random(0).randbytes(6_000_000)


class Car:
    """A vehicle's state, and the parts of each agent that works on it, without their threads."""

    def __init__(self, folder) -> None:
        self.folder, self.number = folder, 0
        keys = {"fleet_key": FINGERPRINT, "allow_weak_sandbox": True}
        settings = VehicleSettings(node="car", state_directory=folder / "state", **keys)
        settings.directory.mkdir(parents=True)
        self.choice = JobChoice(settings, silent_logger())
        for name in ("task", "store"):
            (folder / name).mkdir()

    def assign(self, code, backbone=b"") -> str:
        (self.folder / "task" / "__init__.py").write_text(code)
        (self.folder / "task" / "task.py").write_text("PACKAGE_FILES = ['backbone.pt']")
        (self.folder / "task" / "backbone.pt").write_bytes(backbone)
        (self.folder / "task" / "more.py").write_text(code)
        content = publish(archive(self.folder / "task"), "anna", ANNA, LIST)
        (self.folder / "store" / digest_of(content)).write_bytes(content)
        job, self.number = (
            WantedJob(job="job", task="task:A", package=digest_of(content)),
            self.number + 1,
        )
        self.choice.take(Assignment(node="car", number=self.number, jobs=(job,)))
        return job.package

    def agent(self) -> Agent:
        made = Agent(self.choice.settings(), GivenTrainer(None), self.choice)
        made._owner.close()
        return made

    def download(self) -> int:
        """Fetch and install the package; return the bytes that came."""
        downloads, wire, node = self.agent()._context.downloads, FileWire(), uplink(tier="t3")
        server, name = FileServer(self.folder / "store", wire.publish), self.choice.lacks
        downloads.want([name])
        for now in range(100):
            for asked in downloads.tick(node, now):
                server.receive(asked.topic, asked.frame)
            for each in wire.take():
                downloads.take(each.frame, now)
            server.disconnected()
        self.choice.install(downloads.find(name))
        assert not self.choice.lacks
        return wire.num_bytes

    def start(self, run_id):
        """Return a driver that has been sent a version of this run, and its trainer."""
        agent, trainer = self.agent(), Wire()
        agent._link, agent._context.trainer = SilentLink(), trainer
        (folder := agent._context.settings.job_directory).mkdir(parents=True, exist_ok=True)
        driver = agent._build_driver(Store(folder / FILE))
        driver.worker.layout, driver.worker.examples = LAYOUT, 100
        driver.recover(0.0)
        driver.tick(0.0)
        driver.hold(model_of(run_id), 0.0)
        return driver, trainer


def model_of(run_id):
    checkpoint = Checkpoint(0, np.zeros(SIZE, np.float32), NONE)
    return Model(checkpoint, make_config(statistics={}, run_id=run_id))


@pytest.fixture
def car(tmp_path):
    return Car(tmp_path)


@pytest.mark.slow
def test_corrected_code_does_not_bring_its_backbone_again(car):
    car.assign("A = 1", BACKBONE)
    assert car.download() > len(BACKBONE)
    car.assign("A = 2  # longer", BACKBONE)
    assert car.download() < 300_000
    car.assign("A = 3", BACKBONE[::-1])
    assert len(BACKBONE) < car.download() < 1.01 * len(BACKBONE)


def test_a_backbone_that_only_has_the_same_checksum_is_fetched_after_all(car):
    first, second = (
        each + zlib.crc32(each).to_bytes(4, "little") for each in (BACKBONE, BACKBONE[::-1])
    )
    assert zlib.crc32(first) == zlib.crc32(second)
    for backbone in (first, second):
        car.assign("A = 1", backbone)
        car.download()
    assert (car.choice.code / "task" / "backbone.pt").read_bytes() == second


def test_a_vehicle_trains_no_version_of_code_that_it_was_not_yet_assigned(car):
    own = car.assign("A = 1")
    other = run_id_at(1000, 0, "f" * 64)
    driver, trainer = car.start(other)
    assert not trainer.orders
    driver.report()
    assert driver.uplink.state.waiting_for == "the job's new code"

    later = later_run_id(run_id_at(0, 0, own), other)
    assert later > other
    assert is_plausible(later, other)
    driver.hold(model_of(later), 1.0)
    assert len(trainer.orders) == 1
    driver.close(1.0)


@pytest.mark.parametrize("is_in_update", [False, True])
@pytest.mark.parametrize("is_changed", [False, True])
def test_unsent_work_outlasts_a_restart_but_no_change_of_code(car, is_changed, is_in_update):
    car.assign("A = 1")
    driver, _ = car.start("run")
    if is_in_update:
        driver._step(Dismissed(), 0.1)
    driver.trained(report(driver.worker, np.full(SIZE, 0.5, np.float32), 2, covers=(0, SIZE)), 0.1)
    assert isinstance(driver.worker.in_flight, Update) == is_in_update
    driver.keep_progress(0.2)
    driver.close(0.2)
    if is_changed:
        car.assign("A = 2")

    for _ in range(2):
        driver, _ = car.start("run")
        has_work = driver.worker.in_flight is not None or driver.worker.unsent() is not None
        assert has_work != is_changed
        driver.close(0.0)
