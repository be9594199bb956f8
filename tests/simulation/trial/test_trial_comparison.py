"""``try`` simulates a step time, counts clamped updates, and compares a parameter's values."""

from __future__ import annotations

import argparse
import json
import math
import shlex
import threading

import pytest
import torch
from pydantic import BaseModel, Field
from torch import nn

from hetertrain import Task
from hetertrain_core.base.errors import SettingsError, TaskError, TrainError
from hetertrain_lab import cli
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.report import write_report
from hetertrain_lab.trial import run as trial
from hetertrain_lab.trial.checks import probe as trial_probe
from hetertrain_lab.trial.comparison import has_diverged
from hetertrain_lab.trial.timing import time_step
from tests.support.simulation.trials import no_forecast

SHORT = "--steps 80 --step-seconds 0.2"


class Price(Task):
    """Learns one number from noisy batches, which come from PyTorch's global generator."""

    class Parameters(BaseModel):
        rate: float = Field(0.05, ge=0)
        price: float = 5.0
        fault: str = ""

    headline_metric, headline_direction = "error", "min"

    def __init__(self):
        if self.parameters.fault == "start":
            raise KeyError("start")

    def model(self, _node):
        return nn.Linear(1, 1, bias=False)

    def train_batches(self, _node):
        return [torch.tensor(self.parameters.price)]

    def examples(self, node):
        return int(self.parameters.fault != "empty" or node.labels["index"] == "0")

    def loss(self, model, batch):
        return (model.weight.sum() - batch - 0.01 * torch.randn(())) ** 2

    def local_step(self, model, optimizer, batches, step):
        fault = self.parameters.fault if step.version else ""
        if fault == "bug":
            raise KeyError("speed")
        loss = super().local_step(model, optimizer, batches, step)
        if fault == "drifts":
            model.weight.data -= 10
        return math.nan if fault == "nan" else loss

    def evaluate(self, model, _node):
        return {"error": abs(model.weight.item() - self.parameters.price)}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=self.parameters.rate)


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Run the command without baselines, rehearsal and page; return its JSON results or text."""
    monkeypatch.setattr(References, "measure", lambda *_: {})
    monkeypatch.setattr(trial, "listen_for_interrupts", threading.Event)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])
    monkeypatch.setattr(trial, "forecast", no_forecast)

    def run(flags):
        parser = argparse.ArgumentParser()
        cli.add_try_arguments(parser)
        words = [f"{__name__}:Price", "--vehicles", "2", "--output", str(tmp_path)]
        cli.run_try(parser.parse_args(words + shlex.split(flags)))
        text = capsys.readouterr().out
        return json.loads(text)["results"] if "--json" in flags else " ".join(text.split())

    return run


@pytest.mark.slow
def test_the_printed_flags_repeat_a_run_at_the_measured_step_time(run, monkeypatch) -> None:
    clock = (9.0 * tick for tick in range(99))
    monkeypatch.setattr(trial_probe, "time_step", lambda step: time_step(step, clock.__next__))
    first = run("--json")
    assert (first["step_seconds"], first["measured_step_seconds"]) == (10, 10)
    assert first["fleet"] < 2
    again = run(f"{first['repeat_with']} --json")
    assert again == first | {"step_seconds_basis": "given", "measured_step_seconds": None}


def test_a_run_with_few_updates_says_so(run) -> None:
    assert "merged only 2 updates" in run("--steps 5 --step-seconds 0.0003")


@pytest.mark.parametrize("seconds", [0.1, 0.5, 20])
def test_a_short_run_merges_the_work_of_all_vehicles_and_trains_no_longer(
    seconds, run, monkeypatch
) -> None:
    runs, report = [], trial.fleet_report
    monkeypatch.setattr(trial, "fleet_report", lambda *a: runs.append(a[0]) or report(*a))
    run(f"--steps 2 --step-seconds {seconds}")
    result = runs[0].result
    assert all(each.updates for each in result.vehicles.values() if each.steps)
    assert runs[0].last.version == result.versions > 0
    assert result.updates == runs[0].updates.num_sent
    assert result.steps <= 2 * (2 + 1)


@pytest.mark.slow
def test_clamped_updates_are_counted_and_explained(run) -> None:
    found = run(f"{SHORT} --set price=24000 --json")
    assert 0 < found["clamped"] == found["update_problems"]["clamped"]["count"] <= found["updates"]
    text = run(f"{SHORT} --set price=24000")
    assert f"{found['clamped']} of {found['updates']} updates were clamped" in text
    assert found["update_problems"]["clamped"]["remedy"] in text


@pytest.mark.soak
@pytest.mark.parametrize(
    "length", [SHORT, "--days 4 --minutes-a-day 1 --never-together --step-seconds 0.2"]
)
def test_the_best_value_has_the_results_of_a_run_of_its_own(run, length) -> None:
    found = run(f"{length} --compare rate=0.001,0.05,0 --json")
    assert found["comparison"]["best"] == "0.05"
    assert [row["status"] for row in found["comparison"]["rows"]] == [*["trained"] * 2, "stalled"]
    assert (found["clamped"], found["update_problems"]) == (0, {})
    assert found | {"comparison": None} == run(f"{length} --set rate=0.05 --json")


@pytest.mark.slow
def test_a_value_that_goes_wrong_is_a_row_and_never_the_best(run) -> None:
    found = run(f"{SHORT} --compare fault=start,bug,nan,drifts,empty,none --json")["comparison"]
    assert found["best"] == "none"
    assert {row["value"]: row["status"] for row in found["rows"] if row["reason"]} == {
        "start": "failed",
        "bug": "failed",
        "nan": "diverged",
        "drifts": "diverged",
        "empty": "incomparable",
    }


@pytest.mark.slow
def test_table_plot_and_page_take_any_text_as_a_value(run, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(trial, "write_report", write_report)
    text = run(f"""{SHORT} --compare 'fault=bug,"a,b",<i>$^$[/x]'""")
    assert "a,b │ * best" in text
    assert "a,b and <i>$^$[/x] give identical results" in text
    page = (tmp_path / "report.html").read_text()
    assert "fault=bug failed" in page
    assert "<i>" not in page


def test_a_comparison_without_a_trained_value_fails_with_each_reason(run) -> None:
    with pytest.raises(TrainError, match=r"fault=start failed.*fault=nan diverged"):
        run(f"{SHORT} --compare fault=start --compare fault=nan")


def test_a_comma_in_set_is_part_of_the_value(run) -> None:
    assert run("--steps 5 --step-seconds 1 --set fault=start,bug --json")["comparison"] is None


@pytest.mark.parametrize(
    ("scores", "expected"),
    [((-5, -1, -50), True), ((0.1, 0.8, 0.11), True), ((-5, -1, -2), False), ((9, 9, 8), False)],
)
def test_a_collapse_is_divergence_and_a_setback_is_not(scores, expected) -> None:
    assert has_diverged(*scores) is expected


@pytest.mark.parametrize(
    ("flags", "kind", "message"),
    [
        ("--compare rate", SettingsError, "NAME=A,B,C"),
        ("--compare =1,2", SettingsError, "NAME=A,B,C"),
        ("--compare 'fault=\"a,b'", SettingsError, "double quotes"),
        ("--compare rate=1", SettingsError, "2 to 12 values"),
        ("--compare rate=1,,2", SettingsError, "empty"),
        ("--compare rate=0.1,1e-1", SettingsError, "repeats"),
        ("--compare rate=1,2 --compare price=1,2", SettingsError, "one parameter"),
        ("--compare rate=1,2 --set rate=3", SettingsError, "both"),
        ("--compare rate=1,2 --epsilon 4", SettingsError, "no --compare"),
        ("--compare rat=1,2", TaskError, "is it 'rate'"),
        ("--compare rate=1,-1", TaskError, "rate=-1"),
        ("--step-seconds 1 --epsilon 4", SettingsError, "no --step-seconds"),
        *((f"--step-seconds {s}", SettingsError, "must be from") for s in ("0", "nan", "501")),
    ],
)
def test_bad_input_is_refused_before_a_model_is_built(run, monkeypatch, flags, kind, message):
    monkeypatch.setattr(Price, "model", lambda *_: pytest.fail("a model was built"))
    with pytest.raises(kind, match=message):
        run(flags)
