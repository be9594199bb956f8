"""What a node does with its updates until a version holds them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.learning.policy import SYNC_PRESETS, SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import NO_UPDATE, Receipt, Sync, UpdateOutcome, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_vehicle.worker.unmerged import UPDATES_MAX
from hetertrain_vehicle.worker.worker import Ready, Worker
from tests.support.builders import LAYOUT, make_config, report

SAP = SYNC_PRESETS["sap"]


class Node:
    """A worker whose model is one number in every place; small updates are sent exactly."""

    def __init__(
        self, policy: SyncPolicy = SAP, size: int = 8, tier: str = "t3", recipe: Recipe = RECIPE
    ) -> None:
        self.policy, self.size, self.now = policy, size, 0.0
        self.worker = Worker(
            "n0", policy, TIERS[tier], examples=100, layout=LAYOUT, next_seq=1, recipe=recipe
        )
        self.version(0, 0.0)

    @property
    def value(self) -> float:
        return float(self.worker.local.vector[:][0])

    def version(self, number: int, value: float, run_id: str = "", num_bytes: int = 0) -> None:
        checkpoint = Checkpoint(number, np.full(self.size, value, np.float32), np.empty(0, int))
        config = replace(make_config(self.policy), run_id=run_id)
        self.worker.handle(Model(checkpoint, config, difference_bytes=num_bytes), self.now)

    def train(self, seconds: float, change=0.0, steps: int = 1) -> Ready:
        self.now += seconds
        vector = self.worker.local.vector[:] + np.float32(change)
        return self.worker.handle(report(self.worker, vector, steps, seconds=0.01), self.now)

    def verdict(self, outcome: UpdateOutcome = UpdateOutcome.MERGED) -> None:
        seq = self.worker.next_seq - 1
        verdict = Verdict(node="n0", seq=seq, outcome=outcome)
        self.worker.handle(verdict, self.now)

    def receipt(self, version: int) -> None:
        seq = self.worker.next_seq - 1
        self.worker.handle(Receipt(node="n0", seq=seq, version=version), self.now)

    def cycle(self, delay: float, change: float = 0.0, steps: int = 1) -> None:
        """Send an update, and train until its version arrives, which is zero."""
        assert self.train(5.0).publish is not None
        self.verdict()
        self.receipt(self.worker.version + 1)
        self.now += delay
        self.version(self.worker.version + 1, 0.0)
        self.train(0.0, change, steps)


def sent(policy: SyncPolicy = SAP, recipe: Recipe = RECIPE) -> Node:
    node = Node(policy, recipe=recipe)
    assert node.train(1.0, 9.0, steps=20).publish is not None
    return node


def test_an_update_stays_on_top_of_versions_until_one_holds_it() -> None:
    node = sent()
    node.version(1, 100.0)
    node.train(0.1)
    assert node.value == 109

    node.receipt(3)
    node.verdict()
    node.version(2, 200.0)
    node.train(0.1)
    assert node.value == 209

    node.version(3, 300.0)
    node.train(0.1, 1.0)
    assert node.value == 301
    assert node.worker.unsent().delta[0] == 1


def test_a_receipt_after_its_version_takes_the_update_off() -> None:
    node = sent()
    node.verdict()
    node.version(1, 100.0)
    node.train(0.1)
    assert node.worker.unmerged.awaited == 1

    node.receipt(1)

    assert node.train(0.1).train.has_start
    assert (node.value, node.worker.unmerged.awaited) == (100, NO_UPDATE)


def test_the_next_update_waits_for_training_on_the_version_with_the_last() -> None:
    node = sent()
    node.verdict()
    node.receipt(1)
    waiting = node.train(3.0)
    assert (waiting.publish, waiting.train is not None) == (None, True)

    node.version(1, 9.0)
    assert node.train(5.0).publish is None  # That step began before the version came.
    assert node.train(0.5).publish is None
    assert node.train(0.2).publish.base_version == 1


@pytest.mark.parametrize("recipe", [RECIPE, RECIPE.vary(sending={"patience_seconds": 40.0})])
def test_the_wait_for_a_version_has_a_deadline(recipe: Recipe) -> None:
    node = sent(recipe=recipe)
    node.verdict()
    assert node.train(recipe.sending.patience_seconds - 1).publish is None
    assert node.train(1.0).publish is not None


def test_long_outages_do_not_stretch_that_deadline() -> None:
    node = Node()
    for _ in range(2):
        node.cycle(3600.0)
    assert node.train(5.0).publish is not None
    node.verdict()
    assert node.train(RECIPE.sending.patience_seconds).publish is not None


@pytest.mark.parametrize(("size", "most"), [(8, UPDATES_MAX), (1 << 19, 8)])
def test_an_outage_takes_bounded_memory_and_work_still_leaves(size: int, most: int) -> None:
    node, rng = Node(size=size, tier="t4"), np.random.default_rng(0)
    for _ in range(most + 2):
        assert (
            node.train(RECIPE.sending.unsent_seconds_max, rng.normal(size=size)).publish is not None
        )
        node.verdict()

    kept = node.worker.unmerged.deltas
    assert 1 < len(kept) <= most
    assert sum(each.num_bytes for each in kept[:-1]) < max(4 * size, 1 << 20)
    assert node.train(RECIPE.sending.patience_seconds, 1.0).publish is None


@pytest.mark.parametrize(
    ("outcome", "kept"), [(UpdateOutcome.REJECTED, 4.5), (UpdateOutcome.QUARANTINED, 0)]
)
def test_a_refused_update_is_not_kept_beside_what_returns_of_it(
    outcome: UpdateOutcome, kept: float
) -> None:
    node = sent()
    node.version(1, 100.0)
    node.train(0.1)
    node.verdict(outcome)
    node.version(2, 200.0)
    node.train(0.1)

    assert node.value == 200 + kept


@pytest.mark.parametrize("is_sent_before", [True, False])
def test_no_update_of_an_ended_run_stays_on_the_restored_model(is_sent_before: bool) -> None:
    node = sent() if is_sent_before else Node()
    node.version(1, 0.0, run_id="later")
    node.train(1.0, 0.0 if is_sent_before else 9.0)

    assert node.value == 0


def test_a_wrong_receipt_holds_an_update_only_until_the_next_is_merged() -> None:
    node = sent()
    node.verdict()
    node.receipt(1 << 40)
    assert node.train(RECIPE.sending.patience_seconds, 1.0).publish is not None
    node.receipt(1)
    node.version(1, 10.0)
    node.train(0.1)

    assert node.value == 10


def test_published_schemes_stay_as_they_are() -> None:
    node = sent(SYNC_PRESETS["fedbuff"])
    node.verdict()
    node.version(1, 100.0)
    node.train(0.1)

    assert node.value == 100
    assert node.train(0.1, steps=20).publish is not None


def test_an_update_that_fills_the_link_does_not_wait_for_its_version() -> None:
    node = Node(size=100_000, tier="t0")
    node.train(1.0, np.random.default_rng(0).normal(size=node.size))
    node.verdict()

    assert node.train(1.0).publish is not None


@pytest.mark.parametrize(("version_bytes", "waits"), [(100, True), (32_000, False)])
def test_a_node_whose_versions_fill_its_link_keeps_its_period(version_bytes, waits) -> None:
    """Such a version takes half a period. A node that waited for it would miss every other step."""
    node = Node(tier="t1")
    node.version(1, 0.0, num_bytes=version_bytes)
    assert node.train(1.0, 1.0).publish is not None
    node.verdict()

    assert (node.train(1.0).publish is None) is waits


@pytest.mark.parametrize(
    ("delays", "steps", "share"),
    [((1, 1), 80, 1), ((6, 6), 80, 0.25), ((6, 6), 16, 0.5), ((0.1, 60), 80, 1), ((60,), 80, 1)],
)
def test_progress_made_during_a_long_delay_is_damped_but_not_for_one_outage(
    delays: tuple[float, ...], steps: int, share: float
) -> None:
    node = Node()
    for delay in delays[:-1]:
        node.cycle(delay)
    node.cycle(delays[-1], 8.0, steps)

    assert node.value == pytest.approx(8 * share)


@pytest.mark.parametrize(("delay", "flushed"), [(0.5, None), (2.0, 1)])
def test_a_node_whose_flush_would_come_late_only_answers_a_sync(delay: float, flushed) -> None:
    node = Node()
    for _ in range(2):
        node.cycle(delay)

    ready = node.worker.handle(Sync(sync=1, deadline_seconds=1.0), node.now)

    assert (ready.flushed, ready.interrupt) == (flushed, flushed is None)


def test_a_node_paced_by_steps_trains_in_whole_slices_while_it_waits() -> None:
    node = sent(replace(SAP, pace_steps=5))
    node.verdict()
    node.worker.handle(Tick(), node.now)

    assert node.train(0.1, steps=10).train.steps > 5
