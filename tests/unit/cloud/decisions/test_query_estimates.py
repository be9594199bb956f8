"""The confidence intervals of fleet statistics, by simulation."""

from __future__ import annotations

import numpy as np
import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.decisions.private_estimates import estimate, expected_errors
from hetertrain_cloud.schemas.queries import QuestionPreview
from hetertrain_cloud.text import query_text
from hetertrain_core.privacy.masking import quantise
from hetertrain_core.privacy.plan import LEVELS, Scope, make_terms
from hetertrain_core.privacy.statistics import Definition, answer_vector
from tests.support.cloud.queries import METRES

DEFINITION = Definition(file="trips.csv", columns=(METRES,), bins=4, rows_cap=40)
RUNS = 1000
"""The coverage of an exact interval then has a standard deviation of 0.7 points."""


def deviation(epsilon):
    scope = Scope(purpose="statistics", subject="q", digest="")
    size, clip = DEFINITION.size, DEFINITION.clip
    return make_terms(scope, size=size, clip=clip, epsilon=epsilon, reports=1).noise_deviation


def fleet(rng, num_vehicles):
    """Return the sum of a fleet's answers as they travel, and its figures from the rows."""
    kinds = [rng.gamma(2, rng.uniform(100, 500), rng.integers(1, 60)) for _ in range(16)]
    vectors = [answer_vector(DEFINITION, [rows.tolist()]) for rows in kinds]
    copies = num_vehicles // 20  # A fifth has no data.
    total = copies * sum(quantise(vector, DEFINITION.clip) for vector in vectors)
    values = np.clip(np.concatenate(kinds), 0, 2000)
    weights = np.concatenate([np.full(len(rows), 1 / len(rows) / 16) for rows in kinds])
    mean = values @ weights
    truths = [16 * copies, copies * sum(min(len(rows), 40) for rows in kinds), mean]
    truths += [np.sqrt((values - mean) ** 2 @ weights)]
    truths += np.histogram(values, 4, (0, 2000), weights=weights)[0].tolist()
    return total * DEFINITION.clip / LEVELS, truths


def figures(column):
    shares = [each.share for each in column.histogram]
    return [column.vehicles, column.rows, column.mean, column.std, *shares]


@pytest.mark.parametrize(
    ("num_vehicles", "epsilon", "most"),
    [(20, 1, 1), (100, 1, 1), (1000, 1, 0.98), (16_000, 50, 1)],
)
def test_each_interval_covers_the_truth_in_95_of_100_runs(num_vehicles, epsilon, most):
    rng, sigma = np.random.default_rng(num_vehicles), deviation(epsilon)
    total, truths = fleet(rng, num_vehicles)
    covered = np.zeros(len(truths))
    for noise in rng.normal(0, sigma, (RUNS, len(total))):
        (column,) = estimate(DEFINITION, total + noise, num_vehicles, sigma)
        covered += [f.low <= t <= f.high for f, t in zip(figures(column), truths, strict=True)]
    assert covered.min() / RUNS >= 0.93
    assert covered.max() / RUNS <= most


def test_a_column_that_nobody_has_gives_no_number():
    (column,) = estimate(DEFINITION, [3.0, -2, 8, 1, 0, 0, 0, 0], 1000, deviation(1))
    assert [figure.value for figure in figures(column)[2:]] == [None] * 6
    assert all(figure.is_swamped for figure in figures(column))
    (warning,) = query_text.warnings(parse(QuestionPreview, {}), column)
    assert "Check the names" in warning


def test_the_expected_error_is_that_of_a_result_and_warns_of_a_small_fleet():
    total, _ = fleet(np.random.default_rng(0), 1000)
    (column,) = estimate(DEFINITION, total, 1000, deviation(1))
    (expected,) = expected_errors(DEFINITION, 800, deviation(1))
    assert expected.mean == pytest.approx((column.mean.high - column.mean.low) / 2, rel=0.1)
    assert expected.vehicles == pytest.approx(column.vehicles.high - 800, rel=0.01)
    assert expected.swamped == ()
    assert "std" in expected_errors(DEFINITION, 100, deviation(1))[0].swamped
