"""The defaults of a new private job, their ε, and the defaults that stored jobs keep."""

import math
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.key_holder.holder import KeyHolder
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions, length_warnings
from hetertrain_core.privacy.accounting import compose, epsilon_of
from hetertrain_core.privacy.masking import blank_batch
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules
from tests.support.simulation.private_world import LAYOUT


def new(**given):
    return PrivacyOptions(**given).for_new_job()


def terms_of(options, size=9946):
    return options.terms("job", replace(LAYOUT, size=size))


def rate_of(options):
    return options.step(terms_of(options), LAYOUT, None).server_rate


@pytest.mark.parametrize(
    ("given", "reports", "versions", "noise"),
    [
        ({"epsilon": 4, "vehicles": 100}, 10, 40, "correlated"),
        ({"epsilon": 4, "vehicles": 300}, 5, 60, "correlated"),
        ({"epsilon": 4, "vehicles": 10_000}, 5, 80, "correlated"),
        ({"epsilon": 4, "vehicles": 300, "versions": 120}, 10, 120, "correlated"),
        (
            {"epsilon": 4, "vehicles": 300, "reports": 10, "noise": "independent"},
            10,
            80,
            "independent",
        ),
        ({"epsilon": 0.01, "vehicles": 1000}, 5, 80, "independent"),
        ({"epsilon": 4, "vehicles": 30}, 10, 12, "independent"),
        ({"vehicles": 30}, 30, 36, "independent"),
        ({"vehicles": 1000}, 10, 80, "independent"),
    ],
)
def test_a_new_job_gets_defaults_for_its_fleet_and_keeps_what_is_given(
    given, reports, versions, noise
):
    options = new(**given)
    terms = terms_of(options)
    assert (terms.reports, terms.batches, options.noise) == (reports, versions, noise)
    assert PrivacyOptions(**options.model_dump()).for_new_job() == options


@pytest.mark.parametrize(("noise", "versions", "rate"), [(None, 80, 45), ("correlated", 160, 22.5)])
def test_a_stored_job_keeps_its_reports_versions_steps_and_rate(noise, versions, rate):
    stored = PrivacyOptions(epsilon=4, vehicles=10_000, noise=noise).with_defaults(None)
    assert (stored.reports, stored.schedule().versions, stored.steps) == (10, versions, 1)
    assert rate_of(stored) == rate


def test_noise_that_cannot_cancel_gets_no_higher_server_rate():
    rates = [rate_of(new(epsilon=4, vehicles=30, noise=each)) for each in (None, "correlated")]
    assert rates[0] == rates[1]


def test_the_server_rate_grows_with_the_fleet_and_stays_within_the_options_range():
    rates = [rate_of(new(epsilon=4, vehicles=count)) for count in (300, 1000, 3000, 10_000)]
    assert rates == sorted(set(rates))
    assert max(rates[-1], rate_of(new(vehicles=20, reports=2))) <= 100


@pytest.mark.parametrize(
    ("vehicles", "epsilon", "independent"),
    [(100, 4, 3.9817), (300, 2, 1.9856), (300, 4, 3.9705), (1000, 8, 7.9308), (10_000, 4, 3.9669)],
)
def test_the_defaults_epsilon_covers_that_of_an_independent_accountant(
    vehicles, epsilon, independent
):
    """The figures are from dp-accounting 0.7, for the worst of all batches that a car may join."""
    options = new(epsilon=epsilon, vehicles=vehicles)
    terms = terms_of(options)
    unrounded = terms.correlation.sensitivity(terms.reports, terms.batches) / terms.noise_multiplier
    exact, charged = (
        epsilon_of(compose([mu, options.evaluation_mu]), terms.delta)
        for mu in (unrounded, terms.mu())
    )
    assert exact == pytest.approx(independent, abs=1e-3)
    assert exact < charged <= epsilon


@pytest.mark.parametrize(("limit", "batches"), [(4, [1, 9, 17, 25, 33]), (2, [1])])
def test_a_cloud_that_invents_vehicles_gets_no_report_beyond_the_gap_or_the_owners_limit(
    limit, batches
):
    holder, opened = KeyHolder(MemoryLedger(), noise=simulated_noise(0)), []
    plan = holder.make_plan(terms_of(new(epsilon=4, vehicles=300), size=8))
    rules = PrivacyRules(fingerprint=holder.fingerprint, max_epsilon=limit)
    budget = PrivacyBudget(MemoryLedger(), "car", rules)
    while not budget.refusal(plan, plan.terms.scope):
        report = budget.report(plan, plan.terms.scope, np.ones(8))
        batch = open_batch(holder, plan, [report, *blank_batch(plan)])
        if report in batch.reports:
            opened.append(batch.answer.number)
            budget.settle(plan.digest, report.envelope.number)
    assert opened == batches
    assert budget.balance().spent <= limit


@pytest.mark.parametrize(
    ("vehicles", "noise", "batches"),
    [
        *((300, "correlated", 11.5), (1000, "correlated", 5.5), (10_000, "correlated", 1.6)),
        *((300, "independent", 4.7), (1000, "independent", 2.1), (10_000, "independent", 1.0)),
    ],
)
def test_a_hostile_report_weighs_as_many_batches_as_the_guide_says(vehicles, noise, batches):
    options = new(epsilon=4, vehicles=vehicles, noise=noise)
    terms, count = terms_of(options), options.schedule().batch
    longest = math.sqrt(terms.norm_max(count) ** 2 - terms.size * terms.noise_deviation**2)
    assert longest / terms.clip / count == pytest.approx(batches, abs=0.05)


@pytest.mark.parametrize(
    ("given", "steps", "last", "said"),
    [
        ({"vehicles": 30}, None, None, ""),
        ({"epsilon": 4, "vehicles": 300}, 1, None, ""),
        ({"epsilon": 4, "vehicles": 30}, None, None, "12 versions of 32 local steps. Add vehicles"),
        ({"vehicles": 30}, 1, None, "36 versions of 1 local step. Raise pace_steps"),
        ({"vehicles": 300, "versions": 8}, None, None, "Raise privacy.versions"),
        ({"vehicles": 300}, None, 5, "Raise max_versions"),
    ],
)
def test_a_job_that_is_too_short_is_told_what_to_raise(given, steps, last, said):
    warnings = length_warnings(new(**given), steps, last)
    assert [said in each for each in warnings] == [True] * bool(said)
