"""No single node picks the best version, and a mean says when one dominates it."""

import sys
from math import inf, nan

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise

MAE = Headline("mae", "min")


def results(name, values, examples=None):
    counts = examples or [40] * len(values)
    return {
        f"car-{n}": Result(node=f"car-{n}", metrics={name: v}, examples=count, is_held_out=True)
        for n, (v, count) in enumerate(zip(values, counts, strict=True), 1)
    }


@pytest.mark.parametrize(
    ("name", "direction", "better", "worse"),
    [
        ("mae", "min", [0.2, 0.2, 0.2, 637], [1.3, 1.8, 2.4, 342]),
        ("mae", "min", [2e-9, 2e-9, 2e-9, 6e-6], [1e-8, 2e-8, 2e-8, 3e-6]),
        ("mae", "min", [0.2, 0.2, 0.2, sys.float_info.max], [1.3, 1.8, 2.4, 0]),
        ("mae", "min", [0.2, 0.2, 0.2, inf], [1.3, 1.8, 2.4, 342]),
        ("mae", "min", [0.2, 0.2, 0.2, nan], [1.3, 1.8, 2.4, 342]),
        ("neg_mae", "max", [-0.002, -0.002, -0.002, -637], [-0.01, -0.02, -0.02, -342]),
        ("nll", "min", [-2.0, -2.1, -1.9, 9000], [-0.5, 0.1, -0.4, 4000]),
        ("r2", "max", [0.98, 0.97, 0.98, -9e5], [0.9, 0.91, 0.9, -2e5]),
        ("accuracy", "max", [0.99, 0.98, 0.99, 0.01], [0.96, 0.95, 0.96, 0.3]),
        ("accuracy", "max", [99, 98, 99, 1], [96, 95, 96, 30]),
        ("iou", "max", [0.99, 0.98, 0.99, 0.01], [0.96, 0.95, 0.96, 0.3]),
    ],
)
def test_one_faulty_car_does_not_outvote_three_sound_ones(name, direction, better, worse):
    headline, better, worse = Headline(name, direction), results(name, better), results(name, worse)
    assert is_better(headline, better, worse)
    assert not is_better(headline, worse, better)


def test_a_car_gains_no_majority_by_its_number_of_examples():
    examples = [40, 40, 40, 10**9]
    better, worse = (results("mae", v, examples) for v in ([1, 1, 1, 637], [3, 3, 3, 342]))
    assert is_better(MAE, better, worse)


def test_noise_next_to_a_perfect_value_is_no_large_change():
    assert is_better(MAE, results("mae", [0.9, 0.9, 1e-6]), results("mae", [1.0, 1.0, 0.0]))


def test_a_large_gain_on_a_lone_bus_outweighs_slight_losses_on_the_cars():
    assert is_better(MAE, results("mae", [1.01, 1.01, 1.01, 5]), results("mae", [1, 1, 1, 50]))


def test_the_initial_model_loses_to_one_that_is_slightly_better_on_the_sound_cars():
    trained, first = results("mae", [1.9, 1.9, 1.9, 9000]), results("mae", [2, 2, 2, 300])
    assert is_better(MAE, trained, first, is_untrained=True)
    assert not is_better(MAE, results("mae", [2.1, 2.1, 2.1, 300]), first, is_untrained=True)


@pytest.mark.parametrize(
    ("name", "values", "examples", "without"),
    [
        ("mae", [0.2, 0.2, 0.2, 637], None, 0.2),
        ("r2", [0.98, 0.98, 0.98, -500], None, 0.98),
        ("accuracy", [0.95, 0.95, 0.95, 0.1], None, 0.95),
        ("mae", [2, 2, 2, 0], [40, 40, 40, 10**9], 2),
    ],
)
def test_a_mean_names_the_node_that_dominates_it(name, values, examples, without):
    summary = summarise(results(name, values, examples).values())
    assert summary.figures[name].dominant == "car-4"
    assert summary.undominated == {name: pytest.approx(without)} != summary.metrics


@pytest.mark.parametrize("values", [[0.2, 0.3, 0.25, 0.5], [0, 0, 0], [1, 10, 19], [0.2, 637]])
def test_nobody_dominates_an_ordinary_spread_or_a_pair(values):
    summary = summarise(results("mae", values).values())
    assert (summary.figures["mae"].dominant, summary.undominated) == ("", summary.metrics)


@pytest.mark.variations
@pytest.mark.parametrize(
    "measure",
    [
        metrics.rmse,
        metrics.r2,
        metrics.f1,
        metrics.auc,
        lambda outputs, targets: metrics.f1(outputs, targets, "macro"),
        lambda outputs, _targets: metrics.quantile(outputs, 0.3),
    ],
)
@pytest.mark.parametrize(("copies", "counted"), [(3, 3), (4, 4), (500, 4)])
def test_a_pooled_metric_is_exact_until_a_node_has_four_times_any_others_data(
    measure, copies, counted
):
    usual, odd = [[0, 0, 1, 1], [0, 0, 1, 1]], [[1, 1, 1, 1], [1, 0, 0, 0]]
    others = [np.tile(usual, 50 * size) for size in (1, 1, 1, 1, 1, 1, 2, 5, 10)]
    found = summarise(
        Result(node=f"car-{index}", metrics={"m": measure(*data).reading()})
        for index, data in enumerate([*others, np.tile(odd, 500 * copies)])
    )

    expected = measure(*np.hstack([*others, np.tile(odd, 500 * counted)])).reading()
    assert found.metrics["m"] == pytest.approx(expected)
