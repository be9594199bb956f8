"""The plain loop that the simulator's CPU time is compared with."""

import pytest

from hetertrain_bench.harness import Bench
from hetertrain_bench.learning import simulator_speed


@pytest.mark.slow
def test_the_loop_makes_as_many_steps_and_evaluations_as_the_fleet(monkeypatch, tmp_path):
    calls = {"loop": 0, "fleet": 0}
    task, catch_up = simulator_speed.Perceptron, simulator_speed.PlainLoop.catch_up
    loss, side = task.loss, "fleet"

    def counted(*arguments):
        calls[side] += 1
        return loss(*arguments)

    def in_loop(*arguments):
        nonlocal side
        side = "loop"
        catch_up(*arguments)
        side = "fleet"

    monkeypatch.setattr(task, "loss", counted)
    monkeypatch.setattr(simulator_speed.PlainLoop, "catch_up", in_loop)
    monkeypatch.setattr(simulator_speed, "TASKS", {"mlp": task})
    monkeypatch.setattr(simulator_speed, "QUICK_SECONDS", 2.0)

    (row,) = simulator_speed.measure(Bench(directory=tmp_path, is_quick=True))["speed"]

    assert calls["loop"] == calls["fleet"] > row["steps"] > 0
