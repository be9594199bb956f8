"""A real trainer reads every format in its sandbox, once, and tells the owner what it skipped."""

import json
import multiprocessing

import numpy as np
import pytest

from hetertrain._cli import main
from hetertrain_bench.cost.log_files import write_frames, write_mcap
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainerReady
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from tests.support.logs.drives import DBC, SUFFIXES, drive, unfinalised
from tests.support.machine.kernels import needs_sandbox
from tests.support.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.slow, needs_sandbox, pytest.mark.forks_tasks]
TASK = """
import sys, torch, hetertrain
from pathlib import Path

def windows(node):
    dbc = Path(__file__).with_name("car.dbc")
    return hetertrain.read_trips(node, ["speed"], rate=10, dbc=dbc).windows(10, 10)

class Reading(hetertrain.Task):
    def model(self, node):
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        return list(torch.utils.data.DataLoader(windows(node), num_workers=1))

    def examples(self, node):
        return len(windows(node)) + 1000 * ("asammdf" in sys.modules)

    def loss(self, model, batch):
        return model(batch).sum()

    def evaluate(self, model, node):
        return dict()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)
"""


def test_a_sandboxed_trainer_decodes_once_and_its_skips_are_shown(tmp_path, monkeypatch, capfd):
    settings = VehicleSettings(node="car", job="job", task="task:", state_directory=tmp_path / "s")
    (code := tmp_path / "code").mkdir()
    (code / "task.py").write_text(TASK)
    (code / "car.dbc").write_text(DBC.replace("Speed", "speed"))
    (data := settings.directory / "data").mkdir(parents=True)
    for suffix in SUFFIXES:
        write_frames(data / f"a{suffix}", drive(25))
    for encoding in ("json", "protobuf", "cdr"):
        topic = {"time": np.arange(25) / 10, "speed": np.arange(25.0)}
        write_mcap(data / f"{encoding}.mcap", {"/car": topic}, encoding)
    (data / "a.csv").write_text("time,speed\n" + "".join(f"{n / 10},1\n" for n in range(25)))
    (data / "cut.mf4").write_bytes(unfinalised(data / "cut.mf4", 25)[:-3])
    (data / "cut.mf4").chmod(0o444)
    (data / "damaged.blf").write_text("no log")
    (foreign := settings.directory / "scratch" / "decoded" / "another").mkdir(parents=True)
    # The tests' own process must not adopt what other tests leave behind.
    monkeypatch.setattr(
        "hetertrain_vehicle.trainer.process.trainer_process.adopt_orphans", lambda: None
    )
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings, code)
    for expected in (1018, 18):
        try:
            with trainers.start() as pipe:
                assert pipe.poll(2 * WAIT_SECONDS)
                said = AgentEnd(pipe).receive()
        finally:
            trainers.stop()
        assert isinstance(said, TrainerReady), said
        assert said.examples == expected
    assert not foreign.exists()
    assert "".join(capfd.readouterr()).count("data_skipped") == 4

    flags = ["vehicle", "inspect", "--node=car", "--job=job", f"--state-directory={tmp_path / 's'}"]
    flags += ["--task=hetertrain_lab.digits:DigitsTask", "--labels=index=0", "--labels=of=2"]
    assert main([*flags, "--steps=1"]) == 0
    assert "cut.mf4: skipped 1 row" in capfd.readouterr().out
    (data / "cut.mf4").unlink()
    assert main([*flags, "--steps=1", "--json"]) == 0
    (skipped,) = json.loads(capfd.readouterr().out)["skipped"]
    assert skipped["path"] == str(data / "damaged.blf")
