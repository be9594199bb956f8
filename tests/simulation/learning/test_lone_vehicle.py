"""A job's first vehicle learns as well as it would without the job."""

import pytest

from hetertrain_bench.baselines.pooled import final_pooled_metrics
from hetertrain_bench.learning.stability.fleets import Fleet
from hetertrain_bench.learning.stability.run import run_one

pytestmark = pytest.mark.slow
NOISE = 1.15
"""Two runs with the same steps and other batches differ by up to this factor."""


@pytest.mark.variations
@pytest.mark.parametrize(
    ("task", "cars", "gateways", "seed"),
    [
        ("deep", 1, 0, 1),
        ("deep", 1, 1, 2),
        ("deep", 2, 0, 3),
        ("gru", 1, 0, 1),
        ("batch_norm", 1, 1, 1),
        ("climates", 1, 0, 3),
    ],
)
def test_a_job_does_no_worse_than_one_of_its_vehicles_alone(task, cars, gateways, seed):
    scenario = Fleet(cars, (0.05, 0.05), 30, gateways).scenario(task, seed, {})

    found = run_one(scenario, seed, early_versions=0)

    alone = final_pooled_metrics(scenario.learning, cars, seed, round(found.steps / cars))
    assert found.final <= NOISE * alone["error"]
