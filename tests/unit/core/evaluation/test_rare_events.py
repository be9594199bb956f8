"""With rare events the better detector wins, and no faulty car decides."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.jobs.groups import check_worst
from hetertrain_cloud.decisions.divergence import FleetScore, Point, find_divergence
from hetertrain_cloud.text.comparison_text import verdict_text
from hetertrain_core.evaluation.comparison import gain_over, is_better
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.evaluation.outliers import compare, error_ratio

pytestmark = pytest.mark.filterwarnings("error")
SCORE = Headline("m", "max")
KINDS = ["f1", "macro", "auc", "r2"]
GOOD, NOISY, DEAF = (16, 1), (18, 400), (4, 0)
"""How many of 20 events a detector finds, and its false alarms on each car without events."""


@cache
def car(kind, alarms, events, examples=1000, *, is_inverted=False):
    index = np.arange(examples)
    pair = index < alarms, (index < events) != is_inverted
    metric = metrics.f1(*pair, "macro") if kind == "macro" else getattr(metrics, kind)(*pair)
    return metric.reading(), examples


def fleet(kind, detector, with_events, size=10, more=()):
    found, false_alarms = detector
    cars = [car(kind, found, 20)] * with_events
    cars += [car(kind, false_alarms, 0)] * (size - with_events)
    return {
        f"car-{n}": Result(node=f"car-{n}", metrics={"m": value}, examples=count, is_held_out=True)
        for n, (value, count) in enumerate([*cars, *more])
    }


def assert_wins(better, worse):
    assert (is_better(SCORE, better, worse), is_better(SCORE, worse, better)) == (True, False)
    assert gain_over(SCORE, better, worse).reaches(0.03)
    assert gain_over(SCORE, worse, better).share < 0


@pytest.mark.variations
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("with_events", "size"), [(1, 3), (1, 10), (3, 10), (6, 10), (15, 64)])
def test_false_alarms_and_misses_count_wherever_they_are(kind, with_events, size):
    for worse in (NOISY, DEAF):
        better, other = (fleet(kind, each, with_events, size) for each in (GOOD, worse))
        assert_wins(better, other)
        new, old = (summarise(each.values()).metrics["m"] for each in (better, other))
        share = pytest.approx((new - old) / (1 - old), rel=0.01)
        assert gain_over(SCORE, better, other).share == share


@pytest.mark.variations
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("with_events", [1, 3])
def test_a_faulty_car_that_prefers_the_worse_detector_does_not_decide(kind, with_events):
    for ours, theirs in (
        (car(kind, 21, 20, is_inverted=True), car(kind, 900, 20, is_inverted=True)),
        (car(kind, 1000, 0), car(kind, 0, 0)),
        ((np.nan, 1000), car(kind, 20, 20)),
        (car(kind, 0, 50_000, 100_000), car(kind, 50_000, 50_000, 100_000)),
    ):
        for worse in (NOISY, DEAF):
            better = fleet(kind, GOOD, with_events, more=[ours])
            assert_wins(better, fleet(kind, worse, with_events, more=[theirs]))


@pytest.mark.parametrize("kind", KINDS)
def test_one_car_does_not_force_the_release_of_an_equal_model(kind):
    new, old = (fleet(kind, GOOD, 3, more=[car(kind, found, 20)]) for found in (20, 0))
    assert not gain_over(SCORE, new, old).reaches(0.03)


@pytest.mark.parametrize("kind", KINDS)
def test_a_sample_without_events_does_not_crown_a_silent_detector(kind):
    silent, good = fleet(kind, DEAF, 0), fleet(kind, GOOD, 0)
    assert (is_better(SCORE, silent, good), gain_over(SCORE, silent, good)) == (False, None)
    assert is_better(SCORE, good, silent, is_untrained=True)


def test_a_model_loses_if_it_fails_on_many_cars_or_on_all_that_have_events():
    failed = [(np.nan, 1000)]
    assert_wins(fleet("f1", DEAF, 3), fleet("f1", GOOD, 3, 4, failed * 6))
    working, failing = (fleet("f1", GOOD, 0, more=m) for m in ([car("f1", 16, 20)], failed))
    assert (is_better(SCORE, working, failing), is_better(SCORE, failing, working)) == (True, False)


@pytest.mark.parametrize("kind", KINDS)
def test_a_stopping_rule_ignores_a_faulty_car_but_not_the_only_one_with_events(kind):
    assert not summarise(fleet(kind, GOOD, 1).values()).figures["m"].dominant
    for detector, faulty in (
        (GOOD, car(kind, 21, 20, is_inverted=True)),
        (NOISY, car(kind, 50_000, 50_000, 100_000)),
    ):
        sound, found = (
            summarise(fleet(kind, detector, 3, more=m).values()) for m in ([], [faulty])
        )
        assert found.undominated == pytest.approx(sound.metrics)


def test_false_alarms_are_harm_and_divergence():
    good, noisy = fleet("f1", (16, 0), 6), fleet("f1", NOISY, 6)
    assert error_ratio(SCORE, noisy, good) > 2

    def score(results):
        return FleetScore.from_figure(summarise(results.values()).figures["m"]).value

    def point(version, results):
        own = {n: v for n, r in results.items() if (v := r.value("m")) is not None}
        known = {"nodes": 10, "by_node": own, "is_pooled": True, "rival": score(good)}
        return Point(version, score(results), **known)

    broken = fleet("f1", (16, 0), 6, 9, [car("f1", 1000, 0)])
    for later, diverges in ((noisy, True), (broken, False)):
        points = [point(1, good), *(point(version, later) for version in (2, 3, 4))]
        assert bool(find_divergence(SCORE, points, in_a_row=3)) == diverges


def test_one_false_alarm_does_not_make_a_car_an_outlier():
    found = compare(SCORE, fleet("f1", (19, 1), 7, more=[car("f1", 500, 0)]).values())
    assert [node for node, each in found.items() if each.differs] == ["car-10"]


def test_a_group_without_positives_is_not_shown_to_be_as_good_as_before():
    summaries = (summarise(fleet("f1", each, 0).values()) for each in (NOISY, GOOD))
    new, old = ({"a=b": {"metrics": s.metrics, "basis": {"m": s.basis("m")}}} for s in summaries)
    with pytest.raises(ProblemError, match="cannot be compared"):
        check_worst(new, "m >= current by a", old)


@pytest.mark.parametrize("kind", ["f1", "auc"])
def test_a_car_without_events_is_not_counted_as_unharmed(kind):
    sides = (fleet(kind, each, 3) for each in (DEAF, GOOD))
    gain = gain_over(SCORE, *({n: replace(r, request=1) for n, r in s.items()} for s in sides))
    assert (gain.perfect, gain.method, gain.nodes) == (1, "pooled", 10)
    assert (gain.num_worse, gain.num_ranked) == (3, 3)
    assert "3 of 3" in verdict_text(kind, gain, "it")
