"""The state machine of a training node."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core import codec
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.policy import HOLD_SECONDS, SYNC_PRESETS, SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import (
    Pull,
    Reason,
    Receipt,
    Sync,
    Trained,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_vehicle.worker.states import WorkerState
from hetertrain_vehicle.worker.turn import Invited
from hetertrain_vehicle.worker.unsent_work import UnsentProgress
from hetertrain_vehicle.worker.worker import NotStored, TrainerReplaced, Worker
from tests.support.builders import LAYOUT, make_config, make_update, report

SAP = SYNC_PRESETS["sap"]
SIZE = 20_000
NONE = np.empty(0, np.int64)


def make_worker(policy: SyncPolicy = SAP, tier: str = "t3", recipe: Recipe = RECIPE) -> Worker:
    return Worker("n0", policy, TIERS[tier], examples=100, layout=LAYOUT, next_seq=1, recipe=recipe)


def model(
    version: int, value: float = 0.0, sync: int | None = None, policy: SyncPolicy | None = None
) -> Model:
    checkpoint = Checkpoint(version, np.full(SIZE, value, np.float32), NONE)
    return Model(checkpoint, make_config(policy or SAP), sync)


def vector_of(value: float) -> Vector:
    noise = np.random.default_rng(0).normal(0, 0.1, SIZE).astype(np.float32)
    return noise + np.float32(value)


def trained(worker: Worker, value: float, steps: int = 5) -> Trained:
    return report(worker, vector_of(value), steps)


def settled(worker: Worker, outcome: UpdateOutcome = UpdateOutcome.MERGED) -> Verdict:
    return Verdict(node="n0", seq=worker.next_seq - 1, outcome=outcome)


def test_it_trains_as_soon_as_it_has_a_model_and_never_waits_for_the_network() -> None:
    worker = make_worker()
    assert worker.handle(Tick(), 0.0).train is None
    ready = worker.handle(model(0), 10.0)
    assert ready.train is not None
    assert ready.train.has_start
    after = worker.handle(trained(worker, 1.0), 12.0)
    assert after.publish is not None
    assert after.train is not None
    while_in_flight = worker.handle(trained(worker, 2.0), 20.0)
    assert while_in_flight.publish is None
    assert while_in_flight.train is not None


def test_the_first_update_spans_a_period_as_all_others_do() -> None:
    """One of a single step would show the fleet a norm that is usual for nobody."""
    worker = make_worker()
    worker.handle(model(0), 1000.0)
    assert worker.handle(trained(worker, 1.0, steps=1), 1000.1).publish is None
    update = worker.handle(trained(worker, 1.0, steps=40), 1000.1 + SAP.pace_seconds).publish
    assert update is not None
    assert update.steps == 41


def test_progress_of_an_earlier_life_goes_up_at_once() -> None:
    worker = make_worker()
    worker.restore(UnsentProgress(np.ones(SIZE, np.float32), NONE, 40, 100))
    worker.handle(model(0), 1000.0)
    early = worker.handle(TrainerReplaced(), 1000.05)
    assert early.publish is None, "the trainer has not said yet what it trains"
    update = worker.handle(trained(worker, 1.0, steps=1), 1000.1).publish
    assert update is not None
    assert update.steps == 41


def test_what_the_codec_left_out_goes_with_the_next_delta() -> None:
    """Error feedback: all that was decoded plus the rest is all that was learnt."""
    worker = make_worker(tier="t0")
    worker.handle(model(0), 10.0)
    decoded = np.zeros(SIZE, np.float64)
    learnt = np.zeros(SIZE, np.float64)
    for round_number in range(1, 6):
        progress = vector_of(1.0)
        learnt += progress
        said = report(worker, worker.local.vector[:] + progress, 5)
        ready = worker.handle(said, 10.0 + 2 * round_number)
        assert ready.publish is not None
        assert len(ready.publish.payload) < 2 * SIZE
        decoded += codec.decode(ready.publish.payload, SIZE)
        worker.handle(settled(worker), 10.5 + 2 * round_number)
    np.testing.assert_allclose(decoded + worker.local._residual[:], learnt, atol=1e-4)


def test_an_update_says_what_the_trainer_trains_by_now() -> None:
    worker = make_worker()
    worker.handle(model(0), 0.0)
    publish = worker.handle(replace(trained(worker, 1.0), covers=(0, 9)), 9.0).publish
    assert publish is not None
    assert publish.covers == (0, 9)
    assert not codec.decode(publish.payload, SIZE)[9:].any()


def test_unsent_progress_survives_a_rebase() -> None:
    worker = make_worker(replace(SAP, pace_seconds=99.0))
    worker.handle(model(0, policy=worker.policy), 10.0)
    worker.handle(model(1, 5.0, policy=worker.policy), 10.1)
    ready = worker.handle(trained(worker, 1.0), 10.2)
    assert ready.train is not None
    assert ready.train is not None
    assert ready.train.has_start
    np.testing.assert_allclose(worker.local.vector[:], vector_of(1.0) + 5.0, rtol=1e-5)
    assert worker.version == 1


def test_neither_progress_nor_optimiser_state_nor_a_refused_update_outlives_a_rollback() -> None:
    worker = make_worker()
    worker.handle(replace(model(0), config=make_config(run_id="a")), 10.0)
    assert worker.handle(trained(worker, 1.0), 12.0).publish is not None
    worker.handle(replace(model(1, 5.0), config=make_config(run_id="b")), 12.1)
    assert worker.handle(trained(worker, 2.0), 12.2).train.is_fresh
    worker.handle(replace(settled(worker, UpdateOutcome.REJECTED), reason=Reason.RUN_ID), 12.3)
    assert worker.unsent() is None
    assert (worker.local.vector[:] == 5).all()


def test_a_new_version_interrupts_the_trainer_once() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    assert worker.handle(model(1), 10.1).interrupt
    assert not worker.handle(model(2), 10.2).interrupt


def test_a_synchronous_node_holds_after_its_update_until_the_next_version() -> None:
    worker = make_worker(SYNC_PRESETS["fedavg"])
    worker.handle(model(0, policy=worker.policy), 10.0)
    ready = worker.handle(trained(worker, 1.0, steps=20), 11.0)
    assert ready.publish is not None
    assert ready.train is None
    assert worker.state is WorkerState.HOLDING
    worker.handle(settled(worker), 11.5)
    assert worker.handle(model(1, policy=worker.policy), 12.0).train is not None


@pytest.mark.parametrize("outcome", [UpdateOutcome.REJECTED, UpdateOutcome.QUARANTINED])
def test_a_synchronous_node_whose_update_was_refused_makes_another(outcome: UpdateOutcome) -> None:
    """Else the version that waits for it would wait until its deadline."""
    worker = make_worker(SYNC_PRESETS["fedavg"])
    worker.handle(model(0, policy=worker.policy), 10.0)
    ready = worker.handle(trained(worker, 1.0, steps=20), 11.0)
    assert ready.publish is not None

    again = worker.handle(settled(worker, outcome), 11.5)

    assert again.train is not None
    assert worker.handle(trained(worker, 1.0, steps=20), 12.5).publish is not None


def test_a_sync_makes_it_flush_hold_and_start_fresh_from_the_syncs_model() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    assert worker.handle(Sync(sync=7, deadline_seconds=3.0), 10.2).interrupt
    flush = worker.handle(trained(worker, 1.0), 10.3)
    assert flush.publish is not None
    assert flush.publish.sync == 7
    assert flush.train is None
    worker.handle(settled(worker), 10.4)
    assert worker.handle(model(1), 10.5).train is None
    order = worker.handle(model(2, sync=7), 10.6).train
    assert order is not None
    assert order.is_fresh


def test_another_trainer_goes_on_from_what_the_last_one_reported() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    worker.handle(trained(worker, 1.0), 10.1)
    ready = worker.handle(TrainerReplaced(), 12.0)
    assert ready.train is not None
    assert ready.train.has_start
    np.testing.assert_allclose(
        worker.local.vector[:] + worker.local.unsent(), vector_of(1.0), atol=1e-4
    )


def test_a_hold_ends_at_its_deadline_though_nothing_arrives() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    worker.handle(Sync(sync=7, deadline_seconds=3.0), 10.2)
    held = worker.handle(trained(worker, 1.0), 10.3)
    assert held.wake_at == pytest.approx(13.2)
    assert worker.handle(Tick(), 13.2).train is not None


def test_with_nothing_to_flush_it_says_so() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    worker.handle(Sync(sync=7, deadline_seconds=3.0), 10.1)
    ready = worker.handle(trained(worker, 0.0, steps=0), 10.2)
    assert ready.publish is None
    assert ready.flushed == 7


def test_a_rejected_update_returns_damped_once_however_long_the_next_model_takes() -> None:
    worker = make_worker(replace(SAP, is_dense=True))
    worker.handle(model(0, policy=worker.policy), 10.0)
    worker.handle(trained(worker, 1.0), 12.0)
    worker.handle(settled(worker, UpdateOutcome.REJECTED), 12.1)
    assert all(worker.handle(trained(worker, 3.0), 13.0 + i).publish is None for i in range(600))
    worker.handle(model(99, policy=worker.policy), 700.0)
    worker.handle(trained(worker, 3.0), 701.0)
    again = worker.handle(report(worker, worker.local.vector[:], 1), 703.0).publish
    assert again.base_version == 99
    expected = (RECIPE.sending.late_damping * vector_of(1.0) + np.float32(2.0)) * 100**-0.25
    np.testing.assert_allclose(codec.decode(again.payload, SIZE), expected, atol=1e-5)


@pytest.mark.parametrize("policy", [SAP, replace(SAP, is_dense=True)])
def test_what_could_not_be_stored_is_sent_whole_once_there_is_room(policy: SyncPolicy) -> None:
    worker = make_worker(policy)
    worker.handle(model(0, policy=worker.policy), 10.0)
    learnt, now, tries = vector_of(1.0), 12.0, []
    ready = worker.handle(report(worker, learnt.copy(), 5, 0.1), now)
    while now < 200.0:
        if ready.publish is not None:
            tries.append(now)
            worker.handle(NotStored(), now)
        now += 0.25
        # Nothing more is learnt: what comes back is what was given.
        ready = worker.handle(report(worker, worker.local.vector[:], 1, 0.25), now)
    while ready.publish is None:
        now += 0.25
        ready = worker.handle(report(worker, worker.local.vector[:], 1, 0.25), now)

    waits = np.diff(tries)
    assert len(tries) < 10, "it backs off"
    assert waits[0] < waits[-1]
    sent = codec.decode(ready.publish.payload, SIZE)
    np.testing.assert_allclose(sent + worker.local._residual[:], learnt, atol=1e-4)
    assert (ready.publish.seq, ready.publish.steps) == (1, worker.num_steps)
    np.testing.assert_allclose(worker.local.vector[:], sent, atol=1e-4)


def test_unsent_progress_of_an_earlier_life_goes_on_from_the_first_model() -> None:
    before = make_worker(tier="t0")
    before.handle(model(0), 10.0)
    sent = before.handle(trained(before, 1.0, steps=7), 12.0).publish
    before.handle(report(before, before.local.vector[:] + np.float32(2.0), 9, 0.1), 12.1)
    progress = before.unsent()
    assert progress is not None
    learnt = vector_of(1.0) + 2.0 - codec.decode(sent.payload, SIZE)
    np.testing.assert_allclose(progress.delta, learnt, atol=1e-4)
    assert (progress.steps, progress.examples) == (9, 100)

    after = make_worker()
    after.restore(progress)
    after.handle(model(3, 5.0), 1.0)
    np.testing.assert_allclose(after.local.vector[:], learnt + 5.0, atol=1e-4)
    again = after.handle(report(after, after.local.vector[:], 1), 3.0).publish
    assert (again.steps, again.base_version) == (10, 3)


def test_an_update_that_is_refused_before_the_first_model_returns_too() -> None:
    payload = codec.encode(vector_of(1.0), None).payload
    worker = make_worker()
    worker.in_flight = replace(make_update("n0", 0), payload=payload)
    worker.handle(settled(worker, UpdateOutcome.REJECTED), 1.0)
    worker.handle(model(3), 2.0)
    again = worker.handle(report(worker, worker.local.vector[:], 1), 4.0).publish
    expected = RECIPE.sending.late_damping * vector_of(1.0)
    sent = codec.decode(again.payload, SIZE)
    np.testing.assert_allclose(sent + worker.local.unsent(), expected, atol=1e-4)
    assert sent.mean() == pytest.approx(expected.mean(), rel=0.05)


@pytest.mark.parametrize("tier", ["t0", "t1", "t2"])
def test_an_update_never_exceeds_what_its_link_carries(tier: str) -> None:
    worker = make_worker(tier=tier)
    worker.handle(model(0), 10.0)
    payload = worker.handle(trained(worker, 1.0), 11.5).publish.payload
    assert len(payload) <= TIERS[tier].budget_bytes(
        4 * SAP.pace_seconds, RECIPE.compression.budget_share
    )


def test_it_trains_on_through_a_sync_where_the_policy_says_so() -> None:
    worker = make_worker(replace(SAP, hold_at_sync=False))
    worker.handle(model(0, policy=worker.policy), 10.0)
    worker.handle(Sync(sync=7, deadline_seconds=3.0), 10.2)
    flush = worker.handle(trained(worker, 1.0), 10.3)
    assert flush.publish is not None
    assert flush.publish.sync == 7
    assert flush.train is not None


def test_a_flush_waits_for_the_update_in_flight_and_training_need_not() -> None:
    worker = make_worker(replace(SAP, hold_at_sync=False))
    worker.handle(model(0, policy=worker.policy), 10.0)
    worker.handle(trained(worker, 1.0), 12.0)
    worker.handle(Sync(sync=7, deadline_seconds=3.0), 12.1)
    waiting = worker.handle(trained(worker, 2.0), 12.2)
    assert waiting.publish is None
    assert waiting.train is not None
    assert worker.handle(settled(worker), 12.3).interrupt
    assert worker.handle(trained(worker, 2.5), 12.4).publish.sync == 7


def test_a_pull_brings_what_there_is_before_its_time() -> None:
    worker = make_worker(replace(SAP, pace_seconds=99.0))
    worker.handle(model(0, policy=worker.policy), 10.0)
    assert worker.handle(Pull(), 10.1).interrupt
    ready = worker.handle(trained(worker, 1.0, steps=1), 10.2)
    assert ready.publish is not None
    assert ready.publish.steps == 1


def test_no_hold_is_without_a_deadline() -> None:
    worker = make_worker(SYNC_PRESETS["fedavg"])
    worker.handle(model(0, policy=worker.policy), 10.0)
    ready = worker.handle(trained(worker, 1.0, steps=20), 11.0)
    assert ready.wake_at == pytest.approx(11.0 + HOLD_SECONDS)
    assert worker.handle(Tick(), ready.wake_at).train is not None


def test_a_thin_link_paces_itself_to_what_it_can_carry() -> None:
    size = 10_000_000
    assert SAP.period_seconds(5e8, size) == SAP.pace_seconds
    thin = SAP.period_seconds(64_000, size)
    assert thin * 64_000 / 8 * RECIPE.compression.budget_share == pytest.approx(0.001 * size * 2.0)


def test_a_policy_without_any_pace_is_refused() -> None:
    with pytest.raises(ValueError, match="pace"):
        replace(SAP, pace_seconds=None, pace_steps=None)


def test_a_sync_never_holds_a_node_whose_update_is_not_taken_past_its_deadline() -> None:
    """As where its gateway's inbox is full: the update has no verdict for a day."""
    worker = make_worker()
    worker.handle(model(0), 10.0)
    assert worker.handle(trained(worker, 1.0), 12.0).publish is not None
    assert worker.handle(Sync(sync=1, deadline_seconds=2.0), 12.1).interrupt
    held = worker.handle(trained(worker, 1.5), 12.2)
    assert (held.train, held.publish, worker.state) == (None, None, WorkerState.FLUSHING)
    assert worker.handle(Tick(), 14.2).train is not None
    assert worker.state is WorkerState.TRAINING


def test_a_gateways_own_version_keeps_the_number_and_the_unsent_progress() -> None:
    worker = make_worker(replace(SAP, pace_seconds=99.0))
    worker.handle(model(7, policy=worker.policy), 0.0)
    worker.handle(model(7, 10.0, policy=worker.policy), 1.0)
    worker.handle(trained(worker, 0.5), 2.0)
    np.testing.assert_allclose(worker.local.vector[:], vector_of(10.5), atol=1e-5)
    assert worker.version == 7


@pytest.mark.slow
def test_a_node_needs_little_memory_beside_the_model_and_its_own_two_vectors() -> None:
    size, rng = 1 << 23, np.random.default_rng(0)
    tracemalloc.start()
    try:
        worker = make_worker(tier="t2")
        for version in range(3):
            checkpoint = Checkpoint(version, np.zeros(size, np.float32), NONE)
            worker.handle(Model(checkpoint, make_config()), 10.0 * version + 1.0)
            for run in codec.runs(size):
                worker.local.vector[run] = rng.standard_normal(run.stop - run.start, np.float32)
            said = Trained(steps=5, seconds=0.1)
            assert worker.handle(said, 10.0 * version + 9.0).publish is not None
            receipt = Receipt(node="n0", seq=worker.next_seq - 1, version=version + 1)
            worker.handle(receipt, 10.0 * version + 9.1)
            worker.handle(settled(worker), 10.0 * version + 9.2)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    # The next version comes while this one is still needed; the rest is the update.
    assert peak_bytes < (2 + 2 + 1.75) * 4 * size


def test_versions_that_come_as_differences_leave_unsent_progress_as_it_is() -> None:
    """Also where several come within a step, and the trainer stands on an older one."""
    worker = make_worker(replace(SAP, pace_seconds=99.0))
    worker.handle(model(0, policy=worker.policy), 10.0)
    for version in (1, 2):
        difference = codec.Decoded(SIZE, np.ones(SIZE, np.float32))
        newer = replace(model(version, version, policy=worker.policy), difference=difference)
        worker.handle(newer, 10.0 + version)
        assert worker.local.model is newer.checkpoint.vector, "the one before needs no memory"
    worker.handle(trained(worker, 0.5), 13.0)
    np.testing.assert_allclose(worker.local.vector[:], vector_of(2.5), atol=1e-5)
    assert worker.version == 2


def test_other_parameters_of_the_task_act_from_the_next_version_on() -> None:
    worker = make_worker()
    before, after = '{"rate": 1}', '{"rate": 2}'

    def ordered(version: int, parameters: str, sync: int | None = None) -> str:
        newer = model(version, sync=sync, policy=replace(SAP, parameters=parameters))
        worker.handle(newer, 10.0 + version)
        order = worker.handle(trained(worker, 0.0), 10.1 + version).train
        return order.parameters

    assert ordered(0, before) == before
    assert ordered(1, after) == after
    assert ordered(2, after, sync=1) == after
    assert ordered(3, after) == after


@pytest.mark.parametrize("is_verdict_first", [True, False])
def test_offline_work_counts_by_its_staleness_and_keeps_its_steps(is_verdict_first):
    worker = make_worker(replace(SAP, is_dense=True))
    worker.handle(Invited(16), 0.0)
    worker.handle(model(0, policy=worker.policy), 0.0)
    assert worker.handle(trained(worker, 1.0, steps=16), 1.0).train is None
    late = replace(settled(worker, UpdateOutcome.REJECTED), reason=Reason.LAG)
    models = [model(version, policy=worker.policy) for version in (80, 255)]
    for event in (late, *models) if is_verdict_first else (*models, late):
        assert worker.handle(event, 2.0).publish is None
    worker.handle(Invited(16), 3.0)
    assert worker.handle(report(worker, worker.local.vector[:], 15), 4.0).publish is None
    again = worker.handle(report(worker, worker.local.vector[:], 1), 5.0).publish
    assert (again.base_version, again.steps) == (255, 32)
    np.testing.assert_allclose(codec.decode(again.payload, SIZE), vector_of(1.0) / 4, atol=1e-5)


@pytest.mark.parametrize("recipe", [RECIPE, RECIPE.vary(sending={"unsent_seconds_max": 20.0})])
def test_training_pauses_when_much_of_it_waits_for_the_link(recipe: Recipe):
    worker = make_worker(recipe=recipe)
    worker.handle(Invited(is_bounded=True), 0.0)
    worker.handle(model(0), 0.0)
    assert worker.handle(trained(worker, 1.0), 2.0).publish is not None
    long = replace(trained(worker, 2.0), seconds=recipe.sending.unsent_seconds_max)
    assert worker.handle(long, 400.0).train is None
    assert worker.handle(settled(worker), 900.0).train is not None


def test_a_turn_ends_after_the_time_that_the_recipe_allows():
    worker = make_worker(recipe=RECIPE.vary(schedule={"turn_seconds_max": 3.0}))
    worker.handle(Invited(100), 0.0)
    worker.handle(model(0), 0.0)
    assert worker.handle(replace(trained(worker, 1.0), seconds=2.0), 2.0).publish is None
    assert worker.handle(replace(trained(worker, 2.0), seconds=1.0), 3.0).publish is not None


def test_a_turn_that_could_not_be_stored_is_tried_again():
    worker = make_worker()
    worker.handle(Invited(5), 0.0)
    worker.handle(model(0), 0.0)
    worker.handle(trained(worker, 1.0), 1.0)
    assert worker.handle(Tick(), worker.handle(NotStored(), 1.0).wake_at).publish.steps == 5


def test_a_synchronisation_that_a_worker_sits_out_keeps_its_retry():
    worker = make_worker()
    worker.handle(Invited(5), 0.0)
    worker.handle(model(0), 0.0)
    worker.handle(trained(worker, 1.0), 1.0)
    retry_at = worker.handle(NotStored(), 1.0).wake_at

    ready = worker.handle(Sync(sync=1, deadline_seconds=5.0), 1.0)

    assert (ready.flushed, ready.wake_at) == (1, retry_at)
    assert worker.handle(Tick(), retry_at).publish.steps == 5


def test_a_resting_worker_wakes_to_repeat_a_rejected_update():
    worker = make_worker()
    worker.handle(Invited(5), 0.0)
    worker.handle(model(0), 0.0)
    update = worker.handle(trained(worker, 1.0), 1.0).publish
    verdict = Verdict(
        node=update.node, seq=update.seq, outcome=UpdateOutcome.REJECTED, reason=Reason.FULL
    )

    ready = worker.handle(verdict, 2.0)

    assert ready.wake_at == 2.0 + HOLD_SECONDS
    assert worker.handle(Tick(), ready.wake_at).publish is not None


def test_a_sync_holds_it_for_an_hour_at_most_whatever_its_deadline() -> None:
    worker = make_worker()
    worker.handle(model(0), 10.0)
    worker.handle(Sync(sync=7, deadline_seconds=1e9), 10.0)
    assert worker.handle(trained(worker, 1.0), 10.3).train is None
    assert worker.handle(Tick(), 3610.0).train is not None


def test_updates_name_the_version_of_saved_work_until_that_is_accepted():
    worker = make_worker()
    worker.restore(UnsentProgress(vector_of(1.0), NONE, 5, 100, 3))
    worker.handle(model(5), 0.0)
    versions = []
    for number, outcome in enumerate(
        [UpdateOutcome.REJECTED, UpdateOutcome.MERGED, UpdateOutcome.MERGED], 1
    ):
        for now in (1000.0 * number, 1000.0 * number + 500):
            worker.handle(trained(worker, 1.0), now)
        versions.append(worker.in_flight.saved_on)
        worker.handle(settled(worker, outcome), now)
        worker.handle(model(5 + number), now)
    assert versions == [3, 3, None]
