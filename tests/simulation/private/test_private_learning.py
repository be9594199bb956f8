"""How a private job learns, what a trial says of it, and what a dishonest cloud recovers."""

import json
import math
import tomllib
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from hetertrain import try_task
from hetertrain._task import Node, Task
from hetertrain_bench.learning.privacy import private_costs, reconstruction
from hetertrain_cloud.key_holder.noise import secure_noise
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.errors import PrivacyError, SettingsError
from hetertrain_core.protocol.private import PrivateCommand
from hetertrain_lab import driving
from hetertrain_lab.reports.privacy_report import PrivacyReport
from hetertrain_lab.trial.run import conduct
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.process import trainer_loop
from hetertrain_vehicle.trainer.process.cpu_limit import CpuLimit
from hetertrain_vehicle.trainer.trainer import Trainer

pytestmark = pytest.mark.forks_tasks


class Line(Task):
    """y = 2x, with a BatchNorm if the label says so."""

    def model(self, node):
        norm = [torch.nn.BatchNorm1d(1)] if node and "norm" in node.labels else []
        return torch.nn.Sequential(*norm, torch.nn.Linear(1, 1))

    def train_batches(self, node):
        return [torch.linspace(-1, 1, 8)[:, None] * float(node.labels.get("scale", 1))]

    def examples(self, _node):
        return 8

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch), 2 * batch)

    def evaluate(self, model, node):
        return {"mse": float(self.loss(model, self.train_batches(node)[0]).detach())}

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters())


def trainer_of(**labels):
    return Trainer(Line(), Node(id="car", labels=labels))


@pytest.mark.parametrize("noise", ["independent", "correlated"])
@pytest.mark.parametrize("vehicles", [20, 21, 39, 100, 1000, 250_000])
@pytest.mark.parametrize("reports", [1, 10, 64])
def test_a_schedule_fits_the_fleet_and_its_reports(noise, vehicles, reports):
    schedule = PrivacyOptions(epsilon=4, vehicles=vehicles, reports=reports, noise=noise).schedule()
    assert 20 <= schedule.batch <= 1 << 14
    assert schedule.batch * schedule.versions <= vehicles * reports
    assert schedule.batch * (schedule.gap or 1) <= vehicles


def test_a_delta_is_a_step_of_sgd_and_leaves_buffers_alone():
    trainer = trainer_of(norm="yes")
    base, integers = trainer.vector()
    small, large = (
        private_delta(trainer, base, integers, steps=1, learning_rate=rate)[0]
        for rate in (0.1, 0.2)
    )
    is_buffer = trainer.layout.buffers() > 0
    assert (trainer.vector()[0] != base)[is_buffer].any()
    assert not small[is_buffer].any()
    assert small.any()
    np.testing.assert_allclose(large, 2 * small, atol=1e-6)


class FarOffset(Line):
    local = ("0.bias",)

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch), 2 * batch + 100)


def test_a_personal_tensor_does_not_use_up_the_bound_of_the_shared_ones():
    deltas = [
        private_delta(each, *each.vector(), steps=32, learning_rate=0.05, step_bound=0.1)[0][0]
        for each in (Trainer(FarOffset(), Node(id="car")), trainer_of())
    ]
    assert deltas[0] == pytest.approx(deltas[1], rel=0.05)


class WithClosure(Line):
    def local_step(self, model, optimizer, batches, _step):
        def closure():
            (loss := self.loss(model, next(batches))).backward()
            return loss

        return optimizer.step(closure)


@pytest.mark.parametrize("task", [Line, WithClosure])
def test_bounded_steps_learn_targets_in_large_units_on_which_sgd_diverges(task):
    trainer = Trainer(task(), Node(id="car", labels={"scale": "40"}))
    start, turn = trainer.vector(), {"steps": 32, "learning_rate": 0.05}
    assert not private_delta(trainer, *start, **turn)[0].any()
    delta, _ = private_delta(trainer, *start, **turn, step_bound=0.1)
    assert start[0][0] + delta[0] == pytest.approx(2, abs=0.11)


@pytest.mark.parametrize(
    ("seconds", "share", "steps"), [(0.5, None, 32), (2, None, 15), (2, 0.25, 4), (30, None, 1)]
)
def test_a_slow_or_throttled_trainer_has_its_delta_in_time(monkeypatch, seconds, share, steps):
    trainer, worked, rested = trainer_of(), [], []
    trainer.on_step = lambda *_: worked.append(seconds)
    clock = SimpleNamespace(
        monotonic=lambda: sum(worked + rested), process_time=lambda: sum(worked)
    )
    monkeypatch.setattr(trainer_loop, "time", clock)
    order = PrivateCommand(
        steps=32, is_fresh=True, learning_rate=0.05, step_bound=0.001, due_at=36.0
    )
    delta, limit = trainer.vector()[0], CpuLimit(share, 0.0, 0.0)
    report = trainer_loop.train_privately(trainer, order, delta, limit, rested.append)
    assert report.steps == steps
    assert clock.monotonic() < 36
    assert np.linalg.norm(delta) == pytest.approx(0.001 * steps, rel=0.01)


def test_failed_training_gives_a_delta_of_zeros():
    trainer = trainer_of(scale="nan")
    delta, failure = private_delta(trainer, *trainer.vector(), steps=1, learning_rate=0.1)
    assert "the loss is nan" in str(failure)
    assert not delta.any()


def test_the_step_decays_keeps_buffers_and_drops_a_sum_that_is_too_long():
    layout, options = (
        trainer_of(norm="yes").layout,
        PrivacyOptions(vehicles=100, versions=4, clip=1),
    )
    step = options.step(options.terms("job", layout), layout, 2.0)
    zeros, total = np.zeros(layout.size, np.float32), np.full(layout.size, 5.0)
    expected = np.where(layout.buffers(), 0, 0.5)
    np.testing.assert_allclose(step.apply(zeros, total, 20, 1), expected)
    np.testing.assert_allclose(step.apply(zeros, total, 20, 4), expected / 4)
    assert step.apply(zeros, 2 * total, 20, 1) is None
    assert step.apply(zeros, np.nan * total, 20, 1) is None


def test_a_model_that_is_too_large_is_refused_with_advice():
    layout = replace(trainer_of().layout, size=2_000_000)
    with pytest.raises(PrivacyError, match=r"not 2,000,000.*'shared'"):
        PrivacyOptions().terms("job", layout)


@pytest.mark.parametrize(
    "options",
    [
        {"policy": "fedavg"},
        {"cut_seconds": 5},
        {"strategy": "fedadam"},
        {"evaluate_on_nodes": True},
    ],
)
def test_an_option_without_effect_in_a_private_job_is_refused(options):
    with pytest.raises(ValidationError, match=f"private.*{next(iter(options))}"):
        JobOptions(privacy={"epsilon": 4}, **options)


def test_a_large_driving_fleet_shares_each_window_once():
    nodes = [Node(id="car", labels={"index": str(i), "of": "1000"}) for i in range(0, 1000, 5)]
    shared = torch.cat([driving.training_windows(node).inputs for node in nodes])
    whole = driving.training_windows(Node(id="car", labels={"index": "0", "of": "5"}))
    assert torch.equal(shared, whole.inputs)


@pytest.mark.slow
def test_a_dishonest_cloud_recovers_every_row_without_noise():
    assert reconstruction.against_plain_updates().rows == 40
    assert reconstruction.against_reports(None, secure_noise).rows == 40


@pytest.mark.slow
@pytest.mark.parametrize("vehicles", [10, pytest.param(40, marks=pytest.mark.soak)])
def test_a_dishonest_cloud_recovers_no_row_from_a_whole_budget(monkeypatch, vehicles):
    monkeypatch.setattr(reconstruction, "NUM_VEHICLES", vehicles)
    assert reconstruction.against_reports(8, secure_noise).rows == 0


def trial(tmp_path, num_vehicles=25, **changes):
    settings = TrialSettings(
        task=f"{__name__}:Line", num_vehicles=num_vehicles, directory=tmp_path, is_quiet=True
    )
    return conduct(replace(settings, **changes)).details


@pytest.mark.soak
def test_try_shows_what_noise_costs_a_small_fleet(tmp_path):
    results = trial(tmp_path, steps=4, privacy={"epsilon": "0.1", "reports": "15"})
    assert results["direction"] == "min"
    assert results["without_noise"] < results["untrained"] / 20
    assert results["fleet"] > 5 * results["without_noise"]
    assert 0 < results["epsilon"] <= 0.1
    assert (results["batch"], results["versions"]) == (20, 15)
    assert any("noise costs more than" in text for text in results["warnings"])
    assert any("evaluate only its last version" in text for text in results["warnings"])
    page = (tmp_path / "report.html").read_text()
    assert "reports = 15" in page
    assert "each from 20 of the 25 vehicles" in page
    assert "plain job" in page
    assert ">clip</th>" in page


def test_the_printed_options_keep_a_noise_that_is_not_the_jobs_default():
    options = PrivacyOptions(epsilon=4, vehicles=30, batch_min=2, noise="independent").for_new_job()
    report = SimpleNamespace(options=options, noisy=SimpleNamespace(server_rate=1.0, steps=1))
    job = JobOptions(**tomllib.loads(PrivacyReport.job_file.fget(report)))
    assert job.privacy.for_new_job() == options


@pytest.mark.soak
def test_try_takes_masks_alone_and_prints_the_best_options_beside_a_plain_job():
    given = {"vehicles": 25, "privacy": {"reports": 6}, "skip_export": True}
    results = try_task(Line, secure_aggregation=True, **given).details
    best = min(results["tried"], key=lambda run: run["fleet"])
    job = JobOptions(**tomllib.loads(results["job_file"]))
    privacy = job.privacy.for_new_job()
    assert {run["steps"] for run in results["tried"]} == {1, 32}
    assert (job.pace_steps or privacy.steps, job.server_rate) == (
        best["steps"],
        best["server_rate"],
    )
    assert privacy.model_dump() == results["privacy"]
    assert results["fleet"] == best["fleet"] < results["untrained"] / 10
    assert {rate for _, rate in results["curves"]["learning_rate"]} == {privacy.learning_rate}
    assert results["plain"] < results["untrained"]
    assert results["plain_days"] == math.ceil(results["days"])
    assert json.loads(json.dumps(results, allow_nan=False))["epsilon"] is None


@pytest.mark.soak
def test_the_days_and_megabytes_of_try_are_those_of_the_simulator(monkeypatch):
    case, found = private_costs.Case("charging", 30, None), []
    for limit in (30, 0):
        monkeypatch.setattr(private_costs, "SIMULATED_MAX", limit)
        found.append(private_costs.run_one(case, "", "private", 1))
    for figure in ("days", "megabytes"):
        assert found[1][figure] == pytest.approx(found[0][figure], rel=0.2)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_vehicles": 8}, "needs 20 vehicles, not 8"),
        ({"steps": 1001}, "at most 1000 --steps"),
        ({"days": 3}, "takes no days"),
        ({"privacy": {"noise": "correlated"}}, "need epsilon"),
        ({"privacy": {"epsilon": float("nan")}}, "epsilon"),
        ({"privacy": {"epsilon": 4, "reprots": 3}}, "reprots"),
        ({"privacy": {"epsilon": 4, "vehicles": 30}}, "use --vehicles"),
    ],
)
def test_try_refuses_privacy_options_that_cannot_take_effect(tmp_path, changes, message):
    with pytest.raises(SettingsError, match=message):
        trial(tmp_path, **{"privacy": {"epsilon": 4}} | changes)
