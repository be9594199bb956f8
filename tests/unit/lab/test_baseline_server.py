"""The baseline server's arithmetic, and its turns on a scenario's trips."""

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_bench.baselines.server import Server, StepRule
from hetertrain_bench.baselines.turns import (
    FEDADAM,
    FEDAVG,
    FEDBUFF,
    Baseline,
    BaselineSettings,
    OfferedTurn,
    plan_turns,
    train_in_turns,
)
from hetertrain_bench.scale.offline_tasks import OfflineTask
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import parse_scenario

TASK = f"{OfflineTask.__module__}:{OfflineTask.__name__}"
FIRST = Checkpoint(0, np.float32([1, 1]), np.zeros(0, np.int64))
SECOND_IS_A_STATISTIC = np.uint8([0, 1])


def scenario_of(**cars):
    vehicles = [{"count": 6, "step_seconds": (0.5, 2)} | cars]
    return parse_scenario({"name": "turns", "days": 2, "vehicles": vehicles})


def test_fedavg_takes_the_mean_of_the_models_by_their_examples():
    server = Server(FIRST)
    server.receive("a", np.float32([5, 1]), FIRST, 300)
    server.receive("b", np.float32([1, 5]), FIRST, 100)
    assert server.senders == ["a", "b"]

    model = server.step(StepRule())
    assert (model.version, model.vector.tolist(), server.senders) == (1, [4, 2], [])


def test_a_stale_update_is_discounted_and_moves_a_statistic_towards_its_own_value():
    server = Server(replace(FIRST, version=3, vector=np.float32([1, 0.25])), SECOND_IS_A_STATISTIC)
    server.receive("a", np.float32([3, 0.125]), FIRST)
    assert server.step(StepRule()).vector.tolist() == [2, 0.1875]


@pytest.mark.parametrize("rule", [StepRule(10, 2), StepRule(3, 2, floor=0.001)])
def test_no_step_takes_a_variance_beyond_the_nodes_own(rule):
    server = Server(FIRST, SECOND_IS_A_STATISTIC)
    for _ in range(2):
        server.receive("a", np.float32([0.25, 0.25]), server.model)
        weight, variance = server.step(rule).vector
        assert variance == 0.25 != weight


@pytest.mark.parametrize(("method", "bases"), [(FEDAVG, [0, 1]), (FEDBUFF, [0, 0, 0])])
def test_a_car_waits_for_the_next_round_while_its_trip_lasts(method, bases):
    (car, *_), seen = scenario_of().learning.nodes(1, 0), []
    turns = [OfferedTurn(start, end, car, 1, 1, 10.0) for start, end in ((0, 99), (1, 5), (2, 99))]

    def train(_turn, base):
        seen.append(base.version)
        return base.vector

    settings = BaselineSettings(1, 1, 1, 1, 0.001)
    list(Baseline(Server(FIRST), turns, train, method=method, settings=settings).rounds())
    assert seen == bases


def test_a_turn_has_the_given_steps_unless_the_car_is_too_slow():
    steps = {turn.steps for turn in plan_turns(scenario_of(schedule={}), 1, lambda _car: 1, 100)}
    assert (min(steps), max(steps)) == (61, 100)


def test_cars_without_a_schedule_are_refused():
    with pytest.raises(SettingsError, match="schedule"):
        plan_turns(scenario_of(), 1, lambda _car: 1)


def run(method, settings):
    fleet = FleetTask(TASK, {"name": "charging"}, 1, {})
    turns = plan_turns(scenario_of(schedule={}), 1, fleet.count, 10)
    found = train_in_turns(fleet, turns, method, settings, (35, 120))
    return found, {steps: each.results[0].metrics["error"] for steps, each in found.chosen.items()}


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        (FEDAVG, BaselineSettings(1, 0.01, 2, 2)),
        (FEDADAM, BaselineSettings(0.03, 0.01, 2, 2, 0.004)),
    ],
)
def test_any_task_is_trained_until_the_first_round_after_its_steps(method, settings):
    found, errors = run(method, settings)
    assert (list(errors), found.stopped) == ([40, 120], "")
    assert errors[120] < 0.7 * errors[40]


def test_the_best_model_so_far_stands_after_a_divergence():
    found, errors = run(FEDAVG, BaselineSettings(1e30, 0.01, 1, 1))
    assert "the loss is" in found.stopped
    assert list(errors) == [35, 120]
    assert found.chosen[120].model.version == 0
