"""A trainer ends when its job has stopped, and another one starts with the job."""

from __future__ import annotations

import math
import multiprocessing
import queue
import threading
import time

import numpy as np
import pytest

from hetertrain._task import Node
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import JobOrder, Trained
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerEnd, TrainerReady
from hetertrain_vehicle.trainer.process.trainer_process import GivenTrainer
from hetertrain_vehicle.trainer.process.trainer_supervisor import IDLE_SECONDS, TrainerSupervisor
from tests.support.builders import LAYOUT, make_config
from tests.support.nodes.vehicle import NONE, Wire, at_work
from tests.support.nodes.virtual_agent import JOB, Data, Run, plan

UNPINNED = {"key_holder_fingerprint": None}
STOP_AT, START_AT = 60.0, 100.0 + 2 * IDLE_SECONDS


def stopped_run(directory, state, data=None, invited_after=30.0, **settings):
    """Give a vehicle a turn, stop its job, start that again, and give it another turn."""
    run, signed = Run(directory, data or Data(), turn_seconds=10.0, **settings), plan()
    run.lives = []
    for name in ("start", "end"):
        do = getattr(run.trainers, name)
        setattr(run.trainers, name, lambda n=name, do=do: run.lives.append((n, run.now)) or do())
    run.invite(2.0, signed)
    run.send(STOP_AT, JobOrder(number=1, state=state), topics.order(JOB))
    run.send(START_AT, JobOrder(number=2, state="running"), topics.order(JOB))
    run.invite(START_AT + invited_after, signed)
    run.live(START_AT + 100)
    run.lives = [(name, at) for name, at in run.lives if at < START_AT + 90]
    return run


@pytest.mark.combinations
@pytest.mark.parametrize("settings", [UNPINNED, {}])
@pytest.mark.parametrize("state", ["paused", "completed"])
@pytest.mark.slow
def test_a_trainer_ends_after_its_job_and_another_trains_after_a_start(tmp_path, state, settings):
    run = stopped_run(tmp_path, state, **settings)
    assert [name for name, _ in run.lives] == ["start", "end", "start"]
    times = [at for _, at in run.lives[1:]]
    assert times == pytest.approx([STOP_AT + IDLE_SECONDS, START_AT], abs=3.0)
    assert run.trainers.num_orders == 2


@pytest.mark.slow
def test_a_trainer_stays_between_turns(tmp_path):
    run = stopped_run(tmp_path, "running", **UNPINNED)
    assert ([name for name, _ in run.lives], run.trainers.num_orders) == (["start"], 2)


@pytest.mark.slow
def test_a_pinned_vehicles_turn_leaves_time_for_a_new_trainer_to_load(tmp_path):
    run = stopped_run(tmp_path, "stopped", Data(load_seconds=40.0), invited_after=1.0)
    assert [name for name, _ in run.lives] == ["start", "end", "start"]
    assert run.trainers.num_orders == 1, "only the first turn was too short for loading"


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        Data(exit_seconds=9.0, load_seconds=45.0),
        Data(exit_seconds=math.inf, order_seconds=math.inf),
        Data(failure="load"),
    ],
)
def test_a_pinned_vehicle_does_not_show_how_its_trainer_ends(tmp_path, data):
    one, other = (
        stopped_run(tmp_path / str(i), "stopped", d, 1.0) for i, d in enumerate((Data(), data))
    )
    assert one.transcript == other.transcript


class Threaded:
    """Real trainers, each in a thread."""

    patience_seconds = load_seconds = 600.0

    def __init__(self, folder) -> None:
        self.folder = folder

    def start(self):
        from hetertrain_vehicle.trainer.process.trainer_loop import serve

        ours, theirs = multiprocessing.Pipe()
        node = Node(id="car", data_directory=self.folder / "data")

        def run():
            with theirs:
                serve(
                    theirs,
                    "tests.unit.vehicle.trainer.test_trainer_life:Line",
                    node,
                    folder=self.folder,
                )

        self.thread = threading.Thread(target=run, daemon=True)
        self.thread.start()
        return ours

    def stop(self) -> None:
        self.thread.join(60)

    def resume(self) -> None:
        pass

    pause = resume


class Plain:
    """A plain job's driver and supervisor, whose time the test sets."""

    def __init__(self, trainers, folder) -> None:
        self.said, self.number = queue.Queue(), 0
        self.supervisor = TrainerSupervisor(trainers, self.said.put, silent_logger())
        self.driver, _ = at_work(folder, Wire(), has_trainer=False, has_model=False)
        self.supervisor.driver, self.driver._trainer = self.driver, self.supervisor
        self.supervisor.tick(0.0)

    def hear(self, now):
        said = self.said.get(timeout=120)
        self.supervisor.take(said, now)
        return said.what

    def order(self, state, now) -> None:
        self.number += 1
        frame = pack(JobOrder(number=self.number, state=state))
        self.driver.handle(mqtt.Received(topics.order("job"), frame, is_retained=True), now)
        self.supervisor.tick(now)


def test_personal_tensors_outlast_an_idle_trainer(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "slopes").write_text("2\n" * 5)
    trainers, now = Threaded(tmp_path), time.monotonic()
    car = Plain(trainers, tmp_path)
    config = make_config(layout=car.hear(now).layout, statistics={}, run_id="run")
    car.driver.hold(Model(Checkpoint(0, np.zeros(1, np.float32), NONE), config), now)
    while car.driver.worker.num_steps < 30:
        car.hear(now)
    car.order("stopped", now)
    car.supervisor.tick(now := now + IDLE_SECONDS)
    while car.hear(now) is not None:
        pass
    assert not trainers.thread.is_alive()

    car.order("running", now)
    assert isinstance(car.hear(now), TrainerReady)
    with np.load(tmp_path / "personal.npz") as saved:
        assert saved["/bias"] == pytest.approx([5])
    assert isinstance(car.hear(now), Trained)
    assert car.driver.uplink.state.train_failures == 0
    car.supervisor.close()
    trainers.stop()


def test_a_loop_of_the_users_own_is_never_ended(tmp_path):
    ours, theirs = multiprocessing.Pipe()
    car = Plain(GivenTrainer(ours), tmp_path)
    TrainerEnd(theirs, 1).ready(TrainerReady(layout=LAYOUT, size=1, examples=1, label=""))
    car.hear(0.0)
    car.order("completed", 0.0)
    car.supervisor.tick(100 * IDLE_SECONDS)
    while theirs.poll():
        theirs.recv_bytes()  # Raises EOFError if the agent has ended the pipe.
    assert car.driver.is_idle
    car.supervisor.close()
    theirs.close()
