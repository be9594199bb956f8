"""A demo waits for its result, shows it on one screen, and says why it has none."""

from __future__ import annotations

import io
import multiprocessing
import re
import signal
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_core.protocol.messages import NodeState
from hetertrain_lab.demo.ending import held_out_of, show_ending, verdict
from hetertrain_lab.demo.fleet import ProcessFleet
from hetertrain_lab.demo.references import BaselineModels, References
from hetertrain_lab.demo.run import (
    LABELS,
    DemoSettings,
    _with_references,
    plan_fleet,
    why_no_result,
)
from hetertrain_lab.reports.report import POOLED, Run, RunReport
from tests.support.waiting import WAIT_SECONDS


@pytest.mark.parametrize(
    ("has_model", "versions", "final", "cause"),
    [
        (False, 12, {}, "wrote no final model"),
        (True, 0, {"r2": 0.0}, "no update reached"),
        (True, 12, {}, "not evaluated"),
        (True, 12, {"r2": 0.9}, ""),
    ],
)
def test_a_demo_without_a_result_says_why(tmp_path, has_model, versions, final, cause):
    plan = plan_fleet(DemoSettings(directory=tmp_path), "sap")
    if has_model:
        plan.aggregator().final_model.parent.mkdir(parents=True)
        plan.aggregator().final_model.touch()
    said = why_no_result(Run(label="Heter-Train", versions=versions, final=final), plan)
    assert cause in said
    assert bool(said) == bool(cause)


def end_slowly(is_ready):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    is_ready.set()
    signal.sigwait([signal.SIGTERM])
    time.sleep(0.2)


def test_the_cloud_may_take_longer_to_end_than_the_nodes(tmp_path):
    fleet = ProcessFleet(plan_fleet(DemoSettings(directory=tmp_path), "sap"))
    context = multiprocessing.get_context("fork")
    cloud = context.Process(target=end_slowly, args=(is_ready := context.Event(),), name="cloud")
    cloud.start()
    assert is_ready.wait(WAIT_SECONDS)
    fleet.processes["cloud"] = cloud
    fleet.stop(0.0, cloud_seconds=WAIT_SECONDS)
    assert cloud.exitcode == 0


def make_run(policy: str, r2: float, steps: int) -> Run:
    state = NodeState(node="n", job="j", cell="c", tier="t0", role="vehicle", is_online=True)
    vehicles = (replace(state, steps=steps, bytes_up=100_000, bytes_down=150_000),) * 12
    summary = summarise([Result(node="cloud", metrics={"r2": r2}, examples=9926, is_held_out=True)])
    figures = {"seconds": 60.2, "versions": 9, "final": {"r2": r2}, "summary": summary}
    return Run(label=LABELS[policy], vehicles=vehicles, **figures)


REPORT = RunReport(
    title="driving: 12 vehicles, 2 gateways",
    settings={},
    runs=(make_run("sap", 0.99, 1000), make_run("fedavg", 0.6, 60)),
    references={POOLED: {"r2": 0.999}, "n1": {"r2": 0.1}, "n2": {"r2": 0.3}},
    dense_bytes_per_update=1,
    held_out="9,926 held-out examples",
)
ANSWERS = ("Version 9 runs", ("CO2", "1"), [("predicted", "8.1"), ("actual", "7.3")])


def screen(report: RunReport, model: Path = Path("/runs/model")) -> str:
    console = Console(file=io.StringIO(), width=80)
    show_ending(console, report, ANSWERS, Path("/runs/report.html"), model)
    return console.file.getvalue()


def test_the_demo_ends_on_one_screen_with_each_side_and_the_next_command():
    shown = screen(REPORT)

    assert len(shown.strip().splitlines()) < 24
    rows = [re.split(r"  +", line.strip()) for line in shown.splitlines() if " steps" in line]
    assert rows[:4] == [
        ["Heter-Train", "0.9900", "1.00 %", "60 s, 12,000 steps, 3 MB"],
        ["pooled training", "0.9990", "0.10 %", "12,000 steps"],
        ["FedAvg", "0.6000", "40.00 %", "60 s, 720 steps, 3 MB"],
        ["a lone car", "0.2000", "80.00 %", "1,000 steps"],
    ]
    assert "/runs/report.html" in shown
    assert "hetertrain new fuel" in shown


def test_the_sides_are_compared_by_their_last_models_and_the_file_has_its_own_figure():
    def results(r2):
        return [Result(node="cloud", metrics={"r2": r2})]

    best = replace(REPORT, runs=(make_run("sap", 0.995, 1000),))
    found = {POOLED: BaselineModels(best=results(0.999), last=results(0.98), stopped="")}
    report = References(task="", nodes=(), seed=0).add_to(replace(REPORT, best=best), found)

    assert verdict(report)[0] == "Heter-Train has less error than pooled training and FedAvg."
    assert report.best.alone(POOLED) == 0.999
    assert "# the best version: r2 0.9950" in screen(report, Path(__file__))


def test_many_warnings_do_not_push_the_result_off_the_screen():
    shown = screen(replace(REPORT, slowed_by="slow " * 40, warnings=("stopped early " * 9,) * 13))
    assert len(shown.splitlines()) < 30
    assert "13 more warnings" in shown


@pytest.mark.parametrize(
    ("r2", "said"),
    [
        (0.99, "more error than pooled training, and less error than FedAvg and a lone car"),
        (0.5, "more error than pooled training and FedAvg, and less error than a lone car"),
        (0.2, "more error than pooled training and FedAvg, and about as much error as a lone car"),
        (1.0, "less error than pooled training, FedAvg and a lone car"),
    ],
)
def test_a_loss_is_said_as_a_loss(r2, said):
    report = replace(REPORT, runs=(make_run("sap", r2, 1000), REPORT.runs[1]))
    assert verdict(report)[0] == f"Heter-Train has {said}."


def test_only_what_was_measured_is_shown():
    assert "FedAvg" not in screen(replace(REPORT, runs=REPORT.runs[:1]))
    assert not re.search("pooled|lone|error than", screen(replace(REPORT, references={})))
    short = screen(replace(REPORT, stopped_early=frozenset({POOLED})))
    assert re.findall("stopped before .*steps", short) == ["stopped before 12,000 steps"]
    untrained = replace(REPORT.runs[0], versions=0)
    assert "error" not in screen(replace(REPORT, runs=(untrained, REPORT.runs[1])))


def test_no_result_seems_to_rest_on_one_node():
    assert held_out_of(REPORT.runs[0]) == REPORT.held_out
    assert held_out_of(Run(label="interrupted")) == "held-out data"
    assert REPORT.figures("r2")["Heter-Train"] == (0.99, "9,926 held-out examples")


def test_pooled_training_and_lone_cars_get_the_fleets_steps(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(References, "measure", lambda self, *_: asked.append(self))
    plan = plan_fleet(DemoSettings(directory=tmp_path), "sap")

    report = _with_references(REPORT, plan, Console(), threading.Event())

    assert (asked[0].pooled_steps, asked[0].alone_steps) == (12_000, 1000)
    assert "interrupted" in report.warnings[-1]


def test_the_next_command_works_without_an_activated_environment(tmp_path, monkeypatch):
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/hetertrain").touch()
    monkeypatch.setattr(sys, "executable", str(tmp_path / ".venv/bin/python"))
    monkeypatch.setenv("PATH", "")
    monkeypatch.chdir(tmp_path)
    assert " .venv/bin/hetertrain new fuel" in screen(REPORT)
