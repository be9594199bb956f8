"""A long turn ends once the node's examples have repeated and its loss has fallen."""

import numpy as np
import pytest

from hetertrain_core.learning.algorithm import long_turn_steps
from hetertrain_core.learning.recipe import RECIPE

RULES = RECIPE.schedule
STEPS = np.arange(120)
MEMORISING = 0.1 + 0.9 * np.exp(-STEPS / 8)
"""The loss of a car with a few rows of a table."""
LEARNING = 0.7 + 0.3 * np.exp(-STEPS / 30)
"""That of a car with a few frames, whose pixels all have labels."""


def length(losses, examples=24, most=120):
    done = 0
    while done < (wanted := long_turn_steps(examples, 8, most, RULES, list(losses[:done]))):
        done = wanted
    return done


def median_length(curve, noise=0.15, change=lambda losses: losses, **more):
    factors = np.random.default_rng(0).lognormal(0, noise, (51, len(curve)))
    return np.median([length(change(curve * each), **more) for each in factors])


def test_a_turn_goes_on_while_the_car_learns_and_ends_when_it_memorises():
    assert median_length(LEARNING) == 60
    assert median_length(MEMORISING) <= 12


def test_a_falling_loss_ends_no_turn_before_the_examples_repeat():
    assert median_length(MEMORISING, examples=1200) == 75
    assert median_length(LEARNING, examples=100_000) == 120


@pytest.mark.parametrize("constant", [-1000, -5, -1, -0.8, 5, 1000])
def test_a_constant_in_the_loss_does_not_hide_that_a_car_memorises(constant):
    assert median_length(MEMORISING, change=lambda losses: losses + constant) <= 20


@pytest.mark.parametrize("constant", [-1000, -5, 5, 1000])
def test_a_constant_in_the_loss_does_not_stop_a_car_that_learns(constant):
    assert median_length(LEARNING, change=lambda losses: losses + constant) == 60


@pytest.mark.parametrize("factor", [1e-30, 1e200])
@pytest.mark.parametrize("curve", [MEMORISING, LEARNING], ids=["memorising", "learning"])
def test_the_unit_of_the_loss_does_not_matter(curve, factor):
    assert median_length(curve, change=lambda losses: factor * losses) == median_length(curve)


def test_noise_alone_seldom_ends_a_turn():
    """Single frames have very unequal losses, and a loss around zero has no size."""
    assert median_length(np.ones(120), noise=1.0) == 60
    assert median_length(np.ones(120), change=lambda losses: losses - 1) == 60


@pytest.mark.parametrize("losses", [[], [0.0] * 120, [-3.0] * 120], ids=["none", "zero", "stuck"])
def test_a_loss_that_shows_nothing_lengthens_no_turn(losses):
    assert length(losses) == 8


@pytest.mark.parametrize("most", [8, 21])
def test_a_turn_keeps_to_its_invitation(most):
    assert median_length(LEARNING, most=most) == most
