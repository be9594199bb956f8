"""Real trainer processes: what they may take, and what they may know."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from hetertrain._task.redaction import WITHHELD
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainerReady
from hetertrain_lab.demo.monitor import Monitor
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from tests.support.paths import ROOT
from tests.support.processes.commands import Forked
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.tasks.faulty.troubled_task import HANGS, MISSING
from tests.support.waiting import WAIT_SECONDS, has_ended, wait_until

TROUBLED = "tests.support.tasks.faulty.troubled_task:TroubledTask"
LOADER = "tests.support.tasks.faulty.troubled_task:LoaderTask"

TASK = "hetertrain_lab.driving:DrivingTask"
SIGNS = "tests.support.tasks.signs_task:SignsTask"
TOO_LITTLE_BYTES = 540 << 20
"""Beyond the imports, a step of the whole model takes 790 MiB, and one of its last stage 210."""
IMPORTED_BYTES = "import psutil, torch; print(psutil.Process().memory_info().data)"
"""Prints what the imports take, which is four times as much in PyTorch's build for GPUs."""
TRAIN_SECONDS = 3.0
STEPS_WITHOUT_END = 1_000_000


@contextmanager
def part(
    directory: Path,
    broker: Mosquitto,
    name: str,
    task: str,
    *flags: str,
    memory_bytes: int | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a part of job ``job`` in a process group of its own; None of its processes may have more
    than ``memory_bytes``.
    """
    command = [sys.executable, "-m", "hetertrain", name, "--job", "job", "--task", task, *flags]
    command += ["--broker-port", str(broker.port), "--state-directory", str(directory)]
    if memory_bytes is not None:
        command = ["prlimit", f"--data={memory_bytes}", *command]
    with (directory / f"{name}.log").open("wb") as log:
        process = Forked(command, cwd=ROOT, stderr=log, process_group=0)
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
        process.wait(WAIT_SECONDS)


VEHICLE = ("--node", "car-1", "--labels", "index=0", "--labels", "of=2")


def does(monitor: Monitor, doing: str) -> bool:
    state = monitor.nodes().get("car-1")
    return state is not None and state.doing == doing


@pytest.mark.slow
@pytest.mark.broker
def test_a_task_that_finds_no_data_is_told_of_and_tried_again(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    with part(tmp_path, broker, "vehicle", TROUBLED, *VEHICLE):
        wait_until(lambda: does(monitor, "train_failed"), "the failure")
        failure = monitor.nodes()["car-1"].failure
        assert failure.startswith(f"task_invalid: {WITHHELD} (")
        assert "troubled_task.py:" in failure
        assert MISSING not in repr(monitor.nodes()), "a data file's name stays in the vehicle"
        assert failure.endswith(" MiB)")
        log = (tmp_path / "vehicle.log").read_text()
        assert "troubled_task.py" in log, "the line that failed is in the vehicle's log"
        assert f"there is no {MISSING}" in log
        data = tmp_path / "car-1" / "data"
        data.mkdir()
        (data / MISSING).touch()
        wait_until(lambda: does(monitor, "joining"), "a trainer that has loaded")


@pytest.mark.slow
@pytest.mark.broker
def test_a_step_that_hangs_is_ended_told_of_and_training_goes_on(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    data = tmp_path / "car-1" / "data"
    data.mkdir(parents=True)
    (data / MISSING).touch()
    patience = ("--trainer-patience-seconds", "1")
    with (
        part(tmp_path, broker, "aggregator", TROUBLED),
        part(tmp_path, broker, "vehicle", TROUBLED, *VEHICLE, *patience),
    ):
        wait_until(lambda: does(monitor, "training"), "the first steps")
        (data / HANGS).touch()
        wait_until(lambda: does(monitor, "train_failed"), "the trainer's end")
        assert monitor.nodes()["car-1"].failure.startswith("step_timeout: ")
        (data / HANGS).unlink()
        wait_until(lambda: does(monitor, "training"), "the next trainer's steps")


@pytest.mark.soak
@pytest.mark.broker
def test_a_vehicle_without_the_memory_to_train_a_whole_model_trains_a_part(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    imported = subprocess.check_output([sys.executable, "-c", IMPORTED_BYTES], timeout=WAIT_SECONDS)
    limit = int(imported) + TOO_LITTLE_BYTES

    def vehicle(trains: str) -> AbstractContextManager[object]:
        flags = ("--node", "car-1", "--labels", f"part={trains}")
        return part(tmp_path, broker, "vehicle", SIGNS, *flags, memory_bytes=limit)

    with part(tmp_path, broker, "aggregator", SIGNS):
        with vehicle("all"):
            wait_until(lambda: does(monitor, "train_failed"), "the failure")
            assert "memory" in monitor.nodes()["car-1"].failure
        with vehicle("last"):
            wait_until(lambda: (JobHistory(tmp_path / "job").newest() or 0) > 0, "a version")


@pytest.mark.slow
def test_a_memory_limit_that_is_too_small_for_pytorch_is_named(tmp_path: Path) -> None:
    settings = VehicleSettings(
        node="car-1", job="job", task=TASK, state_directory=tmp_path, trainer_memory_mib=64
    )
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings)
    with trainers.start() as pipe:
        has_closed = pipe.poll(WAIT_SECONDS)
    assert "trainer_memory_mib is only 64" in trainers.ending()
    assert has_closed


@pytest.mark.broker
def test_an_agent_whose_task_does_not_exist_says_so_and_ends(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    with part(tmp_path, broker, "vehicle", "nowhere:Task", *VEHICLE) as agent:
        assert agent.wait(WAIT_SECONDS) == 9
    wait_until(lambda: not monitor.nodes()["car-1"].is_online, "its farewell")
    state = monitor.nodes()["car-1"]
    assert state.doing == "train_failed"
    assert "task_unsupported: nowhere is missing" in state.waiting_for


def children_of(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@pytest.mark.broker
@pytest.mark.parametrize(
    "number",
    [
        pytest.param(signal.SIGTERM, marks=pytest.mark.slow),
        pytest.param(signal.SIGINT, marks=pytest.mark.slow),
        signal.SIGKILL,
    ],
)
def test_a_task_may_load_its_data_in_processes_and_they_end_with_the_agent(
    number: signal.Signals, tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    with part(tmp_path, broker, "vehicle", LOADER, *VEHICLE) as agent:
        wait_until(lambda: does(monitor, "joining"), "a trainer that has loaded")
        workers = {pid: children_of(pid) for pid in children_of(agent.pid)}
        (trainer,) = (pid for pid, others in workers.items() if others)
        os.killpg(agent.pid, number)  # As Ctrl-C in a terminal does.
        started = (trainer, *workers[trainer])
        wait_until(lambda: all(map(has_ended, started)), "their end")


@pytest.mark.slow
@pytest.mark.broker
def test_a_trainer_keeps_to_its_share_of_the_processor_and_stops_at_once(tmp_path: Path) -> None:
    share = 0.1
    settings = VehicleSettings(
        job="j",
        node="n",
        task=TASK,
        labels={"index": "0", "of": "2"},
        trainer_cpu_share=share,
        state_directory=tmp_path,
    )
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings)
    pipe = AgentEnd(trainers.start())
    try:
        ready = pipe.receive()
        assert isinstance(ready, TrainerReady)
        pipe.accept(ready)
        pipe.command(TrainCommand(steps=STEPS_WITHOUT_END, is_fresh=False), array(ready.size))
        time.sleep(TRAIN_SECONDS)
        pipe.interrupt()
        report = pipe.receive()
        assert isinstance(report, Trained)
    finally:
        pipe.close()
        trainers.stop()
    assert report.steps > 0
    # The report's own work is not rested for yet.
    assert 0 < report.cpu_seconds / report.seconds < 2 * share


@pytest.mark.broker
def test_a_trainer_does_not_know_its_agents_secrets(tmp_path: Path) -> None:
    secrets = {
        "HETERTRAIN_BROKER_PASSWORD": "hunter2",
        "HETERTRAIN_VEHICLE_BROKER_PASSWORD": "hunter2",
        "HETERTRAIN_TOKEN": "hunter2",
    }
    flags = ["--job", "j", "--node", "n", "--task", TASK, "--state-directory", str(tmp_path)]
    flags += ["--broker-port", str(reserve_port())]
    agent = subprocess.Popen(
        [sys.executable, "-m", "hetertrain", "vehicle", *flags],
        env=os.environ | secrets | {"HETERTRAIN_SEED": "7"},
        stderr=subprocess.DEVNULL,
    )
    children = Path(f"/proc/{agent.pid}/task/{agent.pid}/children")

    def environments() -> list[bytes]:
        # Between fork and exec a child still shows what its parent began with.
        return [
            Path(f"/proc/{pid}/environ").read_bytes()
            for pid in children.read_text().split()
            if b"multiprocessing" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]

    try:
        wait_until(lambda: len(environments()) == 2, "the trainer and its resource tracker")
        for environment in environments():
            assert b"HETERTRAIN_SEED=7" in environment
            assert b"hunter2" not in environment
    finally:
        agent.terminate()
        agent.wait(WAIT_SECONDS)
