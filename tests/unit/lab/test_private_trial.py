"""What a private trial prints, refuses and suggests, and how long its plain job runs."""

import argparse
import re
import shlex
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from hetertrain import try_task
from hetertrain._task import Node
from hetertrain._task.private import examine
from hetertrain_cloud.operator.queries.query_commands import BOUNDS
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_lab.reports.privacy_report import JobOutcome, PrivacyReport
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.trial import private
from hetertrain_lab.trial.analysis.verdict import job_command
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.frozen_tasks import Line

SAMPLE = Node(id="sample")
OPTIONS = PrivacyOptions(epsilon=4, vehicles=4, batch_min=2, reports=2, versions=2)


class Scheduled(Line):
    def optimizer(self, model):
        optimizer = super().optimizer(model)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
        return optimizer

    def local_step(self, *arguments):
        loss = super().local_step(*arguments)
        self.scheduler.step()
        return loss


def summary(*values):
    return summarise([Result(node=str(v), metrics={"mse": v}, examples=8) for v in values], "mse")


def compare(monkeypatch, mse):
    """Return the report of a trial whose plain job is cut short, and that job's limit of steps."""
    plain = JobOutcome(label="plain job", summary=summary(mse), days=0.25, megabytes=1.0)
    run = Mock(return_value=replace(plain, is_cut_short=True))
    monkeypatch.setattr(private, "run_plain_job", run)
    task = FleetTask(f"{Line.__module__}:Line", {}, 0, {})
    return private.PrivateTrial(task, [SAMPLE], 3, 0).compare(OPTIONS, Mock()), run.call_args[0][-1]


def test_each_private_run_prints_its_result_and_adds_to_the_plain_jobs_steps(monkeypatch, capsys):
    report, steps = compare(monkeypatch, 0.0)
    found = re.findall(r"run (\d+) of at most (\d+): mse \d", capsys.readouterr().err)
    assert found == [(str(n + 1), "7") for n in range(len(found))]
    assert len(report.tried) < len(found) <= 7
    assert steps == 3 * len(found) * OPTIONS.schedule().versions * OPTIONS.schedule().batch


def test_a_plain_job_that_is_cut_short_never_flatters_the_private_one(monkeypatch):
    (ahead, _), (behind, _) = compare(monkeypatch, 0.0), compare(monkeypatch, 1e9)
    assert ahead.results()["plain_is_cut_short"]
    assert "privacy may cost more than is shown" in " ".join(ahead.warnings)
    assert behind.plain is None
    assert "cut short after 0.25 of" in " ".join(behind.warnings)


def test_a_private_trial_recommends_no_pooled_metric_because_it_pools_nothing(monkeypatch):
    report, _ = compare(monkeypatch, 0.0)
    results = [Result(node=name, metrics={"mse": 1, "miou": 0.5}, examples=8) for name in "ab"]
    report = replace(report, noisy=replace(report.noisy, summary=summarise(results, "mse")))
    (text,) = (each for each in report.all_warnings() if "miou" in each)
    assert ("private" in text, "metrics.iou" in text) == (True, False)


@pytest.mark.soak
def test_few_steps_shorten_the_plain_job_and_the_next_command_has_bounds(tmp_path):
    given = {"vehicles": 25, "steps": 1, "privacy": {"reports": 2}, "skip_export": True}
    task = f"{Line.__module__}:Line"
    results = try_task(task, secure_aggregation=True, output=tmp_path, **given).details
    assert "the plain job was cut short" in " ".join(results["warnings"])
    page = (tmp_path / "report.html").read_text()
    assert ("plain job, cut short" in page) == (results["plain"] is not None)
    assert " --bounds 0:" in results["next"]


@pytest.mark.parametrize("noise", [{"epsilon": 4}, {"privacy": {"epsilon": "4"}}])
def test_masks_alone_are_refused_beside_an_epsilon(noise):
    with pytest.raises(SettingsError, match="--epsilon or --secure-aggregation"):
        try_task(Line, secure_aggregation=True, **noise)


@pytest.mark.parametrize(
    ("direction", "values", "bounds"),
    [
        ("min", (3.0, 4.1), [0, 9]),
        ("min", (0.01, 0.015), [0, 0.03]),
        ("min", (0.0,), [0, 1]),
        ("max", (0.2, 0.3), [0, 1]),
        ("max", (-0.2, 0.9), [-0.4, 1]),
        ("max", (-30.0, -12.0), [-60, 0]),
    ],
)
def test_job_create_reads_bounds_that_cover_the_trials_values(direction, values, bounds):
    run = SimpleNamespace(summary=summary(*values))
    found = PrivacyReport.bounds.fget(
        SimpleNamespace(noisy=run, headline=Headline("mse", direction))
    )
    command = job_command(TrialSettings(task="task.py", privacy={"epsilon": 4}), None, found)
    parser = argparse.ArgumentParser()
    parser.add_argument(*BOUNDS[0], **BOUNDS[1])
    assert parser.parse_known_args(shlex.split(command))[0].bounds == bounds


@pytest.mark.parametrize("where", ["examination", "vehicle"])
def test_a_tasks_scheduler_causes_no_warning_under_the_private_optimiser(recwarn, where):
    if where == "examination":
        examine(Scheduled(), SAMPLE)
    else:
        trainer = Trainer(Scheduled(), SAMPLE)
        assert private_delta(trainer, *trainer.vector(), steps=2, learning_rate=0.1)[1] is None
    assert not [each for each in recwarn if "lr_scheduler" in str(each.message)]
