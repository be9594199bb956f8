"""One aggregator for a job and one process for a node, wherever the second one is started."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from hetertrain_lab.demo.monitor import Monitor
from tests.support.processes.commands import Forked
from tests.support.processes.first_model import aggregator_of
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
HETERTRAIN = Path(sys.executable).with_name("hetertrain")
TASK = ["--task", "hetertrain_lab.driving:DrivingTask"]
VEHICLE = ["vehicle", "--node", "car-1", "--cell", "cloud", *TASK, "--labels", "index=0"]
TRANSPORT_FAILED = 7

Start = Callable[[list[str]], subprocess.Popen[str]]


@pytest.fixture
def start(broker: Mosquitto, tmp_path: Path) -> Iterator[Start]:
    """Start a part as on a machine of its own: each has another state directory."""
    with ExitStack() as ends:
        started: list[subprocess.Popen[str]] = []

        def start(part: list[str]) -> subprocess.Popen[str]:
            directory = tmp_path / f"machine-{len(started)}"
            command = [HETERTRAIN, *part, "--job", "job", "--broker-port", str(broker.port)]
            process = Forked(
                [*command, "--state-directory", directory],
                stderr=(tmp_path / f"log-{len(started)}").open("w"),
                text=True,
            )
            started.append(process)
            ends.callback(process.wait, WAIT_SECONDS)
            ends.callback(process.terminate)
            return process

        yield start


def is_running(monitor: Monitor) -> bool:
    return "cloud" in monitor.statuses()


def test_a_second_aggregator_is_refused_and_the_first_undisturbed(
    start: Start, monitor: Monitor, tmp_path: Path
) -> None:
    first = start(aggregator_of(tmp_path))
    wait_until(lambda: is_running(monitor), "the first aggregator")

    second = start(aggregator_of(tmp_path))

    assert second.wait(WAIT_SECONDS) == TRANSPORT_FAILED
    assert "another process is connected as job-aggregator" in (tmp_path / "log-1").read_text()
    assert first.poll() is None
    assert "disconnected" not in (tmp_path / "log-0").read_text()


@pytest.mark.slow
def test_an_aggregator_that_was_paused_and_replaced_ends_when_it_goes_on(
    start: Start, monitor: Monitor, tmp_path: Path
) -> None:
    first = start(aggregator_of(tmp_path))
    wait_until(lambda: is_running(monitor), "the first aggregator")
    first.send_signal(signal.SIGSTOP)
    second = start(aggregator_of(tmp_path))
    wait_until(lambda: "connected" in (tmp_path / "log-1").read_text(), "the second aggregator")

    first.send_signal(signal.SIGCONT)

    assert first.wait(WAIT_SECONDS) == TRANSPORT_FAILED
    assert second.poll() is None
    assert "disconnected" not in (tmp_path / "log-1").read_text()


@pytest.mark.slow
def test_a_second_node_of_a_name_is_refused_and_the_first_undisturbed(
    start: Start, monitor: Monitor, tmp_path: Path
) -> None:
    start(aggregator_of(tmp_path))
    first = start([*VEHICLE, "--labels", "of=2"])
    wait_until(lambda: "car-1" in monitor.nodes(), "the first vehicle")

    second = start([*VEHICLE, "--labels", "of=2"])

    assert second.wait(WAIT_SECONDS) == TRANSPORT_FAILED
    assert "another process is connected as car-1" in (tmp_path / "log-2").read_text()
    assert first.poll() is None
    assert "disconnected" not in (tmp_path / "log-1").read_text()


FLAT = """
import torch
from hetertrain import Task

class Flat(Task):
    headline_direction = "max"

    def model(self, node):
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        return [torch.ones(1, 1)]

    def examples(self, node):
        return len(list(node.data_directory.iterdir()))

    def loss(self, model, batch):
        return 1 + 1e-6 * model(batch).sum()

    def evaluate(self, model, node):
        return {"score": 0.0}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)
"""


@pytest.mark.slow
def test_a_vehicle_on_a_plateau_rests_keeps_its_name_and_wakes_with_new_data(
    start: Start, monitor: Monitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "flat.py").write_text(FLAT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (data := tmp_path / "machine-1" / "car-1" / "data").mkdir(parents=True)
    (data / "monday").touch()
    vehicle = ["vehicle", "--node", "car-1", "--cell", "cloud", "--task", "flat:Flat"]
    start(["aggregator", "--task", "flat:Flat", "--pace-steps", "1"])
    first = start(vehicle)

    def says(name: str) -> object:
        return getattr(monitor.nodes().get("car-1"), name, "")

    wait_until(lambda: "stopped improving" in says("waiting_for"), "the plateau")
    assert start(vehicle).wait(WAIT_SECONDS) == TRANSPORT_FAILED
    assert first.poll() is None
    before = says("updates")
    (data / "tuesday").touch()
    wait_until(lambda: says("updates") >= before + 40, "continuous training")
