"""The dry run and ``try`` fail for what they prove, and only warn of the rest."""

import json
import sys

import pytest
import torch
from torch import nn

from hetertrain import Task
from hetertrain._cli import main
from hetertrain._data.skipped import Skipped, report
from hetertrain_core.base.acceptance import TASK_REFUSALS
from hetertrain_lab.trial import run
from hetertrain_lab.trial.analysis import verdict
from tests.support.simulation.trials import no_forecast
from tests.support.tasks.dry_runs import findings_of

X = torch.randn(64, 3, generator=torch.Generator().manual_seed(1))


class Sound(Task):
    headline_metric, headline_direction = "error", "min"
    reports = ()

    def model(self, _node):
        return nn.Linear(3, 1)

    def train_batches(self, _node):
        for each in self.reports:
            report(each)
        return X[:48].split(8)

    def examples(self, _node):
        return 48

    def loss(self, model, batch):
        return (model(batch) - 1).square().mean()

    def evaluate(self, model, _node):
        return {"error": self.loss(model, X[48:])}

    def optimizer(self, model):
        self.sgd = torch.optim.SGD(model.parameters(), 0.01)
        return self.sgd


class Damaged(Sound):
    reports = (Skipped("a.csv"), Skipped("b.csv", reason="it is cut off"), Skipped("c.csv", 3))


class Ambiguous(Sound):
    reports = (Skipped("a.csv"), Skipped("b.csv", reason="give decimal", is_ambiguous=True))


class Summing(Sound):
    total = count = 0

    def evaluate(self, model, _node):
        self.total, self.count = self.total + self.loss(model, X[48:]), self.count + 1
        return {"error": self.total / self.count}


class Plateau(Sound):
    def evaluate(self, model, node):
        self.sgd.param_groups[0]["lr"] /= 2
        return super().evaluate(model, node)


class Unsaved(Sound):
    def state_dict(self):
        return {"count": self.count}


class OwnFrozen(Sound):
    shared = ("weight",)

    def model(self, node):
        model = nn.Linear(3, 1)
        nn.init.constant_(model.bias, node is None).requires_grad_(False)
        return model


class Lazy(Sound):
    def local_step(self, model, optimizer, batches, step):
        (loss := self.loss(model, next(batches))).backward()
        if step.number % 4 == 3:
            optimizer.step()
        return loss


ERRORS = {
    Sound: [],
    Damaged: [],
    Ambiguous: ["data_ambiguous"],
    Summing: ["evaluation_remembers"],
    Plateau: ["schedule_in_evaluate"],
    Unsaved: ["state_lost"],
    OwnFrozen: ["frozen_differs"],
    Lazy: ["gradients_unused"],
}


@pytest.mark.variations
@pytest.mark.parametrize("task", ERRORS)
def test_the_dry_run_has_an_error_for_what_it_proves(task, tmp_path):
    found = findings_of(task, tmp_path)
    assert ERRORS[task] == [each.code for each in found if each.is_error][:1]
    assert all(each.code in TASK_REFUSALS for each in found if each.is_error)
    assert bool(found) == (task is not Sound)


@pytest.mark.slow
def test_try_shows_its_figures_fails_and_names_no_next_step(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run, "forecast", no_forecast)
    monkeypatch.setattr(run, "dry_run_findings", lambda *_, **__: [])
    monkeypatch.setattr(sys.modules["__main__"], "Mine", Ambiguous, raising=False)
    command = ["try", "__main__:Mine", "--vehicles", "2", "--steps", "8", "--step-seconds", "0.1"]
    command += ["--output", str(tmp_path), "--json"]
    assert main(command) == 3
    out, err = capsys.readouterr()
    results = json.loads(out)["results"]
    assert (results["fleet"] > 0, results["next"]) == (True, None)
    assert [each["code"] for each in results["errors"]] == ["data_ambiguous"]
    assert err.endswith("give decimal.\nTo go ahead regardless, add --accept data_ambiguous\n")
    assert main([*command, "--accept", "data_ambiguous"]) == 0
    assert json.loads(capsys.readouterr().out)["results"]["errors"] == []


def test_the_next_command_repeats_what_was_accepted():
    settings = run.TrialSettings(task="task.py", accept=("split_unstable", "state_lost"))
    flags = "--accept split_unstable --accept state_lost"
    assert flags in verdict.try_command(settings)
    assert f"--hub-files {flags}" in verdict.job_command(settings, None, hub_files=True)
