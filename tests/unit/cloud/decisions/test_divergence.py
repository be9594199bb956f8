"""Which curves are a divergence."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.findings.divergence import _point
from hetertrain_cloud.decisions.divergence import Divergence, Point, find_divergence
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise

R2, MSE = Headline("r2", "max"), Headline("mse", "min")
ACCURACY, LIKELIHOOD = Headline("accuracy", "max"), Headline("log_likelihood", "max")
NEGATED, NLL = Headline("-loss", "max"), Headline("nll", "min")
Values = Sequence[float | None]

# The driving task on six simulated nodes, with round trips of 0.04 and 1 seconds.
FAST_LINK = [-0.02, 0.15, 0.27, 0.19, 0.34, 0.57, 0.64, 0.45, 0.42, 0.67, 0.73, 0.77, 0.89, 0.88]
FAST_LINK += [0.92, 0.88, 0.94, 0.95, 0.94, 0.93, 0.92, 0.9, 0.83, 0.97, 0.94, 0.95, 0.98, 0.96]
SLOW_LINK = [-0.01, 0.24, -0.59, 0.34, 0.02, 0.16, 0.5, -0.26, -0.52, 0.36, 0.45, 0.04, 0.05, 0.27]
SLOW_LINK += [0.54, -0.27, 0.39, -0.52, -0.3, 0.39, -5.86, -4.63, 0.51, 0.17, -0.07, 0.08, 0.1]
SLOW_LINK += [0.14, -0.16, -0.47, -0.79, 0.09, 0.39, 0.01, 0.05, -0.28, -0.52, -2.03, 0.26, 0.13]
SLOW_LINK += [-0.3, -0.03, 0.36, 0.57, 0.1, 0.51, -0.43, 0.45, 0.64, -0.24, -0.34]


def learning(first: float, best: float, num: int = 20) -> list[float]:
    return [best + (first - best) * 0.5**n for n in range(num - 1)] + [best]


def swinging(low: float, high: float, period: int, num: int) -> list[float]:
    return [low + (high - low) * math.sin(math.pi * n / period) ** 2 for n in range(num)]


def judged(headline: Headline, values: Values, in_a_row: int = 3) -> Divergence | None:
    points = [Point(version, value) for version, value in enumerate(values)]
    return find_divergence(headline, points, in_a_row=in_a_row)


def raised(headline: Headline, values: Values, in_a_row: int = 3) -> list[bool]:
    """Judge a curve after each of its evaluations."""
    return [bool(judged(headline, values[: n + 1], in_a_row)) for n in range(len(values))]


DIVERGING: dict[str, tuple[Headline, Values]] = {
    "a score falls": (R2, [*learning(-0.02, 0.98), 0.3, 0.35, 0.3]),
    "from a dreadful start": (R2, [*learning(-500, 0.98), 0.3, 0.35, 0.3]),
    "after few rounds": (R2, [0.0, 0.98, 0.3, 0.35, 0.3]),
    "in per cent": (ACCURACY, [*learning(10, 92), 60, 55, 58]),
    "an error grows": (MSE, [*learning(12, 0.027), 1.6, 1.5, 1.7]),
    "a tiny error grows": (MSE, [*learning(12e-9, 0.027e-9), 1.6e-9, 1.5e-9, 1.7e-9]),
    "from a perfect error": (MSE, [*learning(1, 0), 0.3, 0.3, 0.3]),
    "an error swings": (MSE, [*learning(1.18, 0.03), *swinging(0.03, 0.43, 4, 12)]),
    "every other evaluation": (MSE, [*learning(1.18, 0.03), *[0.43, 0.03] * 12]),
    "a slow decline": (R2, [*learning(0, 0.9), *(0.9 - n / 500 for n in range(300))]),
    "a negated loss": (NEGATED, [*learning(-12, -0.027), -1.6, -1.5, -1.7]),
    "a negative likelihood": (LIKELIHOOD, [*learning(-900, -120), -400, -380, -450]),
    "a loss below zero": (NLL, [*learning(1.4, -0.8), 0.2, 0.1, 0.4]),
    "an error, from the start": (MSE, [1.7, 3.0, 5.5, 9.1]),
    "a peak at the start": (MSE, [12, 890, 240, 300]),
    "a score near zero, from the start": (R2, [-0.02, -0.4, -3.0, -13.8]),
    "NaN": (R2, [*learning(0, 0.98), math.nan, math.nan, math.nan]),
    "infinite on the good side": (R2, [*learning(0, 0.98), math.inf, math.inf, math.inf]),
    "missing after version 0": (MSE, [1.18, None, None, None]),
    "the largest floats": (MSE, [1.18, 1e30, 1.7e308, 1.7e308]),
}


@pytest.mark.parametrize("name", DIVERGING)
def test_a_curve_that_gets_clearly_worse_is_a_divergence(name: str) -> None:
    assert judged(*DIVERGING[name]) is not None


def test_the_evidence_is_the_best_value_and_the_newest_bad_one() -> None:
    found = judged(R2, [0.0, 0.9, 0.98, 0.2, 0.35, 0.3, 0.97])
    assert found == Divergence(2, 0.98, 5, 0.3, None, num_bad=3, num_judged=6)


STEADY: dict[str, tuple[Headline, Values]] = {
    "nothing yet": (R2, []),
    "only version 0": (R2, [0.0]),
    "constant zero": (MSE, [0.0] * 30),
    "a fast link": (R2, FAST_LINK),
    "one bad evaluation": (R2, [*learning(0, 0.98), -5.0, 0.97, 0.98]),
    "one without a value": (MSE, [*learning(1, 0.03), None, 0.03]),
    "a bad first version": (MSE, [12, 890, 4, 1, 0.2]),
    "rare outliers": (R2, [*learning(0, 0.98), *([0.1] + [0.97] * 9) * 8]),
    "a converged error triples": (MSE, [*learning(1.18, 0.002), *[0.006] * 9]),
    "mild overfitting": (MSE, [*learning(2.3, 0.3), *(0.3 + n / 200 for n in range(30))]),
    "a perfect score slips": (ACCURACY, [*learning(0.1, 1.0), *[0.96] * 9]),
    "a metric that was never reported": (R2, [None] * 9),
}


@pytest.mark.parametrize("name", STEADY)
def test_other_curves_never_are(name: str) -> None:
    headline, values = STEADY[name]
    assert judged(headline, values) is None
    assert not any(raised(headline, values))


PLATEAUS: dict[str, tuple[Headline, Callable[[random.Random, int], float]]] = {
    "accuracy": (ACCURACY, lambda r, n: 0.9 - 0.8 * 0.5**n + r.gauss(0, 0.02)),
    "error": (MSE, lambda r, n: (0.03 + 1.15 * 0.5**n) * r.lognormvariate(0, 0.25)),
    "error of a pretrained model": (MSE, lambda r, _: r.lognormvariate(0, 0.06)),
    "r2 around zero": (R2, lambda r, _: r.gauss(0, 0.015)),
    "r2 just below zero": (R2, lambda r, _: -abs(r.gauss(0, 0.015))),
    "likelihood around zero": (LIKELIHOOD, lambda r, _: r.gauss(0, 0.015)),
    "negative likelihood": (LIKELIHOOD, lambda r, _: r.gauss(-1.2, 0.04)),
}


@pytest.mark.parametrize("name", PLATEAUS)
@pytest.mark.slow
def test_a_noisy_plateau_never_is(name: str) -> None:
    headline, draw = PLATEAUS[name]
    for seed in range(10):
        rng = random.Random(seed)
        assert not any(raised(headline, [draw(rng, n) for n in range(80)], in_a_row=2)), seed


def test_it_clears_after_three_good_evaluations() -> None:
    values = [*learning(0, 0.98), *[0.3] * 30, *[0.96] * 4]
    assert raised(R2, values)[-5:] == [True, True, True, False, False]


@pytest.mark.parametrize("period", [3, 8, 16, 30])
def test_it_stays_through_the_good_phases_of_a_swing_and_clears_after_them(period: int) -> None:
    values = [*learning(1.18, 0.03, 8), *swinging(0.03, 0.43, period, 120)]
    assert all(raised(MSE, values)[8 + 2 * period :])
    assert judged(MSE, [*values, *[0.03] * (period + 3)]) is None


def test_a_lucky_new_best_does_not_clear_it() -> None:
    assert all(raised(R2, SLOW_LINK)[24:])


def test_a_metric_that_was_never_finite_is_a_divergence() -> None:
    points = [Point(version, None, is_non_finite=True) for version in (3, 5)]
    found = find_divergence(MSE, points, in_a_row=2)
    assert found == Divergence(None, None, 5, None, None, num_bad=2, num_judged=2)


def test_after_a_rollback_the_untrained_model_still_gives_the_scale() -> None:
    points = [Point(n, value) for n, value in enumerate([0.002, 0.006, 0.006, 0.006], 500)]
    assert find_divergence(MSE, points, in_a_row=3, untrained=1.18) is None


def on_nodes(version: int, values: Mapping[str, float | None]) -> Point:
    finite = [value for value in values.values() if value is not None]
    return Point(
        version,
        sum(finite) / len(finite),
        nodes=len(finite),
        panel=frozenset(values),
        by_node=values,
    )


def rounds(*later: Mapping[str, float | None], are_kept: bool = True) -> Divergence | None:
    """Judge rounds that follow an untrained and a good model, on nodes of unlike data."""
    earlier = ({"a": 5.0, "b": 5.0, "c": 9.0}, {"a": 0.1, "b": 0.2, "c": 3.0})
    points = [on_nodes(version, each) for version, each in enumerate((*earlier, *later))]
    points = points if are_kept else [replace(point, by_node={}) for point in points]
    return find_divergence(MSE, points, in_a_row=2, best_version=1)


@pytest.mark.parametrize("are_kept", [True, False])
def test_other_nodes_with_harder_data_are_no_divergence(are_kept: bool) -> None:
    joined = {"a": 0.1, "b": 0.2, "c": 3.0, "d": 40.0}
    assert rounds(joined, joined, are_kept=are_kept) is None
    assert rounds({"c": 3.1}, {"c": 2.9, "d": 40.0}, are_kept=are_kept) is None
    found = rounds({"a": 7.0, "c": 20.0}, {"b": 8.0, "d": 90.0}, are_kept=are_kept)
    assert (found is not None) == are_kept, "without their results, other nodes prove nothing"


@pytest.mark.parametrize(("factor", "diverges"), [(1.0, False), (5.0, True)])
def test_a_large_changing_fleet_is_judged_by_the_best_version_on_the_same_nodes(
    factor: float, diverges: bool
) -> None:
    def point(version: int, times: float, nodes: range) -> Point:
        found = on_nodes(version, {f"n{n}": times * n for n in nodes})
        return replace(found, by_node={}, rival=found.value / times if version else None)

    points = [point(0, 9, range(1, 20)), point(1, 1, range(1, 20))]
    points += [point(2, factor, range(1, 60)), point(3, factor, range(2, 50))]
    assert bool(find_divergence(MSE, points, in_a_row=2)) == diverges


def test_the_absence_of_a_hard_node_hides_no_divergence() -> None:
    found = rounds({"a": 1.1, "b": 1.1}, {"a": 1.0, "b": 1.2})
    assert found is not None
    assert (found.best, found.value, found.common_nodes) == pytest.approx((0.15, 1.1, 2))


def test_a_good_mean_of_the_few_nodes_that_still_have_a_value_is_not_good() -> None:
    few = {"a": 0.1, "b": None, "c": None}
    assert rounds(few, few) is not None
    assert rounds(few | {"d": 0.1}, few | {"d": 0.1}) is not None
    most = {"a": 0.1, "b": None, "c": 3.0}
    assert rounds(most, most) is None


SOUND = {"a": 0.1, "b": 0.2, "c": 1.0, "d": 0.3}


def with_fleet(best, later, *, are_kept):
    """Judge five rounds of the same results, as the control plane reads their summaries."""
    points = []
    for version, values in enumerate(({n: 5 + v for n, v in best.items()}, best, *[later] * 5)):
        found = [Result(node=n, metrics={"mse": v}, examples=100) for n, v in values.items()]
        record = EvaluationRecord(
            version=version, source="nodes", digest="", summary=summarise(found)
        )
        history = SimpleNamespace(results=lambda *_, found=found, **__: found)
        points.append(_point(record, MSE, history if are_kept or version in (1, 4, 5, 6) else None))
    return find_divergence(MSE, points, in_a_row=2, best_version=1)


@pytest.mark.parametrize("are_kept", [True, False])
@pytest.mark.parametrize("nodes", ["abc", "abcd"])
@pytest.mark.parametrize("node", "abc")
def test_one_car_raises_no_divergence(node: str, nodes: str, are_kept: bool) -> None:
    sound = {each: SOUND[each] for each in nodes}
    assert with_fleet(sound, sound | {node: 600.0}, are_kept=are_kept) is None


@pytest.mark.parametrize("are_kept", [True, False])
@pytest.mark.parametrize("faulty", [{"x": 600.0}, {"x": 600.0, "y": 500.0}])
def test_faulty_cars_hide_no_divergence(faulty: dict[str, float], are_kept: bool) -> None:
    worse = {node: 20 * value for node, value in SOUND.items()}
    assert with_fleet(SOUND | faulty, worse | faulty, are_kept=are_kept) is not None
