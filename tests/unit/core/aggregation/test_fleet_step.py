"""The default strategy: when it applies, and its state through a job's life."""

from __future__ import annotations

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.journal import read_record, write_record
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.fleet_step import Apart, fleet_step
from hetertrain_core.aggregation.momentum import (
    MOMENTUM,
    TURN_MOMENTUM,
    TURNS,
    MatrixBlock,
    Together,
)
from hetertrain_core.aggregation.server_step import ServerOptimizer, server_step
from hetertrain_core.learning.layout import VARIANCE
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.strategies import StrategyConfig
from hetertrain_core.protocol.events import AggregationRecord, Attendance
from tests.support.cloud.jobs.job_driver import LAYOUT, NOW, make_versions, start

AUTO = JobOptions().strategy_config()
SAP = replace(SYNC_PRESETS["sap"], sync_seconds=None)


def live(
    directory: Path, num_versions: int, strategy: StrategyConfig = AUTO, *, is_apart: bool = False
) -> JobDriver:
    """Start the job, make versions, and be killed."""
    driver = start(directory, strategy=strategy, policy=SAP, run_id=run_id_at(NOW, 0))
    driver.turns.steps = 8 * is_apart
    try:
        make_versions(driver, num_versions)
        driver.tick(1000.0)
    finally:
        driver.store.abandon()
    return driver


def bits(driver: JobDriver) -> tuple[str, dict[str, bytes]]:
    state = driver.machine.optimizer.state
    return driver.machine.checkpoint.digest(), {name: state[name].tobytes() for name in state}


@pytest.mark.slow
@pytest.mark.parametrize("is_apart", [False, True])
def test_crashes_and_a_replay_give_the_same_bits(is_apart: bool, tmp_path: Path) -> None:
    *_, killed = (live(tmp_path / "killed", num, is_apart=is_apart) for num in (3, 34, 18))
    whole = live(tmp_path / "whole", 55, is_apart=is_apart)
    found = replay(tmp_path / "killed", LAYOUT)

    assert bits(killed) == bits(whole)
    assert (TURN_MOMENTUM if is_apart else MOMENTUM) in bits(whole)[1]
    assert (found.is_clean, found.last_version) == (True, 55)


@pytest.mark.parametrize("is_apart", [False, True])
def test_a_rollback_restores_the_state_of_its_version(is_apart: bool, tmp_path: Path) -> None:
    expected = bits(live(tmp_path, 40, is_apart=is_apart))
    live(tmp_path, 12, is_apart=is_apart)
    order_rollback(tmp_path, 40)

    assert expected[1]
    assert bits(live(tmp_path, 0)) == expected
    live(tmp_path, 5, is_apart=is_apart)
    assert replay(tmp_path, LAYOUT).is_clean


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({}, "auto"),
        ({"strategy_options": {"proximal_mu": 0.1}}, "auto"),
        ({"strategy": "fedavg"}, "fedavg"),
        ({"server_rate": 1.0}, "fedavg"),
        ({"policy": "fedbuff"}, "fedavg"),
        ({"strategy": "fedprox"}, "fedprox"),
    ],
)
def test_what_a_user_has_chosen_gets_no_momentum_on_top(options: dict, name: str) -> None:
    assert JobOptions(**options).strategy_config().name == name


def test_a_private_job_that_was_stored_with_the_former_default_loads() -> None:
    assert JobOptions(privacy={"epsilon": 4}, strategy="fedavg").privacy is not None
    with pytest.raises(ValueError, match="cannot have strategy"):
        JobOptions(privacy={"epsilon": 4}, strategy="fedadam")


@pytest.mark.parametrize("sync", [None, 3])
@pytest.mark.parametrize("attendance", [None, Attendance(7, is_apart=True), Attendance(7, steps=9)])
def test_a_cut_is_journalled_with_its_attendance(sync: int | None, attendance: Attendance) -> None:
    record = AggregationRecord(5, sync, attendance)
    assert read_record(bytes(write_record(record)), 4) == record


@pytest.mark.parametrize("phase", [Together(1.0, 1.0, is_first_pass=False, steps=10), Apart(50)])
def test_buffers_move_by_the_mean_and_count_in_no_norm(phase: Together | Apart) -> None:
    def stepped(buffer: float) -> np.ndarray:
        optimizer = ServerOptimizer(AUTO, np.array([0, 1, VARIANCE], np.uint8))
        vector, mean = np.array([1, buffer, buffer], np.float32), np.array([0.5, buffer, buffer])
        for _ in range(41):
            mean[0] *= -1
            pieces = [(slice(0, 3), mean)]
            vector = server_step(vector, pieces, 1.0, optimizer=optimizer, phase=phase)
        return vector

    small, large = stepped(1.0), stepped(512.0)

    assert small[0] == large[0] != 0.5
    assert large[1:].tolist() == [512 * 42] * 2


@pytest.mark.parametrize("phase", [None, Apart(50)])
def test_the_velocity_ends_when_the_fleet_parts_or_older_nodes_join(phase: Apart | None) -> None:
    optimizer, vector = ServerOptimizer(AUTO), np.ones(3, np.float32)
    together, mean = Together(1.0, 1.0, is_first_pass=False, steps=10), [(slice(0, 3), np.ones(3))]
    for _ in range(3):
        vector = server_step(vector, mean, 1.0, optimizer=optimizer, phase=together)
    assert MOMENTUM in optimizer.state

    after = server_step(vector, mean, 1.0, optimizer=optimizer, phase=phase)

    assert MOMENTUM not in optimizer.state
    assert after.tolist() == (vector + 1 + (phase is not None) / 16).tolist()


def after_turns(deltas, *, normalised_values=0, state=None, recipe=RECIPE):
    """Return how far turns move a matrix of two by two large weights."""
    block = MatrixBlock(slice(0, 4), 2, slice(0, 2), slice(0, 2), normalised_values)
    weights, state = np.full(4, 100, np.float32), state or {}
    for delta in deltas:
        state = fleet_step(weights, np.float32(delta), state, Apart(50), [block], recipe)
    return weights - 100


def test_momentum_doubles_a_turn_and_raises_its_weak_direction_while_the_job_is_young():
    turns = [[1, 0, 0, 0.2], *[[0] * 4] * 120]
    old = {TURNS: np.array([5000.0, 0.1, 9.0])}  # As 0.6.0 has stored it.

    assert after_turns(turns) == pytest.approx([2, 0, 0, 2], abs=0.05)
    assert after_turns(turns, state=old) == pytest.approx([2, 0, 0, 0.4], abs=0.01)


@pytest.mark.parametrize("name", ["0.7", "0.9", RECIPE.name])
def test_turns_with_batch_norm_get_momentum_unless_their_job_or_journal_is_older(name):
    turns = [[1, 0, 0, 0.2], *[[0] * 4] * 120]
    moved = after_turns(turns, normalised_values=4, recipe=RECIPES[name])

    assert moved == pytest.approx([2, 0, 0, 2] if name == RECIPE.name else turns[0], abs=0.05)


@pytest.mark.parametrize(
    ("recipe", "digest"), [("0.6", "e6eedc92960badba"), ("0.7", "250eff017e2a215e")]
)
def test_turns_replay_to_the_bits_of_their_release(recipe, digest):
    block = MatrixBlock(slice(0, 12), 3, slice(0, 3), slice(0, 4))
    weights, state = np.ones(12, np.float32), {}
    for turn in range(400):
        delta = np.float32((np.arange(12) ** 2 + 5 * turn) % 17 - 8) / np.float32(50)
        state = fleet_step(weights, delta, state, Apart(20 + turn % 40), [block], RECIPES[recipe])

    assert sha256(weights).hexdigest()[:16] == digest
