"""The time of a step, as the agent reports it and paces by it."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.messages import Trained
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said, TrainerSupervisor


@pytest.mark.parametrize("measured", [170.5, 0.5], ids=["during the steps", "after them"])
def test_a_pause_of_the_trainer_does_not_count_as_time_of_its_steps(measured):
    clock = SimpleNamespace(now=0.0)
    supervisor = TrainerSupervisor(MagicMock(), MagicMock(), silent_logger(), lambda: clock.now)
    supervisor.driver, supervisor._pipe, supervisor._watchdog = (
        MagicMock(),
        MagicMock(),
        MagicMock(),
    )

    def reported(seconds):
        supervisor.take(Said(supervisor._life, Trained(steps=10, seconds=seconds)), clock.now)
        return supervisor.driver.trained.call_args.args[0].seconds

    supervisor.command(MagicMock(), MagicMock())
    supervisor.rest()
    clock.now = 170.0
    supervisor.resume()
    assert reported(measured) == 0.5
    supervisor.command(MagicMock(), MagicMock())
    assert reported(200.0) == 200.0
