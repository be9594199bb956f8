"""An equally good model is rarely found clearly worse, and one with twice the error mostly is."""

import sys
from collections.abc import Callable

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain_core.evaluation.comparison import compare_figures, compare_results, sound_nodes
from hetertrain_core.evaluation.difference import GROUP_TOLERANCE
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.learning.metrics import check_metrics

HEADLINES = {
    "mae": Headline("mae", "min"),
    "mse": Headline("mse", "min"),
    "r2": Headline("r2", "max"),
    "accuracy": Headline("accuracy", "max"),
    "f1": Headline("f1", "max"),
}
EXAMPLES = 200
UNEVENNESS = 0.15
"""The standard deviation of the logarithm of two equally good models' ratio on one car."""


def measure(name: str, random: np.random.Generator, factor: float, *, is_broken: bool) -> list:
    """Return a new and an old model's metric on one car's examples, whose errors are related."""
    factors = np.array([factor, 1.0]) * np.exp(UNEVENNESS * random.normal(size=2) / 2**0.5)
    factors *= np.exp(0.4 * random.normal())  # Cars differ for both models.
    if name in ("accuracy", "f1"):
        size = EXAMPLES * (5 if name == "f1" else 1)
        rates = factors * (0.01 if name == "f1" else 0.08)
        rates = random.uniform(0.4, 0.9, 2) if is_broken else rates
        draws = np.where(random.random(size) < 0.5, random.random(size), random.random((2, size)))
        wrong, truth = draws < rates[:, None], random.random(size) < 0.04
        if name == "accuracy":
            return [1 - each.mean() for each in wrong]
        return [metrics.f1(truth ^ each, truth) for each in wrong]
    scales = factors if name == "mae" else np.sqrt(factors)
    scales = 300 * np.exp(random.normal(size=2)) if is_broken else scales
    errors = random.standard_t(5, EXAMPLES) + 0.6 * random.normal(size=(2, EXAMPLES))
    errors *= 0.2 * scales[:, None]
    if name == "r2":
        truth = random.normal(size=EXAMPLES)
        return [metrics.r2(truth + each, truth) for each in errors]
    return [float(np.mean(np.abs(each) ** (1 if name == "mae" else 2))) for each in errors]


def is_refused(
    name: str, cars: int, seed: int, factor: Callable[[int], float], broken: int, groups: int
) -> bool:
    random = np.random.default_rng([seed, cars, broken, groups])
    new, old, size = {}, {}, EXAMPLES * (5 if name == "f1" else 1)
    for car in range(cars):
        values = measure(name, random, factor(car), is_broken=car >= cars - broken)
        for side, value in zip((new, old), values, strict=True):
            own = check_metrics({name: value})
            side[str(car)] = Result(node=str(car), metrics=own, examples=size, is_held_out=True)
    labels = {f"g={n}": {str(car) for car in range(n, cars, groups)} for n in range(groups)}
    labels["sensor=new"] = {str(cars - 1), str(cars - 2)}
    sound = sound_nodes(HEADLINES[name], new, old)

    def among(nodes):
        return compare_results(HEADLINES[name], {n: new[n] for n in nodes}, old).difference()

    parts = [among(own & sound) for own in labels.values() if 1 < len(own & sound) < len(sound)]
    return among(sound).is_worse() or any(e.is_worse(GROUP_TOLERANCE, len(parts)) for e in parts)


def refused(name, cars, seeds, factor=lambda _: 1.0, broken=0, groups=0) -> float:
    """Return the share of seeded fleets in which the new model is clearly worse."""
    return float(np.mean([is_refused(name, cars, seed, factor, broken, groups) for seed in seeds]))


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize("name", HEADLINES)
@pytest.mark.parametrize(
    ("cars", "broken", "groups"), [(3, 0, 0), (3, 2, 0), (12, 2, 4), (60, 2, 20)]
)
def test_an_equally_good_model_passes(name, cars, broken, groups):
    seeds = range(100 if cars < 60 else 34)
    assert refused(name, cars, seeds, broken=broken, groups=groups) <= 0.03


@pytest.mark.variations
@pytest.mark.parametrize("name", HEADLINES)
def test_twice_the_error_is_clearly_worse_on_twelve_cars_with_two_broken_sensors(name):
    assert refused(name, 12, range(50), lambda _: 2.0, broken=2) >= 0.8


def test_a_group_with_twice_the_error_is_found_among_twenty():
    assert refused("mae", 120, range(20), lambda car: 1.0 + (car % 20 == 0), groups=20) >= 0.8


def test_a_model_that_fails_on_most_cars_is_worse_but_not_one_that_fails_on_one():
    def results(values):
        return {
            str(car): Result(node=str(car), metrics={"mae": each})
            for car, each in enumerate(values)
        }

    two = compare_results(HEADLINES["mae"], results([2.0, 5.0]), results([1.0, 1.0]))
    assert two.difference().is_worse(), "two cars that differ in how much worse it is agree"
    old, nan = results([1.0] * 4), float("nan")
    for new, is_worse in (([nan, nan, nan, 1.0], True), ([nan, 1.0, 1.0, 1.0], False)):
        found = compare_results(HEADLINES["mae"], results(new), old)
        assert found.difference().is_worse() == is_worse


@pytest.mark.parametrize(("examples", "is_clear"), [(100, False), (10_000, True)])
def test_two_figures_of_a_score_differ_clearly_only_with_enough_mistakes(examples, is_clear):
    found = compare_figures(HEADLINES["accuracy"], 0.96, 0.98, examples)
    assert found.difference().is_worse() == is_clear


def print_table() -> None:
    """Print the figures of ``docs/reference/releases.md``, on other seeds than the tests use."""
    fleets = (1, 0, 0, 300), (3, 0, 0, 300), (3, 2, 0, 300), (12, 2, 4, 300), (300, 2, 50, 30)
    for cars, broken, groups, num in fleets:
        seeds = range(10_000, 10_000 + num)
        for name in HEADLINES:
            equal = refused(name, cars, seeds, broken=broken, groups=groups)
            twice = refused(name, cars, seeds[: num // 2], lambda _: 2.0, broken=broken)
            sys.stdout.write(f"{cars} cars, {broken} broken, {name}: {equal:.1%}, {twice:.0%}\n")


if __name__ == "__main__":
    print_table()
