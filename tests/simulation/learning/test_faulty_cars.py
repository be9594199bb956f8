"""A slice of the table of faults that ``script/soak`` runs in full."""

from dataclasses import replace

import pytest

from hetertrain_cloud.store.history import DISCARDED_NOTE
from hetertrain_lab.sim.simulator import memory_directory
from tests.support.simulation import faults
from tests.support.simulation.faults import (
    BACKLOG_FACTOR_MAX,
    CLASSIFIER,
    FALSE_SHARES,
    HEALTHY,
    PRETRAINED,
    PRETRAINED_FACTOR_MAX,
    RATIO_MAX,
    SHARES_RATIO_MAX,
    TRY,
    Case,
    judge,
    run,
)
from tests.support.tasks.faulty.faulty_cars import BUS

pytestmark = pytest.mark.slow
CASES = [
    Case("scaled", "start", "nothing", "adamw", "mixed"),
    Case("unit", "later", "exclude", "adamw", "mixed"),
    Case("reversed", "start", "revoke", "adamw", "mixed"),
    Case("target_sign", "start", "nothing", "adamw", "mixed"),
    Case("scaled", "start", "nothing", "sgd", "unchained"),
    Case("stuck", "later", "nothing", "sgd", "offline"),
    Case("scaled", "later", "nothing", "sgd", TRY, cars=34, days=4),
]


@pytest.mark.soak
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_faulty_fifth_costs_the_best_version_little(case):
    outcome, ratio = judge(case)

    assert ratio <= RATIO_MAX
    assert outcome.error < 0.35  # The untrained model has about 1, and the noise is 0.15.
    assert not outcome.num_mistaken


@pytest.mark.soak
def test_a_job_suspends_faulty_cars_and_undoes_their_harm_without_an_operator():
    outcome = run(Case("stuck", "later", model="adamw", days=6))

    assert (outcome.num_suspended, outcome.num_mistaken) == (2, 0)
    assert outcome.num_rollbacks
    assert outcome.error < 0.25  # The noise is 0.15.


def test_reversed_targets_leave_a_pretrained_model_no_worse_than_it_began():
    outcome = run(Case("target_sign", PRETRAINED, model="adamw", days=5))

    assert (outcome.num_suspended, outcome.num_mistaken) == (2, 0)
    assert outcome.num_rollbacks
    assert outcome.error < 0.2  # That of the pretrained model.


@pytest.mark.soak
def test_a_stuck_sensor_does_not_undo_a_pretrained_model_once_its_statistics_are_fixed():
    outcome = run(Case("stuck", PRETRAINED, model="adamw", seed=41, days=3))

    assert outcome.worst_factor <= PRETRAINED_FACTOR_MAX


@pytest.mark.soak
@pytest.mark.parametrize("route", ["direct", "offline"])
def test_a_faulty_first_car_does_not_undo_a_pretrained_model(route):
    outcome = run(Case("scaled", PRETRAINED, route=route, days=3))

    assert outcome.worst_factor <= PRETRAINED_FACTOR_MAX


@pytest.mark.soak
@pytest.mark.parametrize("fault", [HEALTHY, "scaled", "target_unit"])
def test_turns_with_adam_do_not_undo_a_pretrained_model(fault):
    outcome = run(Case(fault, PRETRAINED, model="adamw", days=2))

    assert outcome.worst_factor <= (1.2 if fault == HEALTHY else PRETRAINED_FACTOR_MAX)


@pytest.mark.soak
def test_the_only_bus_keeps_training():
    assert not run(Case(BUS, seed=2, days=6)).num_mistaken


@pytest.mark.soak
@pytest.mark.parametrize("route", ["direct", "offline"])
def test_false_class_shares_of_a_few_cars_do_little_harm(route):
    outcome, ratio = judge(Case(FALSE_SHARES, model=CLASSIFIER, route=route, days=4, steps=0))

    assert ratio <= SHARES_RATIO_MAX
    assert outcome.error < 0.3  # The untrained model has about 0.9.


@pytest.mark.soak
@pytest.mark.parametrize(
    ("route", "are_expected"), [("mixed", True), ("offline", False)], ids=["mixed", "unexpected"]
)
def test_a_healthy_backlog_repeats_no_correction(route, are_expected, monkeypatch):
    monkeypatch.setitem(faults.ROUTES, "offline", replace(faults.ROUTES["offline"], gateways=4))
    case = Case(HEALTHY, model="adamw", route=route, seed=5, cars=20, days=2)
    with memory_directory() as directory:
        fleet = faults.FaultyFleet(case, directory)
        if not are_expected:  # As when a job starts within an hour of the depots' reports.
            fleet.enrolled.clear()
        fleet.run()
        discarded = fleet.cloud.driver.store.noted(DISCARDED_NOTE.name)

    assert discarded or route != "mixed"  # The direct cars have learnt it all meanwhile.
    assert fleet.factors
    assert max(fleet.factors) <= BACKLOG_FACTOR_MAX


@pytest.mark.soak
@pytest.mark.parametrize("model", faults.MODELS)
@pytest.mark.parametrize("route", ["unchained", faults.DEPOTS])
def test_a_backlog_without_local_versions_repeats_no_correction(model, route):
    outcome = run(Case(HEALTHY, model=model, route=route, seed=3, days=4))

    assert outcome.backlog_factor <= BACKLOG_FACTOR_MAX
    assert outcome.error < 0.7  # The untrained model has about 1, and depots make four steps.
