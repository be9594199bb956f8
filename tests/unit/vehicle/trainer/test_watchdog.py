"""When a trainer is given up, and when the next one is started."""

from __future__ import annotations

import math

import pytest

from hetertrain_core.base.retry import RETRY_SECONDS_MAX
from hetertrain_vehicle.trainer.process.watchdog import Watchdog


def at_work(order_seconds_min: float = 600.0) -> Watchdog:
    """Return that of a trainer which became ready at 10."""
    watchdog = Watchdog(order_seconds_min, load_seconds=3600.0)
    watchdog.started(0.0)
    watchdog.ready(10.0)
    return watchdog


@pytest.mark.parametrize("load_seconds", [60.0, 7200.0])
def test_a_trainer_may_load_its_task_for_as_long_as_its_owner_allows(load_seconds: float) -> None:
    watchdog = Watchdog(600.0, load_seconds)
    assert watchdog.start_at == 0.0
    watchdog.started(5.0)
    assert (watchdog.start_at, watchdog.late_at) == (math.inf, 5.0 + load_seconds)
    assert watchdog.lateness().startswith(
        f"load_timeout: the task was not loaded within {load_seconds:g} s"
    )


def test_a_step_may_take_long_and_longer_where_steps_do() -> None:
    watchdog = at_work()
    assert watchdog.late_at == math.inf
    watchdog.ordered(1, 20.0)
    assert watchdog.late_at == 620.0
    watchdog.answered(1, 60.0)
    assert watchdog.late_at == math.inf
    watchdog.ordered(1, 100.0)
    assert watchdog.late_at == 1300.0
    assert watchdog.lateness() == "step_timeout: no step ended in time; a step usually takes 60 s"


def test_the_deadline_stands_still_while_the_trainer_is_paused() -> None:
    watchdog = at_work()
    watchdog.ordered(1, 20.0)
    watchdog.paused(120.0)
    watchdog.paused(130.0)
    assert watchdog.late_at == math.inf
    watchdog.resumed(90_000.0)
    assert watchdog.late_at == 90_500.0
    watchdog.paused(90_100.0)
    watchdog.answered(1, 0.1)  # It had said so before.
    watchdog.resumed(90_200.0)
    assert watchdog.late_at == math.inf


def test_a_loop_of_the_users_own_has_no_deadline() -> None:
    watchdog = at_work(math.inf)
    watchdog.ordered(5, 20.0)
    assert watchdog.late_at == math.inf


def test_a_trainer_that_fails_again_and_again_is_started_ever_more_seldom() -> None:
    watchdog, now, waits = Watchdog(600.0, 3600.0), 0.0, []
    for _ in range(8):
        watchdog.started(now)
        now += 5.0
        watchdog.failed(now)
        waits.append(watchdog.start_at - now)
        now = watchdog.start_at
    assert waits == [1, 2, 4, 8, 16, 32, RETRY_SECONDS_MAX, RETRY_SECONDS_MAX]
    watchdog.started(now)
    watchdog.ready(now)
    watchdog.failed(now + 3600.0)
    assert watchdog.start_at == now + 3601.0
