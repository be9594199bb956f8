"""No change makes seeded fleets learn worse, or send more, without anybody noticing."""

import json
import math

import pytest

from hetertrain_core.learning.recipe import RECIPE
from tests.support.simulation.figures import CASES, FILE, deviations, measure

STORED = json.loads(FILE.read_text())


@pytest.mark.soak
@pytest.mark.parametrize("name", CASES)
def test_a_fleet_keeps_its_stored_figures(name):
    assert not deviations(measure(name), STORED[name])


@pytest.mark.soak
def test_half_the_bound_on_the_orthogonal_push_is_noticed():
    found = measure("attention", RECIPE.vary(server_step={"radius": RECIPE.server_step.radius / 2}))

    assert found["error"] > STORED["attention"]["error"]
    assert deviations(found, STORED["attention"])


def test_every_case_has_both_figures():
    assert {name: set(each) for name, each in STORED.items()} == {
        name: {"error", "megabytes"} for name in CASES
    }


@pytest.mark.parametrize(
    ("error", "deviates"), [(2.09, False), (2.11, True), (1.89, True), (math.nan, True)]
)
def test_a_figure_deviates_beyond_five_per_cent_or_without_a_value(error, deviates):
    assert bool(deviations({"error": error}, {"error": 2.0})) is deviates
