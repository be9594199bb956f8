"""A private evaluation's vector, its interval, and the job's reserve for it."""

import math
from itertools import islice

import numpy as np
import pytest

from hetertrain_cloud.decisions.private_estimates import estimate_metric
from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_cloud.text import evaluation_text
from hetertrain_core.privacy.accounting import compose, epsilon_of
from hetertrain_core.privacy.evaluation import CLIP, SIZE, answer_vector
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules

MAE, R2 = Column(name="mae", low=0, high=4), Column(name="r2", low=0, high=1)
SCOPE = Scope(purpose="statistics", subject="q", digest="")


def evaluation_terms(options, instance=""):
    given = {"epsilon": options.evaluation_epsilon, "delta": options.delta, "instance": instance}
    return make_terms(SCOPE, size=SIZE, clip=CLIP, reports=1, batches=1, **given)


def figures(values, deviation, noise=(0.0, 0.0)):
    total = np.sum([answer_vector(MAE, each) for each in values], axis=0) + noise
    return estimate_metric(MAE, total, len(values), deviation)


@pytest.mark.parametrize(
    ("value", "vector"),
    [(1.0, [1, -0.5]), (1e300, [1, 1]), (-3.0, [1, -1])]
    + [(none, [0, 0]) for none in (None, math.nan, math.inf)],
)
def test_an_answer_is_the_clamped_metric_or_zeros(value, vector):
    assert answer_vector(MAE, value) == vector


@pytest.mark.parametrize("noise", ["independent", "correlated"])
@pytest.mark.parametrize("epsilon", [0.1, 1, 4, 8, 100])
def test_a_vehicle_whose_limit_is_the_jobs_epsilon_can_train_and_evaluate(epsilon, noise):
    options = PrivacyOptions(epsilon=epsilon, vehicles=1000, noise=noise).for_new_job()
    terms = options.terms_for("job", size=2, digest=""), evaluation_terms(options)
    assert epsilon_of(compose(each.mu() for each in terms), 1e-6) == pytest.approx(epsilon, 1e-4)
    holder = KeyHolder(MemoryLedger(), PlanLimits())
    budget = PrivacyBudget(MemoryLedger(), "car", PrivacyRules(max_epsilon=epsilon))
    for plan in map(holder.make_plan, terms):
        for number in range(1, plan.terms.reports + 1):
            budget.report(plan, plan.terms.scope, [0.0, 0.0])
            budget.settle(plan.digest, number)
    assert budget.refusal(holder.make_plan(evaluation_terms(options, "second")), SCOPE)


def test_a_stored_job_without_a_reserve_keeps_its_noise():
    stored = PrivacyOptions(epsilon=4, vehicles=1000)
    usual = make_terms(SCOPE, size=2, clip=0.03, epsilon=4, reports=10)
    assert stored.terms_for("job", size=2, digest="").noise_multiplier == usual.noise_multiplier


def test_an_epsilon_too_small_for_a_reserve_is_still_accepted():
    options = PrivacyOptions(epsilon=0.01).for_new_job()
    assert options.terms_for("job", size=2, digest="").epsilon() == pytest.approx(0.01, 1e-4)


def test_vehicles_without_a_value_are_counted_and_leave_the_mean_alone():
    found = figures([1.0] * 600 + [None] * 400, 10.0)
    assert found.mean.value == pytest.approx(1.0)
    (warning,) = evaluation_text.warnings(found)
    assert warning.startswith("only 580 to 620 of 1,000 vehicles had a value of mae")
    assert evaluation_text.warnings(figures([1.0] * 1000, 10.0)) == []


@pytest.mark.parametrize("deviation", [0.0, 10.0])
def test_a_fleet_without_any_value_has_no_metric(deviation):
    found = figures([None] * 1000, deviation, (deviation, -deviation))
    assert found.mean.value is None
    assert "had a value of mae" in evaluation_text.warnings(found)[0]


def test_a_mean_at_its_bound_and_a_swamped_one_are_called_so():
    assert "is at its bound 4" in evaluation_text.warnings(figures([9.0] * 1000, 10.0))[0]
    small = figures([1.0] * 3, 17.0, (-40.0, 2.0))
    assert (small.mean.low, small.mean.high) == (0, 4)
    assert (
        evaluation_text.basis(small)
        == "95 %: 0.0 to 4.0, noise exceeds signal; mean over 0 to 3 of 3 vehicles"
    )


@pytest.mark.soak
@pytest.mark.parametrize("versions", [15, pytest.param(None, marks=pytest.mark.soak)])
def test_the_interval_covers_the_fleets_true_metric_in_at_least_90_of_100_runs(
    record_property, versions
):
    """The job's first ``versions`` suffice to give the vehicles realistic, differing values."""
    from hetertrain_lab.sim.learning.fleet_task import FleetTask
    from hetertrain_lab.sim.private_fleet import PrivateFleet
    from hetertrain_lab.sim.scenario import Learning

    name, options = "hetertrain_lab.driving:DrivingTask", PrivacyOptions(epsilon=4, vehicles=1000)
    task, options = FleetTask(name, {}, 1, {}), options.for_new_job()
    trainers = [task.trainer(node) for node in Learning(task=name).nodes(1000, 1)]
    *_, last = islice(PrivateFleet(task, trainers, options, simulated_noise(1), 1).run(), versions)
    values = [task.on_vehicle(last, each).value("r2") for each in trainers]
    true = np.mean([min(max(each, 0), 1) for each in values if each is not None])
    assert 0.1 < true < 0.99, "an interval at a bound would cover it too easily"

    terms = evaluation_terms(options)

    def opened(answers, seed):
        holder = KeyHolder(MemoryLedger(), PlanLimits(), noise=simulated_noise(seed))
        plan = holder.make_plan(terms)
        reports = [
            PrivacyBudget(MemoryLedger(), f"car-{n}").report(plan, SCOPE, answer_vector(R2, value))
            for n, value in enumerate(answers)
        ]
        return open_batch(holder, plan, reports).total

    # Runs differ only in their noise, which the smallest batch of empty answers reveals. That saves
    # sealing and opening 1,000 reports in each run.
    exact = np.sum([answer_vector(R2, each) for each in values], axis=0)
    totals = [exact + opened([None] * terms.batch_min, seed) for seed in range(100)]
    for seed in range(2):
        assert opened(values, seed) == pytest.approx(totals[seed], abs=terms.noise_deviation / 100)

    covered, widths = 0, []
    for total in totals:
        mean = estimate_metric(R2, total, len(values), terms.noise_deviation).mean
        covered += mean.low <= true <= mean.high
        widths.append(mean.high - mean.low)
    record_property(
        "evaluation", f"true {true:.4f}, covered {covered}, width {np.mean(widths):.4f}"
    )
    assert covered >= 90
    assert np.mean(widths) < 0.05
