"""What follows from a ``SignalTask``'s declaration on a node."""

import gzip
import math
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Node, SignalTask, Task, is_held_out
from hetertrain._data.signal_task import declared_input
from hetertrain._task import evaluate, make_task
from hetertrain._task.private import examine
from hetertrain_cloud.operator.new import sample_logs
from hetertrain_core.base.errors import TaskError

ROWS = 20


class Forecast(SignalTask):
    signals, rate, window = {"Speed": "m/s"}, 2, 4
    target, horizon_seconds = "Heat", 1.5

    def model(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(self.window, 1))

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 1e-4)


def task_with(**attributes):
    return type("Changed", (Forecast,), attributes)()


@pytest.fixture
def node(tmp_path):
    """Has three recordings, of which the second is held out. Row n has n m/s and 100 + n °C."""
    rows = "".join(f"{n / 2},{3.6 * n},{100 + n}\n" for n in range(ROWS))
    content = gzip.compress(f"time,Speed [km/h],Heat [degC]\n{rows}".encode())
    for number in (1, 2, 3):
        (tmp_path / f"{number:08}-20260101T000000Z.csv.gz").write_bytes(content)
    return Node(id="car", recordings=tmp_path)


def test_the_truth_lies_a_horizon_after_the_window_within_its_trip(node):
    windows, truths = Forecast().windows(node)[:]
    assert windows.shape == (Forecast().examples(node), 4, 1) == (2 * (ROWS - 6), 4, 1)
    np.testing.assert_allclose(truths, 103 + windows[:, -1, 0])


@pytest.mark.parametrize(("drives", "held_out"), [(1, set()), (2, {1}), (3, {1})])
def test_a_few_logged_drives_still_have_a_held_out_one(tmp_path, drives, held_out):
    starts = (each for each in range(10**9, 2 * 10**9, 86_400) if not is_held_out(each))
    for number, start in zip(range(drives), starts, strict=False):
        rows = "".join(f"{start + n / 2},{number},0\n" for n in range(ROWS))
        (tmp_path / f"{9 - number}.csv").write_text(f"time,Speed,Heat\n{rows}")
    node = Node(id="car", data_directory=tmp_path)
    sides = [set(Forecast().windows(node, side)[:][0].ravel()) for side in (False, True)]
    assert sides == [set(range(drives)) - held_out, held_out]


def test_a_target_may_be_an_input_and_has_its_unit_and_offset(node):
    task = task_with(signals={"Heat": "K", "Speed": "km/h"}, offsets={"Heat": 373.15})
    window, truth = task.windows(node)[1]
    np.testing.assert_allclose([*window[-1], truth], [4, 14.4, 7], rtol=1e-6)


@pytest.mark.parametrize("form", [lambda x: x, torch.squeeze, lambda x: {"a": x, "b": 2 * x}])
def test_errors_pair_each_window_with_its_own_truth(node, form):
    task, model = task_with(batch_size=13), nn.Module()
    model.forward = lambda windows: form(2 * windows[:, -1] + 103)
    errors = np.arange(3, ROWS - 3)
    expected = {"mae": errors.mean(), "mse": (errors**2).mean()}
    assert evaluate(task, model, node) == (pytest.approx(expected), len(errors))
    batch = next(iter(task.train_batches(node)))
    assert float(task.loss(model, batch)) == pytest.approx(float(batch[0][:, -1].square().mean()))


def test_an_output_with_several_values_for_a_window_is_refused(node):
    with pytest.raises(TaskError, match=r"\[28, 4\]"):
        Forecast().loss(nn.Flatten(), next(iter(Forecast().train_batches(node))))


def test_evaluation_without_held_out_data_counts_no_example(node):
    next(node.recordings.glob("00000002*")).unlink()
    task = Forecast()
    metrics, examples = evaluate(task, task.model(), node)
    assert (math.isnan(metrics["mae"]), examples) == (True, 0)
    assert evaluate(task, task.model(), None) == ({}, None)


def test_the_headline_is_that_of_the_default_evaluation_only(node):
    task = task_with(target=None, horizon_seconds=0, loss=lambda _, model, x: model(x).mean())
    assert evaluate(task, nn.Flatten(), node) == ({"loss": pytest.approx(9.5)}, ROWS - 3)
    tasks = Forecast, task, task_with(evaluate=lambda *_: {}), task_with(headline_metric="mse")
    assert [each.headline_metric for each in tasks] == ["mae", "loss", None, "mse"]
    assert [each.headline_direction for each in tasks] == ["min", "min", None, "min"]


def test_it_suits_a_private_job(node):
    assert examine(Forecast(), node).obstacles == examine(Forecast()).obstacles == ()


def test_the_declaration_follows_the_jobs_parameters():
    class Tuned(Forecast):
        class Parameters(BaseModel):
            hold: float = 5

        hold_seconds = property(lambda self: self.parameters.hold)

    assert make_task(Tuned, {"hold": 9}).signal_input.hold_seconds == {"Speed": 9, "Heat": 9}


@pytest.mark.parametrize(
    ("attributes", "text"),
    [
        ({"signals": "Speed"}, "not a str"),
        ({"signals": {"a", "b"}}, "not a set"),
        ({"signals": ["a", "a"]}, "each signal once"),
        ({"signals": {"a": (0, 1)}}, r"units has \(0, 1\)"),
        ({"window": 2.5}, "window has 2.5, but it should be a valid integer"),
        ({"rate": math.nan}, "rate has nan"),
        ({"horizon_seconds": 0.2}, "whole number of rows"),
        ({"horizon_seconds": -1}, ": horizon_seconds has -1"),
        ({"hold_seconds": 0}, "hold_seconds.Speed has 0"),
        ({"offsets": {"Sped": 1}}, "'Sped', which is not a declared signal"),
        ({"target": None}, "need a target"),
        ({"target": None, "horizon_seconds": 0}, "declare a target, or implement loss"),
        ({"batch_size": 0}, "batch_size must be"),
    ],
)
def test_a_faulty_declaration_is_refused_with_the_cause(attributes, text):
    with pytest.raises(TaskError, match=text):
        declared_input(task_with(**attributes))


def test_only_a_signal_task_declares_an_input_and_it_must():
    own = dict.fromkeys(Task.__abstractmethods__) | {"signals": ["a"], "rate": 1}
    assert declared_input(type("Old", (Task,), own | {"window": 2, "signal_input": 1})()) is None
    with pytest.raises(TaskError, match="must declare window"):
        declared_input(type("New", (SignalTask,), own)())


@pytest.mark.parametrize("files", [["data/a.DBC"], ["b.dbc"], ["data/a.dbc", "b.dbc"]])
def test_dbc_files_are_found_with_the_data_and_beside_the_task(tmp_path, monkeypatch, files):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "trip.log").write_text(sample_logs.trip(0, 15, sample_logs.START))
    for name in files:
        (tmp_path / name).write_text(sample_logs.DBC)
    monkeypatch.setitem(sys.modules, "beside", SimpleNamespace(__file__=tmp_path / "task.py"))
    task = task_with(__module__="beside", target="AngularRateZ")
    assert task.trips(Node(id="car", data_directory=tmp_path / "data")).units == ("m/s", "deg/s")


@pytest.mark.parametrize("rate", [3, 50])
def test_an_input_and_the_target_that_is_logged_with_it_stay_together(tmp_path, rate):
    stamps = 1_790_000_000 * 10**9 + np.cumsum(np.random.default_rng(0).integers(4e7, 6e7, 100))
    rows = "".join(f"{stamp},{number},{-number}\n" for number, stamp in enumerate(stamps))
    (tmp_path / "a.csv").write_text(f"time [ns],Speed,Heat\n{rows}")
    task, node = task_with(rate=rate, horizon_seconds=0), Node(id="car", data_directory=tmp_path)
    windows, truths = task.windows(node)[:]
    latest = (stamps / 1e9).searchsorted(task.trips(node)[0].times[3:], "right") - 1
    assert windows[:, -1, 0].tolist() == (-truths).tolist() == latest.tolist()
