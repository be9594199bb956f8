"""The table of a worker's transitions, and the slot of its trainer."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from hetertrain_core.learning.policy import HOLD_SECONDS, SYNC_PRESETS, SyncPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import Pull, Reason, Sync, UpdateOutcome, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_vehicle.worker import worker as worker_module
from hetertrain_vehicle.worker.states import TRANSITIONS, Duty, TransitionCause, WorkerState, after
from hetertrain_vehicle.worker.trainer_slot import Activity, TrainerPresence, TrainerSlot
from hetertrain_vehicle.worker.turn import Invited
from hetertrain_vehicle.worker.worker import Dismissed, Event, TrainerReplaced, Worker
from tests.support.builders import LAYOUT, make_config, report

SAP = SYNC_PRESETS["sap"]
LISTED = {(state, cause) for state, causes in TRANSITIONS.items() for cause in causes}


def new_worker(policy: SyncPolicy) -> Worker:
    return Worker("n0", policy, TIERS["t3"], examples=100, layout=LAYOUT, next_seq=1)


def model(worker: Worker, version: int) -> Model:
    checkpoint = Checkpoint(version, np.zeros(4, np.float32), np.empty(0, np.int64))
    return Model(checkpoint, make_config(worker.policy))


def possible_events(worker: Worker, number: int) -> Iterator[Event]:
    """Yield what a driver could tell the worker now."""
    yield model(worker, number)
    yield from (Tick(), Pull(), Sync(sync=number, deadline_seconds=5.0), TrainerReplaced())
    yield from (Invited(), Invited(5), Dismissed())
    if worker.slot.has_open_order:
        yield from [report(worker, np.ones(4, np.float32), 5)] * 4
    if (update := worker.in_flight) is not None:
        yield Verdict(node="n0", seq=update.seq, outcome=UpdateOutcome.MERGED)
        for reason in (Reason.LAG, Reason.TOO_LARGE):
            yield Verdict(node="n0", seq=update.seq, outcome=UpdateOutcome.REJECTED, reason=reason)


def refuse_as_stale_twice(worker: Worker) -> None:
    """Have an update and then its flush refused after a dismissal, which chance rarely does."""
    worker.handle(model(worker, 0), 0.0)
    worker.handle(report(worker, np.ones(4, np.float32), 5), 10.0)
    for event in (Sync(sync=1, deadline_seconds=5.0), Dismissed(), model(worker, 1)):
        worker.handle(event, 10.0)
    worker.handle(report(worker, np.ones(4, np.float32), 5), 10.0)
    for seq in (1, 2):
        worker.handle(
            Verdict(node="n0", seq=seq, outcome=UpdateOutcome.REJECTED, reason=Reason.LAG), 10
        )


def test_events_reach_every_listed_transition_and_no_other(monkeypatch) -> None:
    taken, rng = set(), random.Random(0)
    monkeypatch.setattr(worker_module, "after", lambda *step: taken.add(step) or after(*step))
    refuse_as_stale_twice(new_worker(SAP))
    for policy in (SAP, replace(SAP, hold_at_sync=False), replace(SAP, hold_after_update=True)):
        worker, now = new_worker(policy), 0.0
        for number in range(1500):
            now += rng.choice((0.1, 0.1, 2.0, HOLD_SECONDS))
            worker.handle(rng.choice(list(possible_events(worker, number))), now)
    assert taken == LISTED


def test_an_unlisted_transition_is_refused() -> None:
    for state, cause in set(product((*WorkerState, *Duty), TransitionCause)) - LISTED:
        with pytest.raises(AssertionError, match=f"{cause.name} is illegal in {state.name}"):
            after(state, cause)


@pytest.mark.parametrize(
    "slot",
    [
        TrainerSlot(TrainerPresence.LOADING),
        TrainerSlot(TrainerPresence.FAILED),
        TrainerSlot(activity=Activity.EVALUATING),
    ],
)
def test_only_a_ready_and_idle_trainer_takes_an_order(slot: TrainerSlot) -> None:
    with pytest.raises(AssertionError, match="takes no order"):
        slot.begin(Activity.TRAINING)
