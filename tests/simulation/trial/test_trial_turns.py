"""Above 32 vehicles, ``try`` simulates only turns, and still answers for the job's own rules."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task
from hetertrain_core.base.errors import TrainError
from hetertrain_lab.trial.analysis.forecast import costs_of
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.comparison import compare_values, with_compared_option
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import run_fleet
from hetertrain_lab.trial.plain_job import run_plain_job
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.sizing import REPEATED_MAX, plan_size
from hetertrain_lab.trial.timing import plan_timing
from hetertrain_lab.trial.turns import run_turns

CARS, FAULTY, ROWS = 8, 3, 32
SLOPES = torch.tensor([[0.8], [1.5], [-1.0]])
NORMALISED = {"has_batch_norm": True}


@cache
def inputs(car, spread):
    return spread * (car - CARS / 2) + torch.randn(
        ROWS, 3, generator=torch.Generator().manual_seed(car)
    )


class Plane(Task):
    """All cars see one plane. The error is measured against it, whatever a car's labels say."""

    class Parameters(BaseModel):
        unit: float = 1.0
        """A factor on the labels of the faulty car."""
        offset: float = 0.0
        """Is added to all labels."""
        leap: float = 0.0
        """From ``leaps_at`` on, each step of the faulty car adds this to the bias."""
        leaps_at: int = 0
        leap_all: bool = False
        has_batch_norm: bool = False
        """Cars then see different parts of the plane, and train with AdamW."""

    headline_metric, headline_direction = "error", "min"

    def model(self):
        norm = [nn.BatchNorm1d(3)] * self.parameters.has_batch_norm
        return nn.Sequential(*norm, nn.Linear(3, 1))

    def optimizer(self, model):
        kind = torch.optim.AdamW if self.parameters.has_batch_norm else torch.optim.SGD
        return kind(model.parameters(), lr=0.02)

    def rows(self, node):
        self.car = int(node.labels["index"]) % CARS
        x = inputs(self.car, 0.5 * self.parameters.has_batch_norm)
        return x, x @ SLOPES + self.parameters.offset

    def train_batches(self, node):
        x, y = self.rows(node)
        y = y * (self.parameters.unit if self.car == FAULTY else 1.0)
        return list(zip(x.split(16), y.split(16), strict=True))

    def examples(self, _node):
        return ROWS

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def local_step(self, model, optimizer, batches, step):
        loss, given = super().local_step(model, optimizer, batches, step), self.parameters
        if (self.car == FAULTY or given.leap_all) and step.version >= given.leaps_at:
            model[-1].bias.data += given.leap
        return loss

    def evaluate(self, model, node):
        x, y = self.rows(node)
        return {"error": (model(x) - y).abs().mean().item()}


def probe_of(parameters, seed=1, **changes):
    settings = TrialSettings(
        task=f"{__name__}:Plane", parameters=parameters, step_seconds=0.05, seed=seed, **changes
    )
    return probe_task(settings, TrialData(num_vehicles=CARS))


def sample_of(parameters, **changes):
    probe = probe_of(parameters, **changes)
    return run_fleet(probe, plan_timing(probe.settings, CARS, probe.measure_step))


def around_the_limit(parameters, seed):
    """Return the runs of the largest fleet of the full simulator, and of one more vehicle."""
    sample = sample_of(parameters, seed=seed, days=2)
    sizes = REPEATED_MAX, REPEATED_MAX + 1
    full, turns = (plan_size([sample], size).simulate(sample) for size in sizes)
    assert (full.is_in_turns, turns.is_in_turns) == (False, True)
    return full, turns


def in_turns(parameters, options=None):
    """Return the first turns of 40 vehicles. Its sample's run is tiny, and has no fault."""
    sample = sample_of({"has_batch_norm": "has_batch_norm" in parameters}, steps=2)
    probe = probe_of(parameters, steps=2, options=options or {})
    scheduled = sample.scheduled.model_copy(update={"job": options or {}})
    sample = replace(sample, probe=probe, scheduled=scheduled)
    assert not plan_size([sample], 40).obstacle
    return run_turns(sample, costs_of(sample, 40), 640, "")


def errors(run):
    return [value for _, value in run.curves["error"]]


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.slow
@pytest.mark.parametrize(("unit", "seed"), [(100, 1), soak(100, 2), soak(10, 3), soak(-30, 4)])
def test_32_and_33_vehicles_both_withstand_a_car_with_labels_in_a_wrong_unit(unit, seed):
    full, turns = around_the_limit({"unit": unit}, seed)
    assert max(errors(full)[-1], errors(turns)[-1]) < 0.3 * errors(full)[0]


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_32_and_33_vehicles_agree_with_batch_norm_and_adamw(seed):
    full, turns = around_the_limit(NORMALISED, seed)
    assert full.batch_norm.fixed_at == pytest.approx(turns.batch_norm.fixed_at, rel=0.5)
    assert errors(turns)[-1] == pytest.approx(errors(full)[-1], abs=0.05 * errors(full)[0])


@pytest.mark.slow
def test_the_plain_job_of_a_private_trial_withstands_a_wrong_unit():
    sample = sample_of({"unit": 100}, steps=2)
    plain = run_plain_job(sample.probe, 40, 2, sample.headline, sample.evaluated_nodes)
    assert plain.summary.metrics["error"] < 0.1 * errors(sample)[0]


@pytest.mark.slow
def test_a_car_whose_training_explodes_is_refused_and_named_and_the_others_learn():
    run = in_turns({"leap": 1e4})
    (warning,) = run.updates.warnings
    assert run.updates.refused == {"too_large": run.updates.num_sent - run.result.versions}
    assert f"from {run.probe.nodes[FAULTY].id}: tensor '0.bias' changed" in warning
    assert errors(run)[-1] < 0.1 * errors(run)[0]


@pytest.mark.slow
def test_a_fleet_whose_updates_are_all_refused_ends_with_its_first_model():
    run = in_turns({"leap": 1e4, "leap_all": True})
    assert run.updates.refused == {"too_large": run.updates.num_sent}
    assert (run.result.versions, run.best.version, bool(run.too_short)) == (0, 0, True)


@pytest.mark.slow
def test_sound_training_on_large_targets_is_clamped_and_not_refused():
    run = in_turns({"offset": 1e5})
    assert (run.updates.num_clamped > 0, run.updates.refused) == (True, {})
    assert "were clamped" in run.updates.warnings[0]
    assert errors(run)[-1] < 0.1 * errors(run)[0]


@pytest.mark.slow
def test_the_plain_job_of_a_private_trial_reports_its_refusals():
    headline, probe = sample_of({}, steps=2).headline, probe_of({"leap": 1e4}, steps=2)
    plain = run_plain_job(probe, 40, 1, headline, {node.id for node in probe.nodes})
    assert "were refused (too_large)" in plain.warnings[0]


@pytest.mark.slow
def test_weights_that_are_not_finite_end_the_turns_with_the_name_of_the_car():
    with pytest.raises(TrainError, match=f"{FAULTY}: "):
        in_turns({"leap": 3e38, "leaps_at": 1})


@pytest.fixture(scope="module")
def default_model():
    return in_turns(NORMALISED).model.vector


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"strategy": "fedavg"}, marks=pytest.mark.soak),
        {"strategy": "fedadam"},
        {"server_rate": 0.5},
        {"fix_batch_norm": "off"},
        {"shared_moment": "off"},
    ],
    ids=str,
)
def test_each_option_of_the_aggregator_takes_effect_in_turns(default_model, options):
    assert not np.allclose(in_turns(NORMALISED, options).model.vector, default_model)


@pytest.mark.soak
def test_a_comparison_of_the_class_offset_simulates_turns_whose_loss_sets_their_length():
    task, values = "tests.support.tasks.faulty.skewed_cars:SkewedCars", ("auto", "off")
    settings = TrialSettings(
        task=task, step_seconds=0.05, steps=8, compare="class_offset", compare_values=values
    )
    chosen = compare_values(
        with_compared_option(settings),
        TrialData(num_vehicles=12),
        lambda probes: plan_timing(settings, 12, probes[0].measure_step),
    )

    with_offset, without = (row.figure for row in chosen.comparison.rows)
    assert with_offset < 0.9 * without
    assert chosen.fleet.is_in_turns
    # Their 320 examples alone would give the cars 20 steps.
    assert 20 < chosen.fleet.result.steps / chosen.fleet.result.versions < 60
