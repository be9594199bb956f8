"""Attackers in the simulator do what a scenario says."""

import numpy as np
import pytest

from hetertrain_lab.sim.learning.trainers import Attacker, SyntheticLearner
from hetertrain_lab.sim.scenario import is_attacker


@pytest.mark.parametrize("factor", [-1.0, 30.0])
def test_an_attacker_multiplies_what_it_learnt(factor: float) -> None:
    honest, attacker = SyntheticLearner(5, 1), Attacker(SyntheticLearner(5, 1), factor)
    start = np.ones(5, np.float32)
    for learner in (honest, attacker):
        learner.load(start, np.empty(0, np.int64))
    for _ in range(2):  # The second time it goes on without a new model.
        honest.step()
        attacker.honest.step()
        learnt, told = (learner.vector()[0] - start for learner in (honest, attacker))
        assert told == pytest.approx(factor * learnt, rel=1e-4, abs=1e-5)


def test_attackers_are_spread_over_the_fleet() -> None:
    assert [index for index in range(20) if is_attacker(index, 0.2)] == [4, 9, 14, 19]


def test_an_attacker_trains_on_from_its_honest_work_and_not_from_what_it_told() -> None:
    honest, version = SyntheticLearner(4, 1), np.full(4, 10, np.float32)
    attacker = Attacker(honest, -2.0)

    attacker.load(version - 6, np.empty(0, np.int64), version)

    assert honest.vector()[0].tolist() == [13] * 4
    assert attacker.vector()[0].tolist() == [4] * 4
