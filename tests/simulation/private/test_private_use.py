"""The fleets of ``bench private-fleets``, small and with a synthetic model."""

import math
from dataclasses import replace

import pytest

from hetertrain_bench.learning.privacy.private_fleets import USES, misses, scenario_of
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_cloud.store.history import JobHistory
from hetertrain_lab.sim.private.fleet import SimulatedPrivateFleet
from hetertrain_lab.sim.simulator import memory_directory

EVEN, BUSY, *_, GONE = USES


def run(use):
    """Return the result of 20 vehicles, and those in each version, by index."""
    scenario = scenario_of(use, 1, count=20)
    small = {
        "privacy": scenario.privacy.model_copy(update={"reports": 5, "batch_min": 4}),
        "learning": scenario.learning.model_copy(update={"task": None, "parameters": 10}),
    }
    with memory_directory() as directory:
        fleet = SimulatedPrivateFleet(scenario.model_copy(update=small), 1, directory)
        result, rows = fleet.run(), JobHistory(fleet.cloud.directory).after(0)
    return result, [[int(node[-3:]) for node, *_ in row["contributions"]] for row in rows]


@pytest.mark.slow
def test_a_class_that_is_on_all_day_is_in_the_jobs_second_half_too():
    result, versions = run(BUSY)
    assert result.versions == 20
    assert {0, 5, 10, 15} <= {index for version in versions[10:] for index in version}


@pytest.mark.slow
def test_a_job_that_misses_three_vehicles_in_ten_completes_at_its_deadline():
    result, versions = run(replace(GONE, deadline_days=4))
    assert "deadline" in result.privacy.outcome
    assert result.seconds == pytest.approx(4 * DAY_SECONDS, abs=60)
    assert len({index for version in versions for index in version}) == 14


def test_a_run_without_a_figure_or_an_end_is_a_failure():
    good = {"is_complete": True, "r2": 0.95, "worst_class": "bus", "worst_r2": 0.85}
    assert misses(EVEN, good) == []
    for change in ({"is_complete": False}, {"r2": math.nan}, {"worst_r2": 0.79}):
        assert len(misses(BUSY, good | change)) == 1
