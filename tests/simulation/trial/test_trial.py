"""``try`` and the simulator treat a task as a real fleet does."""

from __future__ import annotations

import functools
import json
import math
import re
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task, read_table
from hetertrain_core.base.errors import SettingsError, TaskError, TrainError
from hetertrain_lab import cli
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.simulation_report import result_rows, write_simulation_page
from hetertrain_lab.sim.learning.dealing import deal_table
from hetertrain_lab.sim.learning.trainers import Lesson
from hetertrain_lab.sim.scenario import Learning, parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_lab.trial import run as trial
from tests.support.simulation.shown_trial import run_trial
from tests.support.simulation.trials import no_forecast

CARS = {"anna": (-5, 4), "bert": (5, 4), "carl": (0, 2)}
"""Each car's constant target, and its number of rows."""


class Level(Task):
    """Keeps its vehicle's rows on the task object."""

    class Parameters(BaseModel):
        fault: str = ""
        faulty: str = "carl"

    rows = None

    def read(self, node):
        self.rows = self.rows or read_table(node.data_directory / "rows.csv")
        return torch.tensor([[row.number("y")] for row in self.rows])

    def has(self, fault):
        return self.parameters.fault == fault and self.rows[0]["car"] in self.parameters.faulty

    def model(self, node):
        model = nn.Linear(1, 1)
        nn.init.constant_(model.bias, 20.0)
        if node is not None:
            self.read(node)
        scale = 2.0 if node is not None and self.has("frozen") else 1.0
        model.register_buffer("scale", torch.tensor(scale), persistent=False)
        return model

    def train_batches(self, node):
        return torch.utils.data.DataLoader(self.read(node)[: self.examples(node)], 4, shuffle=True)

    def examples(self, node):
        return len(self.read(node)) * (not self.has("empty"))

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(torch.zeros_like(batch)), batch)

    def local_step(self, model, optimizer, batches, step):
        if step.version > 0 and self.has("bug"):
            raise KeyError("speed")
        loss = super().local_step(model, optimizer, batches, step)
        return math.nan if step.version > 0 and self.has("diverges") else loss

    def evaluate(self, model, node):
        rows = self.read(node)
        assert not model.training
        if self.has("raises"):
            raise ValueError("no trips")
        mse = math.nan if self.has("nan") else self.loss(model, rows).item()
        return {"mse": np.float32(mse), "examples": len(rows)}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.3)


class Personal(Level):
    local = ("bias",)
    headline_metric, headline_direction = "mse", "min"

    def evaluate(self, model, node):
        return {"first": 1.0} | super().evaluate(model, node)


class Diverging(Level):
    """One car's steps throw its bias far away."""

    def local_step(self, model, optimizer, batches, step):
        loss = super().local_step(model, optimizer, batches, step)
        if self.has("jumps"):
            model.bias.data += 1e7
        return loss


@pytest.fixture
def table(tmp_path: Path) -> Path:
    rows = "".join(f"{car},{y}\n" * count for car, (y, count) in CARS.items())
    (tmp_path / "rows.csv").write_text(f"car,y\n{rows}")
    return tmp_path / "rows.csv"


@pytest.fixture
def run(table: Path, monkeypatch: pytest.MonkeyPatch):
    """Run a trial in this process and without plots; test_try.py has processes and a page."""
    monkeypatch.setattr(References, "measure", lambda it, *_: it.pooled() | it.alone(it.nodes))
    monkeypatch.setattr(trial, "listen_for_interrupts", threading.Event)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])

    def run(task="Level", vehicles=3, steps=30, days=None, schedule=(), **parameters):
        if not schedule:
            monkeypatch.setattr(trial, "forecast", no_forecast)
        settings = trial.TrialSettings(
            task=f"{__name__}:{task}",
            num_vehicles=vehicles,
            steps=steps,
            step_seconds=0.16,
            days=days,
            schedule=dict(schedule),
            parameters=parameters,
            data=table,
            by="car",
            directory=table.parent / "out",
        )
        return json.loads(json.dumps(run_trial(settings), allow_nan=False))

    return run


@pytest.fixture
def learning(table: Path) -> dict:
    folder = table.parent / "data"
    deal_table(table, "car", 3, folder)
    return {"task": f"{__name__}:Personal", "data_directory": folder, "measures_on_nodes": True}


@pytest.mark.slow
def test_each_vehicle_has_its_own_task_object_and_weighs_by_examples(run, capsys) -> None:
    found = run(steps=60)
    assert 19.99 < found["fleet"] < 30
    assert 19.99 < found["pooled"] < 30  # The best version is chosen by bounded say, not by mean.
    assert 19.99 < found["last"]["pooled"] < 20.5
    assert found["alone_own"] < 0.01
    assert found["alone_mean"] == pytest.approx((45 + 45 + 20) / 3, rel=0.01)
    assert found["basis"]["fleet"] == "3 nodes, 10 examples"
    assert "headline_direction" not in capsys.readouterr().out


class Unnamed(Level):
    def evaluate(self, model, node):
        found = super().evaluate(model, node)
        return {"deviation": found.pop("mse"), **found} if "mse" in found else found


def test_a_metric_without_a_direction_is_refused(run) -> None:
    with pytest.raises(TaskError, match=r"'deviation'.*headline_direction"):
        run("Unnamed")


@pytest.mark.slow
def test_the_fleet_and_the_pooled_model_have_personal_layers(run) -> None:
    found = run("Personal", steps=100)
    assert (found["metric"], found["warnings"]) == ("mse", [])
    assert max(found["fleet"], found["pooled"]) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "reason"),
    [("nan", "mse is nan"), ("raises", "evaluate raised ValueError"), ("frozen", "frozen tensors")],
)
def test_a_vehicle_without_a_value_is_named_and_costs_the_others_nothing(
    run, fault, reason
) -> None:
    found = run(fault=fault)
    assert all("2 of 3 nodes, 8 examples" in basis for basis in found["basis"].values())
    assert f"car carl: {reason}" in found["warnings"][-1]


@pytest.mark.slow
def test_a_vehicle_without_training_data_is_named_and_left_out(run) -> None:
    found = run(fault="empty", faulty="anna")
    assert found["left_out"] == {"car anna": "no training examples"}
    assert found["basis"]["fleet"] == found["basis"]["pooled"] == "2 nodes, 6 examples"


@pytest.mark.parametrize(
    ("fault", "reason"), [("nan", "mse is nan"), ("raises", "no trips"), ("empty", "no training")]
)
def test_a_trial_without_any_value_fails_with_the_reason(run, fault, reason) -> None:
    with pytest.raises(TaskError, match=f"no vehicle .*car anna.*{reason}"):
        run(fault=fault, faulty="anna bert carl")


@pytest.mark.parametrize(
    ("fault", "kind", "text"),
    [("diverges", TrainError, "the loss is nan"), ("bug", TaskError, "KeyError.*test_trial.py")],
)
def test_an_error_in_a_later_version_is_typed_and_names_the_vehicle(run, fault, kind, text) -> None:
    with pytest.raises(kind, match=f"^car anna: {text}"):
        run(steps=60, fault=fault, faulty="anna")


@pytest.mark.slow
def test_refused_updates_are_reported_with_their_number_tensor_and_cause(run, capsys) -> None:
    found = run("Diverging", steps=60, fault="jumps", faulty="anna")
    count = found["refused"]["too_large"]
    (warning,) = (text for text in found["warnings"] if "refused" in text)
    assert warning.startswith(f"{count} of ")
    assert "from car anna: tensor 'bias' changed by up to" in warning
    assert "learning rate" in warning
    assert found["update_problems"]["too_large"]["count"] == count
    assert "updates were refused" in capsys.readouterr().out


def test_a_trial_says_where_its_references_are_limited(run, monkeypatch) -> None:
    monkeypatch.setattr(trial, "SECONDS", 0.0)
    warnings = "\n".join(run(vehicles=2)["warnings"])
    assert "holds up to 2 real ones" in warnings
    assert "car anna+carl alone stopped early" in warnings
    assert "allowed 1 of 60 steps" in warnings


def test_personal_tensors_outlive_a_restart(learning) -> None:
    lesson = Lesson(Learning(**learning), 3, 1)
    first = lesson.learner(0, 1)
    first.step()
    assert lesson.learner(0, 2).model.bias.item() == first.model.bias.item() != 20


@pytest.mark.slow
def test_a_target_respects_the_direction_and_the_page_escapes_names(learning, tmp_path) -> None:
    plain = {"name": "<i>", "vehicles": [{"count": 3}], "learning": learning | {"target": 0.5}}
    result = simulate(parse_scenario(plain), 1, is_checked=False)
    assert (result.evaluations[0].version, result.curve()[0][1]) == (0, pytest.approx(420))
    assert result.reached_at is not None
    assert result.final(3) <= 0.5
    assert "3 nodes, 10 examples" in dict(result_rows(result)[2])["mse"]
    write_simulation_page(tmp_path / "page.html", result)
    assert "<i>" not in (tmp_path / "page.html").read_text()


def test_json_has_null_for_what_is_not_finite(capsys) -> None:
    cli.print_results("try", {}, {"values": [math.nan, math.inf]})
    assert json.loads(capsys.readouterr().out)["results"] == {"values": [None, None]}


def test_rows_arrive_in_order_and_all_rows_judge(learning, tmp_path) -> None:
    rows = "".join(f"anna,{y}\n" for y in range(8))
    (learning["data_directory"] / "vehicle-000" / "rows.csv").write_text(f"car,y\n{rows}")
    lesson = Lesson(Learning(**learning, arrives=True), 3, 1, tmp_path / "growing")
    for life, count in ((1, 2), (2, 6)):
        lesson.reveal(0, count / 8)
        assert lesson.examples(0) == count
        assert [row.number("y") for row in lesson.learner(0, life).task.rows] == [*range(count)]
        assert lesson.results(lesson.initial)[0].examples == 8


def test_a_task_that_caches_its_table_by_path_still_sees_it_grow(learning, tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "read_table", functools.cache(read_table))
    lesson = Lesson(Learning(**learning, arrives=True), 3, 1, tmp_path / "growing")
    for count in (1, 2, 4):
        lesson.reveal(0, count / 4)
        assert lesson.examples(0) == count


@pytest.mark.slow
def test_a_trial_over_days_takes_its_traffic_from_its_own_run(run) -> None:
    found = run(steps=None, days=2, schedule={"minutes_a_day": 1})
    assert found["days"] == 2
    assert 19.99 < found["fleet"] < 50
    assert found["megabytes_per_node_month"] > 0
    assert "projected" not in found["megabytes_basis"]


@pytest.mark.slow
def test_more_trips_cost_more_megabytes(run) -> None:
    few, many = (run(schedule={"trips_a_day": n})["megabytes_per_node_month"] for n in (1, 6))
    assert 0 < few < many


@pytest.mark.parametrize(
    ("given", "message"),
    [({"days": 2}, "--days or --steps"), ({"schedule": {"minutes_a_day": 2000}}, "fewer minutes")],
)
def test_a_schedule_that_cannot_take_effect_is_refused(run, given, message) -> None:
    with pytest.raises(SettingsError, match=message):
        run(**given)


class Collapsing(Level):
    def local_step(self, model, optimizer, batches, step):
        optimizer.param_groups[0]["lr"] = 0.1 / 2**step.total
        return super().local_step(model, optimizer, batches, step)


@pytest.mark.slow
def test_a_trial_warns_of_a_learning_rate_that_collapses_early(run):
    assert re.search(r"\b7 steps.* 1 %", str(run("Collapsing")["warnings"]))
