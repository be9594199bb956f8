"""``try`` answers first, keeps its forecast cheap, and compares models that no data has chosen."""

from __future__ import annotations

import argparse
import itertools
import json
import re
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from hetertrain import Node, Task, try_task
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_lab import cli
from hetertrain_lab.demo.references import References
from hetertrain_lab.trial import fleet, turns
from hetertrain_lab.trial import run as trial
from hetertrain_lab.trial.analysis import forecast
from hetertrain_lab.trial.analysis.verdict import judge_gap
from hetertrain_lab.trial.gap import Scale, gap_text

SHORT = {"vehicles": 3, "steps": 40, "step_seconds": 0.1, "skip_export": True}
APART = SHORT | {"never_together": True}
CALLS = Counter()


class Overshoot(Task):
    """Training moves one value from 0 to 2, but the held-out data of car n wants 1 + n / 10."""

    headline_metric, headline_direction = "error", "min"

    def model(self):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_batches(self, _node):
        return [torch.ones(1, 1)]

    def examples(self, _node):
        return 1

    def loss(self, model, batch):
        CALLS["steps"] += 1
        return (model(batch) - 2).square().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

    def evaluate(self, model, node):
        return {"error": abs(model.weight.item() - 1 - int(node.labels["index"]) / 10)}


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    monkeypatch.setattr(References, "measure", lambda it, *_: it.pooled() | it.alone(it.nodes))
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])


@pytest.fixture
def simulated(monkeypatch):
    """The turns that forecasts have simulated. The clock counts a second for each step."""
    found = []
    for module in (fleet, forecast, turns):
        monkeypatch.setattr(module, "process_time", lambda: CALLS["steps"] + CALLS["extra"])
    monkeypatch.setattr(trial, "SECONDS", 1e9)
    monkeypatch.setattr(
        forecast, "run_turns", lambda *a: found.append(turns.run_turns(*a)) or found[-1]
    )
    return found


def command(tmp_path, *flags):
    parser = argparse.ArgumentParser()
    cli.add_try_arguments(parser)
    words = f"{__name__}:Overshoot --vehicles 3 --steps 40 --step-seconds 0.1 --output {tmp_path}"
    cli.run_try(parser.parse_args([*words.split(), *flags]))


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("later", ["check_release", "forecast", "write_report"])
@pytest.mark.parametrize(("flags", "stream"), [((), "out"), (("--json",), "err")])
def test_the_comparison_is_printed_before_any_later_work(
    monkeypatch, capsys, tmp_path, later, flags, stream
):
    monkeypatch.setattr(trial, later, lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        command(tmp_path, *flags)
    assert "pooled" in getattr(capsys.readouterr(), stream)
    assert (tmp_path / "best-model.safetensors").is_file()


@pytest.mark.slow
def test_a_result_shows_what_the_command_has_printed_in_parts(capsys):
    given = {"compare": {"server_rate": [0.5, 1]}, "explain": True}
    result = try_task(Overshoot, show=True, **SHORT, **given)
    printed = capsys.readouterr().out
    result.show()
    assert capsys.readouterr().out == printed
    assert printed.index("last version") < printed.index("held out") < printed.index("Forecast")


def test_a_skipped_forecast_projects_nothing_and_stays_skipped(monkeypatch, capsys, tmp_path):
    monkeypatch.delattr(forecast, "estimate")
    command(tmp_path, "--skip-forecast", "--steps=3", "--json")
    found = json.loads(capsys.readouterr().out)["results"]
    assert (found["forecast"], found["megabytes_per_node_month"]) == (None, None)
    assert "--skip-forecast" in found["next"]


def test_an_interrupt_of_the_forecast_keeps_all_else(monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(forecast, "estimate", interrupted)
    result = try_task(Overshoot, **SHORT)
    assert result.details["forecast"] is None
    assert None not in result.baselines.values()


def test_turns_are_not_begun_if_they_would_be_too_few(simulated):
    found = try_task(Overshoot, **APART).details["forecast"]
    assert (simulated, found["days"]) == ([], None)
    assert re.search(r"about \d+ steps, and this run has made 120. Use more", found["notes"][-1])
    assert found["first_month_megabytes"]["likely"] > 0


@pytest.mark.slow
def test_turns_make_no_more_steps_than_the_fleet(simulated):
    found = try_task(Overshoot, **APART | {"steps": 250}).details["forecast"]
    assert 500 < simulated[0].result.steps <= 3 * 250
    assert found["days"]["likely"] >= 1


@pytest.mark.slow
def test_turns_take_no_more_cpu_time_than_the_fleet(simulated, monkeypatch):
    take_turn, count = turns.TurnLoop._take_turn, itertools.count()

    def costly(*given):
        CALLS["extra"] += 100
        next(count)
        return take_turn(*given)

    monkeypatch.setattr(turns.TurnLoop, "_take_turn", costly)
    try_task(Overshoot, **APART | {"steps": 250})
    (run,) = simulated
    assert 500 < run.result.steps + 100 * next(count) <= run.cpu_seconds


@pytest.mark.parametrize(
    ("size", "steps", "flattery"), [(3, 100, 0.1), pytest.param(100, 20, 0, marks=pytest.mark.slow)]
)
def test_each_side_counts_with_its_last_model_above_the_one_that_the_held_out_data_chose(
    size, steps, flattery, capsys, tmp_path
):
    for car in range(3):
        (tmp_path / f"car-{car}").mkdir()
        (tmp_path / f"car-{car}" / "rows.txt").write_text("1")
    given = SHORT | {"steps": steps, "vehicles": size}
    result = try_task(Overshoot, tmp_path, skip_forecast=True, show=True, **given)
    best = {"fleet": result.metrics["error"], **result.baselines}

    assert result.last == pytest.approx(dict.fromkeys(best, 0.9), abs=0.1)
    assert all(best[side] <= result.last[side] - flattery for side in best.keys() - {"fleet"})
    own = [(v["fleet_last"], v["alone_last"]) for v in result.details["by_vehicle"].values()]
    assert own == [pytest.approx((each, each), abs=0.1) for each in (1, 0.9, 0.8)]
    printed = capsys.readouterr().out
    for label, values in (("error", result.last), ("best", best)):
        row = re.findall(r"[\d.]+", re.search(rf"│ {label} .*", printed)[0])
        assert [*map(float, row)] == pytest.approx([values[side] for side in best], abs=1e-3)


@pytest.mark.slow
def test_the_stated_gap_is_not_one_that_the_held_out_data_chose():
    result = try_task(Overshoot, skip_forecast=True, **SHORT | {"steps": 100, "step_seconds": 0.4})
    gap, setback = result.details["advice"]

    assert gap == gap_text(Headline("error", "min"), result.last["fleet"], result.last["pooled"])
    assert setback.startswith("The fleet and the pooled model did clearly better earlier")
    assert "Among the best models, the fleet's error is" in setback
    saved = Overshoot().evaluate(result.model, Node(id="car", labels={"index": "1"}))["error"]
    assert saved == pytest.approx(result.details["by_vehicle"]["vehicle-001"]["fleet"])


@pytest.mark.parametrize(
    ("pooled", "pooled_last", "is_behind"),
    [(0.1, 0.1, True), (0.2, 0.2, False), (0.1, 0.3, None), (0.1, None, None)],
)
def test_a_pooled_model_that_overfits_does_not_clear_the_fleet(pooled, pooled_last, is_behind):
    headline, last = Headline("error", "min"), SimpleNamespace(metrics={"error": 0.2})
    scale = Scale(headline, [(0, 1.0), (1, 0.2)])
    run = SimpleNamespace(headline=headline, last=last, figure=0.2, scale=scale)
    assert judge_gap(run, pooled, pooled_last) is is_behind
