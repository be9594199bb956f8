"""The gain of one model over another, and what counts as drift."""

import re
from dataclasses import replace
from math import nan

import pytest
from pydantic import TypeAdapter

from hetertrain_cloud.decisions.divergence import FleetScore, has_drifted
from hetertrain_cloud.text.comparison_text import verdict_text
from hetertrain_core.evaluation.comparison import Gain, gain_over
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise

MAE = Headline("mae", "min")


def results(*values, name="mae", **more):
    known = {"examples": 100, "is_held_out": True} | more
    made = (Result(node=f"car-{i}", metrics={name: v}, **known) for i, v in enumerate(values))
    return {each.node: each for each in made}


@pytest.mark.parametrize(
    ("new", "old", "share"),
    [
        ((0.9, 9.0, 90.0), (1.0, 10.0, 100.0), 0.1),
        ((1.0, 1.0, 1.0), (1.0, 1.0, 1e9), 0.0),
        ((0.9, 0.9, 1e9), (1.0, 1.0, 1.0), 0.1),
        ((0.5, 1.2), (1.0, 1.0), -0.2),
        ((nan, nan, 0.1), (1.0, 1.0, 1.0), -1.0),
        ((1.0, 1.0, 1.0), (nan, nan, nan), 1.0),
    ],
)
def test_no_single_node_decides_a_gain(new, old, share):
    assert gain_over(MAE, results(*new), results(*old)).share == pytest.approx(share)


def test_the_error_of_a_score_is_its_distance_from_a_perfect_one():
    new, old = results(0.91, name="accuracy"), results(0.90, name="accuracy")
    assert gain_over(Headline("accuracy", "max"), new, old).share == pytest.approx(0.1)


def test_results_that_may_be_of_different_data_are_no_evidence():
    new, old = results(0.1, 0.1, 0.1), results(1.0, 1.0, 1.0)
    assert gain_over(MAE, new, old).reaches(0.03)
    for other in ({"examples": 150}, {"request": None}, {"failure": "killed"}):
        assert gain_over(MAE, new, {n: replace(r, **other) for n, r in old.items()}) is None
    assert not gain_over(MAE, old, old).reaches(0.0)


@pytest.mark.parametrize(
    ("now", "is_drift"),
    [((2.0, 4.0, 6.0), True), ((1.2, 2.4, 3.6), False), ((900.0, 2.0, 3.0), False)],
)
def test_drift_is_a_clearly_higher_error_on_more_than_one_node(now, is_drift):
    def score(values):
        return FleetScore.of(summarise(results(*values).values()).figures["mae"], values)

    assert has_drifted(MAE, score((1.0, 2.0, 3.0)), score(now)) == is_drift


@pytest.mark.parametrize(
    ("new", "verdict", "basis"),
    [
        ((0.1, 0.7, 0.9, 1.5), "20.6% better", "on the median vehicle (worse on 1 of 4)"),
        (
            (0.1, 0.5, 1, 1, nan),
            "13.8% better",
            "as a trimmed mean of the vehicles' gains (worse on 1 of 5)",
        ),
        ((5, 5, 5), "at least 100% worse", "on the median vehicle (worse on 3 of 3)"),
    ],
)
def test_a_percentage_names_its_statistic_and_counts_the_harmed(new, verdict, basis):
    sides = [
        {
            n: replace(r, examples=10 * i, request=1)
            for i, (n, r) in enumerate(results(*each).items(), 1)
        }
        for each in (new, [1.0] * len(new))
    ]
    text = verdict_text("mae", gain_over(MAE, *sides), "it")
    assert text == f"is {verdict} than it in mae, {basis}"


def test_the_clouds_gain_in_a_score_is_of_its_distance_and_counts_no_vehicles():
    new, old = (results(value, name="accuracy", request=0) for value in (91, 90))
    text = verdict_text("accuracy", gain_over(Headline("accuracy", "max"), new, old), "it")
    assert re.findall(r"\d+%?", text) == ["10%", "100"]
    assert "vehicle" not in text


def test_a_gain_that_was_stored_without_counts_claims_none():
    gain = TypeAdapter(Gain).validate_json('{"share": 0.1, "nodes": 3, "is_of_one_node": false}')
    assert re.findall(r"\d+%?", verdict_text("mae", gain, "it")) == ["10%", "3"]
