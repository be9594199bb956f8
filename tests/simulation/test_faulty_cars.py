"""A slice of the table of faults that ``script/soak`` runs in full."""

import pytest

from hetertrain.core.recipe import DAY
from hetertrain_lab.sim.simulator import memory_directory
from tests.support.simulation import faults
from tests.support.simulation.faults import BACKLOG_FACTOR_MAX, RATIO_MAX, TRY, Case, judge

pytestmark = pytest.mark.slow
CASES = [
    Case("scaled", "start", "nothing", "sgd", "offline", cars=12),
    Case("scaled", "start", "nothing", "sgd", "unchained", cars=12),
    Case("scaled", "start", "nothing", "adamw", "mixed", cars=12),
    Case("unit", "later", "exclude", "adamw", "offline", cars=12),
    Case("stuck", "later", "nothing", "adamw", "offline"),
    Case("reversed", "start", "revoke", "sgd", "mixed", cars=12),
    Case("nan", "later", "nothing", "sgd", "connected", cars=12),
    Case("scaled", "later", "nothing", "sgd", TRY, cars=34),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_faulty_cars_do_little_more_harm_than_if_all_cars_connected_directly(case):
    outcome, ratio = judge(case)

    assert outcome.backlog_factor <= BACKLOG_FACTOR_MAX
    assert ratio <= RATIO_MAX
    assert outcome.error < 0.35  # The untrained model has about 1, and the noise is 0.15.


@pytest.mark.parametrize(
    ("route", "are_expected"), [("mixed", True), ("offline", False)], ids=["mixed", "unexpected"]
)
def test_a_healthy_backlog_repeats_no_correction(route, are_expected, monkeypatch):
    monkeypatch.setattr(faults, "DAYS", 2)
    with memory_directory() as directory:
        fleet = faults.FaultyFleet(Case("none", model="adamw", route=route), directory)
        fleet.seen_at = dict.fromkeys(fleet.enrolled, -DAY if are_expected else 0.0)
        fleet.run()

    assert fleet.factors
    assert max(fleet.factors) < 1.3
