"""``try`` says why a fleet is behind, and what a larger fleet will cost."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import signal
import threading
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task, read_table
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_lab import cli
from hetertrain_lab.demo.interrupts import listen_for_interrupts
from hetertrain_lab.demo.references import References
from hetertrain_lab.trial import run as trial
from hetertrain_lab.trial import turns
from hetertrain_lab.trial.analysis import explanation
from hetertrain_lab.trial.analysis.duration import time_to_gain
from hetertrain_lab.trial.analysis.explanation import GapCause
from hetertrain_lab.trial.analysis.forecast import costs_of, forecast
from hetertrain_lab.trial.fleet import references_of
from hetertrain_lab.trial.gap import Scale
from tests.support.simulation.trials import no_forecast

SHORT = "--steps 40 --step-seconds 0.1"
LONG = "--steps 200 --step-seconds 0.1"
ERROR, ACCURACY = Headline("error", "min"), Headline("accuracy", "max")


class Line(Task):
    """Each car sees its own range of y = 2x, or with BatchNorm its own step of a staircase."""

    class Parameters(BaseModel):
        rate: float = 0.05
        batch_norm: bool = False
        needs_rows: int = 0
        policy: str = ""

    headline_metric, headline_direction = "error", "min"
    cached = None

    def rows(self, node):
        if self.cached is None:
            table = read_table(node.data_directory / "rows.csv")
            self.cached = torch.tensor([[row.number("x")] for row in table])
        return self.cached

    def model(self, _node):
        return nn.Sequential(*[nn.BatchNorm1d(1)] * self.parameters.batch_norm, nn.Linear(1, 1))

    def train_batches(self, node):
        return [self.rows(node)]

    def examples(self, node):
        return len(self.rows(node))

    def loss(self, model, batch):
        target = (batch + 0.5).floor() if self.parameters.batch_norm else batch
        return nn.functional.mse_loss(model(batch), 2 * target) + 0.01

    def local_step(self, model, optimizer, batches, step):
        if step.version and len(self.cached) < self.parameters.needs_rows:
            raise ValueError("too few rows")
        return super().local_step(model, optimizer, batches, step)

    def evaluate(self, model, node):
        return {"error": self.loss(model, self.rows(node))}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.parameters.rate)


def as_after_a_long_run(sample, vehicles, fleet):
    """Forecast with the allowance of a run that has trained long enough to pay for its turns."""
    result = replace(fleet.result, steps=turns.steps_wanted(sample, costs_of(sample, vehicles)))
    return forecast(sample, vehicles, replace(fleet, result=result, cpu_seconds=inf))


@pytest.fixture
def runs(monkeypatch):
    """The fleets' runs that were reported."""
    found, report = [], trial.fleet_report
    monkeypatch.setattr(trial, "fleet_report", lambda *a: found.append(a[0]) or report(*a))
    return found


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Run the command on three folders, in this process; return its JSON results or text."""
    for car in range(3):
        (folder := tmp_path / "cars" / f"car-{car}").mkdir(parents=True)
        rows = "".join(f"{car - 1.5 + row * 7 % 24 / 24}\n" for row in range(24))
        (folder / "rows.csv").write_text(f"x\n{rows}")
    monkeypatch.setattr(References, "measure", lambda it, *_: it.pooled() | it.alone(it.nodes))
    monkeypatch.setattr(trial, "listen_for_interrupts", threading.Event)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])

    monkeypatch.setattr(turns, "STEPS_MIN", 1000)

    def run(flags, *, forecasts=False, by=forecast):
        monkeypatch.setattr(trial, "forecast", by if forecasts else no_forecast)
        parser = argparse.ArgumentParser()
        cli.add_try_arguments(parser)
        words = [f"{__name__}:Line", f"--data={tmp_path / 'cars'}", f"--o={tmp_path / 'out'}"]
        cli.run_try(parser.parse_args(words + shlex.split(flags)))
        text = capsys.readouterr().out
        return json.loads(text)["results"] if "--json" in flags else " ".join(text.split())

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "cause", "remedy"),
    [
        (
            "--steps 80 --step-seconds 0.1 --set batch_norm=true --option fix_batch_norm=off",
            "batch_norm",
            "GroupNorm",
        ),
        (f"{SHORT} --set rate=0.005", "short_run", "--steps 160"),
    ],
)
def test_the_planted_cause_ranks_first_and_has_a_remedy(run, flags, cause, remedy):
    found = run(f"{flags} --explain --json")["explanation"]
    first = found["causes"][0]

    assert (first["cause"], first["share"] > 0.5) == (cause, True)
    assert remedy in first["remedy"]
    shares = [each["share"] for each in found["causes"] if not each["not_tested"]]
    assert sum(shares) + found["unexplained"] == pytest.approx(1)


@pytest.mark.slow
def test_a_comparison_of_fixed_statistics_says_when_they_were_fixed_and_why(run):
    flags = "--steps 200 --step-seconds 0.1 --equal-hardware --set batch_norm=true"
    found = run(f"{flags} --compare fix_batch_norm=off,auto --json")
    said = f"fixed since version {found['batch_norm']['fixed_at']}, because vehicles differ"
    assert said in found["advice"][0]


@pytest.mark.slow
def test_a_short_run_is_told_so_and_shows_each_vehicle_beside_itself_alone(run):
    found = run(f"{LONG} --set rate=0.005 --json")
    assert (found["is_still_improving"], found["is_behind"]) == (True, True)
    assert list(found["by_vehicle"]) == ["car-0", "car-1", "car-2"]
    values = [(each["fleet"], each["alone"]) for each in found["by_vehicle"].values()]
    means = [sum(column) / 3 for column in zip(*values, strict=True)]
    assert means == pytest.approx([found["fleet"], found["alone_own"]])

    text = run(f"{LONG} --set rate=0.005")
    assert found["gap_percent"] == pytest.approx(100 * (found["fleet"] / found["pooled"] - 1))
    assert all(part in text for part in ("--steps 800", "% worse than", "of 3 vehicles"))


@pytest.mark.slow
def test_a_fleet_that_is_not_behind_gets_no_controls(run):
    found = run("--steps 200 --step-seconds 0.1 --set rate=0.2 --equal-hardware --explain --json")
    assert (found["explanation"], found["is_still_improving"]) == (None, False)
    gap, remark = found["advice"]
    assert re.fullmatch(r"The fleet's \w+ is .+ % (worse|better) than the pooled model's\.", gap)
    assert remark == "The fleet is not clearly behind the pooled model, so no control has run."


@pytest.mark.parametrize(
    ("gains", "shares"),
    [
        ((0.8, 0.0, 0.5), (0.8, 0.0, 0.0)),
        ((0.5, 0.5, None), (0.25, 0.75, None)),
        ((0.5, 0.5, 0.9), (0.25, 0.0, 0.75)),
        ((None, 0.8, 0.2), (None, 0.6, 0.2)),
    ],
)
def test_hardware_and_batch_norm_share_their_gain_with_the_data(gains, shares):
    divided = explanation._divide(*(GapCause(name="", share=each) for each in gains))
    assert [each.share for each in divided] == pytest.approx(shares)


@pytest.mark.parametrize(
    ("headline", "values", "pooled", "is_behind"),
    [
        (ERROR, (420, 0.71), 0.16, True),
        (ERROR, (420, 0.002), 0.001, False),
        (ACCURACY, (0.1, 0.97), 0.98, True),
        (ACCURACY, (0.1, 0.7), 0.705, False),
        (ACCURACY, (0.1, 0.9, 0.86, 0.9, 0.86, 0.9), 0.92, False),
        (ERROR, (1, 0.8, 2.6, 1.4, 3, 0.7), 0.16, True),
        (Headline("likelihood", "max"), (-3, 9), 10, True),
        (ACCURACY, (0.1, 0.9), float("nan"), False),
    ],
)
def test_a_gap_is_clear_beyond_noise_and_at_any_scale(headline, values, pooled, is_behind):
    assert Scale(headline, list(enumerate(values))).is_behind(values[-1], pooled) is is_behind


def test_the_lag_behind_a_lossless_fleet_is_counted_in_updates():
    result = SimpleNamespace(seconds=10, updates=80)
    run = SimpleNamespace(scale=Scale(ERROR, [(0, 9), (10, 3)]), result=result, vehicles="ab")
    assert explanation._stale_updates(run, Scale(ERROR, [(0, 9), (5, 3), (10, 1)])) == 20


@pytest.mark.slow
def test_the_seed_deals_the_hardware_unless_it_is_equal(run, runs):
    for flags in ("--seed 1", "--seed 2", "--equal-hardware"):
        run(f"--steps 2 --step-seconds 0.1 {flags}")
    first, second, equal = ([(v.step_seconds, v.tier) for v in each.vehicles] for each in runs)
    assert first != second
    assert sorted(first) == sorted(second)
    assert set(equal) == {(0.1, "t2")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "compared",
    [
        pytest.param("strategy=auto,fedadam", marks=pytest.mark.soak),
        "job.policy=sap,fedavg",
        "strategy_options.proximal_mu=0,5",
    ],
)
def test_job_options_are_compared(run, compared):
    found = run(f"{SHORT} --compare {compared} --json")["comparison"]
    assert found["parameter"] == compared.partition("=")[0].removeprefix("job.")
    assert len({row["fleet"] for row in found["rows"]}) == 2


@pytest.mark.slow
def test_a_parameter_of_the_task_takes_precedence_over_a_job_option(run):
    found = run(f"{SHORT} --compare policy=a,b --json")["comparison"]
    assert found["parameter"] == "policy"
    assert len({row["fleet"] for row in found["rows"]}) == 1, "the task ignores its parameter"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--compare strategy=auto,adam", "job option strategy: use one of"),
        ("--compare strategy=auto,no_such:Class", "strategy no_such:Class: ModuleNotFound"),
        ("--compare server_rate=1,1.0", "repeats an earlier value"),
        ("--compare outliers=alert,ignore", "does not take the job option outliers"),
        ("--compare pacing=fixed,adaptive", "needs --days"),
        ("--compare strategy=auto,fedavg --option strategy=auto", "both --option and --compare"),
        ("--option stratgy=fedadam", "did you mean strategy"),
        ("--compare vehicles=1,30", "different numbers from 2"),
        ("--compare vehicles=3,30 --vehicles 4", "both --vehicles and --compare"),
        ("--explain --days 2", "takes no --days"),
        ("--equal-hardware --e 4", "takes no --equal-hardware"),
    ],
)
def test_an_option_that_cannot_take_effect_is_refused_before_training(run, runs, flags, message):
    with pytest.raises(SettingsError, match=message):
        run(flags)
    assert not runs


@pytest.mark.slow
def test_three_folders_forecast_500_vehicles_that_train_continuously(run):
    found = run(f"{LONG} --vehicles 500 --minutes-a-day 720 --json", forecasts=True)
    ahead = found["forecast"]
    first, cloud = ahead["first_month_megabytes"], ahead["cloud_first_month_megabytes"]

    assert (found["vehicles"], ahead["vehicles"], ahead["trains_continuously"]) == (3, 500, True)
    assert 0 < first["low"] < first["likely"] < first["high"]
    assert cloud["likely"] == pytest.approx(500 * first["likely"])
    assert found["megabytes_per_node_month"] == pytest.approx(first["likely"], rel=0.01)
    assert ahead["days_to_95_percent"]["likely"] == 1
    assert "megabytes_per_month" in ahead["notes"][1]


@pytest.mark.soak
def test_the_forecast_of_a_fleet_in_turns_matches_its_simulation(run, runs):
    trips = "--minutes-a-day 4 --never-together --step-seconds 0.2 --set rate=0.01"
    said = run(f"{trips} --steps 200 --json", forecasts=True, by=as_after_a_long_run)["forecast"]
    megabytes = run(f"{trips} --days 30 --json")["megabytes_per_node_month"]
    days = time_to_gain(runs[1].scale)[0] / 86_400

    assert said["first_month_megabytes"]["likely"] == pytest.approx(megabytes, rel=0.3)
    assert 0.5 <= said["days_to_95_percent"]["likely"] / days <= 2


@pytest.mark.slow
def test_a_task_that_fails_as_its_data_grows_loses_only_its_days(run):
    flags = f"{SHORT} --never-together --set needs_rows=24 --json"
    found = run(flags, forecasts=True, by=as_after_a_long_run)["forecast"]
    assert found["days_to_95_percent"] is None
    assert "too few rows" in found["notes"][-1]
    assert found["first_month_megabytes"]["likely"] > 0


@pytest.mark.slow
def test_a_loop_that_ends_on_its_first_day_promises_no_more_than_it_has_seen(run):
    flags = "--steps 30 --step-seconds 0.3 --set rate=0.3 --vehicles 200 --json"
    assert run(flags, forecasts=True)["forecast"]["level"] > 0.01  # The least possible error.


@pytest.mark.slow
def test_an_option_that_turns_lack_gets_no_days_from_them(run):
    found = run(f"{SHORT} --never-together --option compression=off --json", forecasts=True)
    assert found["forecast"]["days_to_95_percent"] is None
    assert "only --days simulates" in found["forecast"]["notes"][-1]


def test_a_baseline_that_was_cut_short_does_not_clear_the_fleet(run, monkeypatch):
    monkeypatch.setattr(trial, "SECONDS", 0.0)
    assert run(f"{SHORT} --explain --json")["is_behind"] is None


def test_ctrl_c_ends_the_work_after_the_baselines(run, monkeypatch):
    monkeypatch.setattr(trial, "listen_for_interrupts", listen_for_interrupts)
    before = signal.getsignal(signal.SIGINT)
    run("--steps 2 --step-seconds 0.1")
    assert signal.getsignal(signal.SIGINT) is before


@pytest.mark.slow
def test_a_run_of_few_versions_ranks_neither_values_nor_baselines(run):
    flags = "--steps 10 --step-seconds 0.1 --compare rate=0.001,0.05"
    found, text = run(f"{flags} --json"), run(flags)
    assert (found["is_too_short"], found["is_behind"]) == (True, None)
    assert found["comparison"]["best"] is None
    assert found["is_still_improving"] is not False
    assert "too short to rank" in text
    assert not any(claim in text for claim in ("* best", "behind", "better on"))


@pytest.mark.slow
def test_a_curve_that_still_falls_steeply_is_too_short_however_many_versions_it_has(run):
    assert "still improving steeply" in run(f"{LONG} --set rate=0.0002")


@pytest.mark.slow
def test_the_terminal_has_no_methods_and_one_next_command_that_runs(run, tmp_path):
    text = run("--steps 3 --step-seconds 0.1 --seed 0 --set 'policy=a b'", forecasts=True)
    assert not any(method in text for method in ("projected", "A simulated step"))
    assert "The days are unknown, because" in text
    _, command = text.split("hetertrain ")
    found = run(f"{command.partition(':Line')[2]} --json")
    assert found["steps"] == 12
    assert f"--set 'policy=a b' --seed 0 --output {tmp_path / 'out'}" in found["next"]


@pytest.mark.slow
def test_interrupted_baselines_leave_the_model_and_no_comparison(run, monkeypatch, tmp_path):
    monkeypatch.setattr(References, "measure", lambda *_: {})
    text = run(LONG)
    assert "baselines were interrupted" in text
    assert not any(claim in text for claim in ("behind", "better on"))
    assert (tmp_path / "out" / "best-model.safetensors").is_file()


@pytest.mark.slow
def test_days_are_unknown_for_a_fleet_that_would_need_a_month_to_record_the_sample(run):
    found = run(f"{LONG} --minutes-a-day 720 --json", forecasts=True)["forecast"]
    assert (found["days"], found["days_to_95_percent"], found["level"]) == (None, None, None)
    assert "records in 30 days" in found["notes"][-1]


@pytest.mark.slow
def test_the_fleet_that_was_asked_for_leads_and_is_promised_only_what_it_reached(run, runs):
    found = run(f"{SHORT} --set rate=0.01 --vehicles 300 --json", forecasts=True)
    values = [value for _, value in found["curves"]["error"]]
    assert (found["fleet_vehicles"], found["vehicles"]) == (300, 3)
    assert found["fleet"] == min(values) < found["sample"] / 2
    assert found["forecast"]["reaches"] in values
    assert "repeated from 3" in found["advice"][0]
    assert references_of(runs[0], 1).pooled_steps == pytest.approx(runs[0].result.steps, abs=2)


@pytest.mark.slow
def test_a_forecast_says_where_an_error_below_the_shown_result_was_measured(run):
    trips = f"{SHORT} --set rate=0.01 --minutes-a-day 4 --never-together"
    text = " ".join(run(trips, forecasts=True, by=as_after_a_long_run).split())
    assert "days until error" in text
    assert "This error was measured in a second simulation" in text


@pytest.mark.slow
def test_values_are_ranked_on_the_fleet_that_was_asked_for(run):
    found = run(f"{SHORT} --vehicles 300 --compare rate=0.0001,0.05 --json")
    assert found["comparison"]["best"] == "0.05"
    assert found["comparison"]["rows"][1]["fleet"] == found["fleet"] != found["sample"]


@pytest.mark.slow
def test_each_size_has_its_error_days_and_megabytes_and_says_if_it_repeats_data(run):
    found = run("--steps 80 --step-seconds 0.1 --compare vehicles=300,12 --json")
    large, small = found["comparison"]["rows"]
    assert (found["comparison"]["best"], found["fleet"]) == (None, large["fleet"])
    assert 1 == large["days"]["likely"] < small["days"]["likely"]
    assert all(r["repeats_data"] and r["first_month_megabytes"]["likely"] for r in (large, small))


@pytest.mark.slow
def test_sizes_that_train_continuously_are_simulated_in_full_or_else_unknown(run, runs):
    found = run(f"{SHORT} --minutes-a-day 720 --compare vehicles=2,5,300 --json")
    rows = [(r["fleet"] is None, r["repeats_data"]) for r in found["comparison"]["rows"]]
    assert rows == [(False, False), (False, True), (True, False)]
    assert len(runs[0].result.vehicles) == found["fleet_vehicles"] == 5
    assert found["basis"]["fleet"].startswith("3 nodes")


@pytest.mark.slow
def test_turns_that_end_before_the_data_has_arrived_are_too_short(run):
    found = run("--steps 10 --step-seconds 0.1 --never-together --vehicles 4 --json")
    assert found["is_too_short"]
    assert re.search(r"\d+ % .*arrived", " ".join(found["advice"]))


@pytest.mark.slow
def test_an_option_that_turns_lack_leaves_a_large_fleet_unknown(run):
    text = run(f"{SHORT} --vehicles 300 --option compression=off")
    assert re.match(r"300 vehicles: unknown\D+3 vehicles", text)
