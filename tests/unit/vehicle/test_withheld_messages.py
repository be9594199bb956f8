"""What a real trainer's exceptions put into the frames that leave a vehicle."""

from __future__ import annotations

import multiprocessing
import queue
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from structlog.testing import CapturingLogger
from torch.utils.data import DataLoader, Dataset

from hetertrain import Node, Task, read_trips
from hetertrain._task.redaction import WITHHELD, redacted_message
from hetertrain_core.base.errors import LayoutError, NoDataError, TaskError, TrainError
from hetertrain_core.evaluation.messages import Candidate, EvaluationPlan
from hetertrain_core.link.uplink.log_share import LogShare
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.transport.pipes.pipe import TrainerReady, TrainFailed
from hetertrain_vehicle.trainer.process.trainer_loop import serve
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said, TrainerSupervisor
from tests.support.builders import make_config
from tests.support.nodes.vehicle import NONE, Wire, at_work
from tests.support.waiting import WAIT_SECONDS

HOME = "48.13743N11.57549E"


class Cells(Dataset):
    def __init__(self, cells: list[str]) -> None:
        self.cells = cells

    def __len__(self) -> int:
        return len(self.cells)

    def __getitem__(self, index: int):
        return torch.tensor([float(self.cells[index])])


class Quoting(Task):
    """Meets the owner's coordinates where its node's label says."""

    def model(self, _node):
        return torch.nn.Linear(1, 1, bias=False)

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)

    def examples(self, node):
        match node.labels["fault"]:
            case "load":
                float(HOME)
            case "wrapped":
                try:
                    float(HOME)
                except ValueError as error:
                    raise TaskError(f"a bad row: {error}") from error
            case "file":
                (node.data_directory / HOME).read_text()
            case "log":
                (node.data_directory / f"{HOME}.csv").write_text("time,rpm\n0,1\n1,2\n")
                read_trips(node, ["speed"], rate=1)
            case "damaged log":
                (node.data_directory / f"{HOME}.csv").write_bytes(b"")
                read_trips(node, ["speed"], rate=1)
        return 10

    def train_batches(self, node):
        fault = node.labels["fault"]
        cells = ["1", *[HOME] * {"skip": 1, "worker": 1, "many": 99}.get(fault, 0), *"1" * 99]
        return DataLoader(Cells(cells), num_workers=int(fault == "worker"))

    def loss(self, model, batch):
        return model(batch).square().mean()

    def evaluate(self, _model, node):
        return {"mae": float(HOME) if node.labels["fault"] == "evaluate" else HOME}


class Car:
    """A driver and its supervisor, with a real trainer in a thread."""

    def __init__(self, folder: Path, fault: str, *, share_log: bool) -> None:
        (folder / "data").mkdir()
        node = Node(id="n0", labels={"fault": fault}, data_directory=folder / "data")
        ours, theirs = multiprocessing.Pipe()
        self.thread = threading.Thread(
            target=lambda: serve(theirs, f"{__name__}:Quoting", node, share_log=share_log)
        )
        source = SimpleNamespace(patience_seconds=600, load_seconds=600, start=lambda: ours)
        self.wire, self.said, self.log = Wire(), queue.Queue(), CapturingLogger()
        self.supervisor = TrainerSupervisor(source, self.said.put, self.log)
        self.driver, _ = at_work(folder, self.wire, has_trainer=False, has_model=False)
        self.driver.uplink.log_share = LogShare(list if share_log else None)
        self.supervisor.driver, self.driver._trainer = self.driver, self.supervisor
        self.thread.start()
        self.supervisor.tick(0.0)

    def hear(self):
        said = self.said.get(timeout=WAIT_SECONDS)
        self.supervisor.take(said, 1.0)
        self.driver.beat(None, 1.0)
        return said.what

    def join(self, first: TrainerReady | TrainFailed) -> None:
        config = make_config(layout=first.layout, statistics={}, run_id="run")
        self.driver.worker.layout = first.layout
        self.driver.hold(Model(Checkpoint(0, np.ones(1, np.float32), NONE), config), 1.0)
        self.driver.beat(None, 1.0)

    def evaluate(self, ready: TrainerReady) -> None:
        client, name, other = self.driver.uplink.evaluation, "a" * 64, "b" * 64
        blob = SimpleNamespace(vector=np.ones(1, np.float32), integers=())
        client.description = ModelDescription.from_bytes(ready.description)
        client.blobs = {name: blob, other: blob}
        candidates = (Candidate(request=1, version=0, blob=name),)
        client.plan = EvaluationPlan(description=other, candidates=candidates)

    def sent(self) -> bytes:
        uplink = self.driver.uplink
        last = uplink.will, uplink.farewell("train_failed", uplink.state.failure)
        return b"".join(bytes(each.frame) for each in (*self.wire.sent, *last))

    def close(self) -> None:
        self.supervisor.close()
        self.thread.join(WAIT_SECONDS)
        self.driver.close(1.0)


@pytest.mark.variations
@pytest.mark.parametrize("share_log", [False, True])
@pytest.mark.parametrize(
    ("fault", "redacted"),
    [
        ("load", f"ValueError: {WITHHELD}"),
        ("wrapped", f"task_invalid: {WITHHELD}"),
        ("file", "FileNotFoundError: No such file or directory"),
        ("log", "SignalError: in the logs, 'speed' is missing"),
        ("damaged log", "no_data: there is no trip on this node yet; 1 of 1 files are unusable"),
        ("skip", f"ValueError: {WITHHELD}"),
        ("worker", f"ValueError: {WITHHELD}"),
        ("many", f"too many bad batches, the latest: ValueError: {WITHHELD}"),
        ("evaluate", f"evaluate raised ValueError: {WITHHELD}"),
        ("metric", "evaluate raised TrainError: "),
    ],
)
@pytest.mark.filterwarnings("ignore:.*skipped the file")
def test_data_in_an_exception_leaves_only_with_share_log(
    tmp_path, monkeypatch, capfd, fault, redacted, share_log
):
    monkeypatch.chdir(tmp_path)  # A long path would be shortened, and hide the file's name.
    with closing(Car(Path(), fault, share_log=share_log)) as car:
        first = car.hear()
        if fault in ("evaluate", "metric"):
            car.evaluate(first)
        car.join(first)
        while b"test_withheld_messages.py:" not in car.sent():
            assert car.driver.worker.num_steps < 500
            car.hear()
        assert (HOME.encode() in car.sent()) is share_log
        if not share_log:
            assert redacted.encode() in car.sent()
            assert HOME in f"{car.log.calls}{capfd.readouterr()}", "the owner's log has it"


def test_a_message_stays_while_the_job_may_be_private(tmp_path):
    with closing(Car(tmp_path, "load", share_log=True)) as car:
        car.hear()
        assert WITHHELD.encode() in car.sent()
        assert HOME.encode() not in car.sent()


def test_the_reason_for_refusing_a_job_never_has_the_message(tmp_path):
    with closing(Car(tmp_path, "load", share_log=True)) as car:
        car.join(car.said.get(timeout=WAIT_SECONDS).what)
        car.supervisor.take(Said(1, TrainFailed(error="E", message=HOME, is_final=True)), 1.0)
        with pytest.raises(TrainError, match=f"E: {WITHHELD}"):
            car.supervisor.tick(2.0)


def fail(error: Exception | None = None):
    raise error or NoDataError("there is no trip yet")


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        (fail, "there is no trip yet"),
        (lambda: fail(NoDataError(f"no trip from {HOME}")), WITHHELD),
        (lambda: fail(LayoutError(HOME)), WITHHELD),
        (lambda: fail(ImportError(HOME)), WITHHELD),
        (lambda: fail(OSError([], HOME)), WITHHELD),
        (lambda: fail(OSError(13, HOME)), f"Permission denied; {WITHHELD}"),
        (lambda: fail(RuntimeError(f"CUDA error at {HOME}")), "CUDA error"),
        (lambda: fail(MemoryError(HOME)), "out of memory"),
        (lambda: {}["a label"], WITHHELD),
        (lambda: __import__("no_such_library"), "No module named 'no_such_library'"),
        (lambda: torch.empty(481374311575490), "out of memory: tried to allocate 1.93 PB"),
    ],
)
def test_only_what_is_known_to_hold_no_data_survives_redaction(action, expected):
    with pytest.raises(Exception, match=r".") as raised:
        action()
    assert redacted_message(raised.value) == expected
