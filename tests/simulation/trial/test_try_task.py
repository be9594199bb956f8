"""``try_task`` runs a trial from Python, returns its model, and leaves the process as it was."""

from __future__ import annotations

import gc
import os
import random
import signal
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import torch
from pydantic import BaseModel
from torch import nn

import hetertrain
from hetertrain import Task, load_model, try_task
from hetertrain._sandbox.built_model import Built, start_warm
from hetertrain_core.base.errors import SettingsError, TaskError
from hetertrain_lab.demo.references import References
from hetertrain_lab.trial import run as trial
from hetertrain_lab.trial.checks.dry_run import dry_run_findings
from tests.support.simulation.trials import no_forecast

ROWS = pd.DataFrame({"car": ["a", "<i>b"] * 12, "x": np.linspace(-1, 1, 24)})
X = torch.tensor(ROWS[["x"]].to_numpy("float32"))
SHORT = {"steps": 20, "step_seconds": 0.1, "skip_export": True}
FILE = """
import torch
from hetertrain import Task
from tried_neighbour import WIDTH

class Wide(Task):
    def model(self): return torch.nn.Linear(1, WIDTH)
    def train_batches(self, node): return [torch.ones(1, 1)]
    def examples(self, node): return 1
    def loss(self, model, x): return model(x).square().mean()
    def optimizer(self, model): return torch.optim.SGD(model.parameters(), 0.1)
    def evaluate(self, model, node): return {"mse": self.loss(model, torch.ones(1, 1))}
"""


class Decay(torch.optim.lr_scheduler.ExponentialLR):
    """No other test's trainer has wrapped this class."""


class Double(Task):
    """Learns y = 2x on frozen random features, which a job builds with its own seed."""

    class Parameters(BaseModel):
        slope: float = 1.0
        file: str = "data.csv"

    headline_metric, headline_direction = "mse", "min"
    shared = ("1.*",)

    def model(self):
        return nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 1), nn.LeakyReLU(self.parameters.slope))

    def train_batches(self, node):
        table = hetertrain.read_table(node.data_directory / self.parameters.file)
        return [torch.tensor([[row.number("x")] for row in table])]

    def examples(self, node):
        return len(self.train_batches(node)[0])

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch), 2 * batch)

    def optimizer(self, model):
        self.schedule = Decay(torch.optim.SGD(model[1].parameters(), 0.05), 0.95)
        return self.schedule.optimizer

    def local_step(self, model, optimizer, batches, step):
        loss = super().local_step(model, optimizer, batches, step)
        self.schedule.step()
        return loss

    def evaluate(self, model, node):
        return {"mse": self.loss(model, self.train_batches(node)[0])}


@pytest.fixture(autouse=True)
def _quickly(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trial, "forecast", no_forecast)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])


def run(task=Double, data=ROWS, **given):
    return try_task(task, data, **{"by": "car"} | SHORT | given)


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"vehicles": 100},
        pytest.param(
            {"vehicles": 60, "epsilon": 8, "steps": 1, "step_seconds": None},
            marks=pytest.mark.slow,
        ),
    ],
)
def test_the_model_has_the_reported_error_also_in_a_job_that_starts_from_its_file(given):
    result = run(parameters={"slope": np.float32(0.5)}, **given)
    file, job = result.save_model("best.safetensors"), Built.of(Double, {"slope": 0.5})
    start_warm(job.task, job.model, job.layout, file)
    for model in (result.model, load_model(Double(), file), job.model):
        assert Double().loss(model, X).item() == pytest.approx(result.metrics["mse"], rel=1e-4)
    assert result.curves["training_loss"]


@pytest.mark.slow
def test_the_curves_follow_the_loss_and_the_schedule_and_a_notebook_gets_their_plots():
    result = run(equal_hardware=True, compare={"slope": np.array([1, 0.5])})
    losses, rates = ([v for _, v in result.curves[n]] for n in ("training_loss", "learning_rate"))
    assert losses[-1] < losses[0]
    assert (rates[0], rates[-1]) == pytest.approx((0.05 * 0.95, 0.05 * 0.95**20), rel=0.11)
    assert (result._repr_html_().count("<img"), result._repr_html_().count("<table")) == (2, 3)


def state():
    return {
        "generators": (random.getstate(), str(np.random.get_state())),
        "torch": (torch.get_rng_state().tolist(), torch.get_num_threads(), torch.is_grad_enabled()),
        "numerics": (
            torch.get_float32_matmul_precision(),
            torch.are_deterministic_algorithms_enabled(),
            torch.backends.cudnn.benchmark,
            torch.backends.cudnn.deterministic,
        ),
        "process": (dict(os.environ), list(sys.path), signal.getsignal(signal.SIGINT)),
        "libraries": (list(warnings.filters), Decay.step),
    }


@pytest.mark.slow
def test_a_local_class_is_rehearsed_and_leaves_nothing_changed(monkeypatch, tmp_path, capsys):
    class Noisy(Double):
        def model(self):
            os.environ["TRIED_TASK_SEED"] = str(random.random() + np.random.random())
            torch.set_float32_matmul_precision("medium")
            torch.use_deterministic_algorithms(True, warn_only=True)
            torch.backends.cudnn.benchmark = torch.backends.cudnn.deterministic = True
            return super().model()

        def inputs(self):
            raise ValueError("<i>no inputs")

    monkeypatch.setattr(trial, "dry_run_findings", dry_run_findings)
    with torch.no_grad():
        before, num_frozen = state(), gc.get_freeze_count()
        result = run(Noisy, skip_export=False, accept=["export_failed"])
        assert state() == before
    assert gc.get_freeze_count() <= num_frozen  # A frozen cycle would never be freed.
    assert "&lt;i&gt;no inputs" in result._repr_html_()
    assert None not in result.baselines.values()
    assert (list(tmp_path.iterdir()), capsys.readouterr().out) == ([], "")


@pytest.mark.slow
def test_each_call_reads_the_files_of_its_own_task_even_in_a_thread(tmp_path):
    for folder, width in (("first", 2), ("second", 3), ("second", 10)):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "tried_file.py").write_text(FILE)
        (tmp_path / folder / "tried_neighbour.py").write_text(f"WIDTH = {width}")
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(try_task, tmp_path / folder / "tried_file.py", vehicles=2, **SHORT)
        assert done.result().model.out_features == width
    assert "tried_file" not in sys.modules


@pytest.mark.slow
def test_a_frame_may_have_its_vehicles_in_the_index_and_be_read_as_parquet():
    name = "rows.parquet"
    indexed = run(data=ROWS.set_index("car"), file_name=name, parameters={"file": name})
    assert indexed.metrics == run().metrics


def test_an_interrupt_of_the_baselines_keeps_the_model(monkeypatch):
    monkeypatch.setattr(References, "alone", lambda *_: signal.default_int_handler(2, None))
    result = run()
    assert (result.details["is_interrupted"], set(result.baselines.values())) == (True, {None})


def test_a_model_of_the_callers_is_refused_and_not_trained():
    own = Double().model()
    before = own[1].weight.clone()
    with pytest.raises(TaskError, match="deepcopy"):
        run(type("Global", (Double,), {"model": lambda _: own}))
    assert torch.equal(own[1].weight, before)


def test_a_file_of_the_users_is_not_replaced_by_the_model(tmp_path):
    (tmp_path / "best-model.safetensors").write_text("mine")
    with pytest.raises(SettingsError, match=r"best-model\.safetensors"):
        run(output=tmp_path)
    assert (tmp_path / "best-model.safetensors").read_text() == "mine"


@pytest.mark.parametrize(
    ("given", "kind", "message"),
    [
        ({"task": Double()}, TaskError, "class or path"),
        ({"task": dict}, TaskError, "^dict is not a subclass"),
        ({"parameters": {"file": "trips.csv"}}, TaskError, "as file_name"),
        ({"data": [1]}, SettingsError, "path or a DataFrame"),
        ({"file_name": "../rows.csv"}, SettingsError, "file_name must be"),
        ({"data": "rows.csv", "file_name": "a.csv"}, SettingsError, "is for a DataFrame"),
        ({"vehicles": 2.5}, SettingsError, "vehicles must be a whole number"),
        ({"steps": 0}, SettingsError, "at least 1"),
        ({"compare": {"slope": "3,4"}}, SettingsError, "list of values"),
        ({"parallel": True}, SettingsError, "needs the task's path"),
    ],
)
def test_a_wrong_argument_is_named(given, kind, message):
    with pytest.raises(kind, match=message):
        run(**given)


def test_dir_lists_the_public_names_and_no_imports():
    assert {*hetertrain.__all__, "metrics"} <= set(dir(hetertrain))
    assert "import_module" not in dir(hetertrain)
