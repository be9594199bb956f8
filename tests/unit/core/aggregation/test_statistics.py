"""What counts as usual in a fleet: nobody decides it alone, and it follows the fleet."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.relay import sums_of
from hetertrain_core.aggregation.update import Partial
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import UpdateOutcome
from hetertrain_edge.updates.gateway import ForwardedBatch, Gateway
from tests.support.builders import LAYOUT, SIZE, make_aggregator, make_model, make_update, seen

SAP = replace(SYNC_PRESETS["sap"], cut_fraction=0.25, sync_seconds=None)


class Fleet:
    """Nodes that send to one aggregator, and what became of their updates."""

    def __init__(self, *nodes: str) -> None:
        self.machine = make_aggregator(SAP)
        self.journal: list = []
        self.seqs: Counter[str] = Counter()
        self.rng = np.random.default_rng(0)
        for node in nodes:
            self.machine.handle(seen(node), 0.0)

    def send(self, node: str, size: float, now: float, **said: int) -> UpdateOutcome:
        self.seqs[node] += 1
        delta = self.rng.normal(0, size, SIZE).astype(np.float32)
        said = {"base_version": self.machine.checkpoint.version} | said
        update = make_update(node, self.seqs[node], delta, **said)
        ready = self.machine.handle(update, now)
        self.journal.extend(ready.persist)
        return ready.verdict.outcome

    def tick(self, now: float) -> None:
        self.journal.extend(self.machine.handle(Tick(), now).persist)

    @property
    def usual(self) -> Statistics:
        return self.machine.statistics[self.machine.checkpoint.version]


HONEST = tuple(f"n{number}" for number in range(20))


def test_one_node_that_floods_does_not_decide_what_is_usual() -> None:
    fleet, outcomes = Fleet(*HONEST, "chatty"), Counter()
    for second in range(20):
        for node in HONEST:
            for _ in range(2):
                fleet.send("chatty", 1e-6, float(second), examples=1, steps=1)
            outcomes[fleet.send(node, 0.1, float(second))] += 1
        fleet.tick(second + 0.5)
    assert outcomes == {UpdateOutcome.MERGED: 400}
    assert fleet.usual.norm_median == pytest.approx(0.1 * SIZE**0.5, rel=0.3)
    assert fleet.usual.examples_cap == 400


def test_a_quiet_node_that_sends_more_often_locks_nobody_out() -> None:
    """One on a fast link learns little and sends each second; the others, once a minute."""
    fleet, outcomes = Fleet(*HONEST, "quiet"), Counter()
    for second in range(300):
        fleet.send("quiet", 0.003, float(second))
        for number, node in enumerate(HONEST):
            if second % 60 == 3 * number:
                base = max(0, fleet.machine.checkpoint.version - 20)
                outcomes[fleet.send(node, 0.3, float(second), base_version=base)] += 1
        fleet.tick(second + 0.5)
    assert outcomes == {UpdateOutcome.MERGED: 100}


@pytest.mark.parametrize("change", [1000.0, 0.001])
def test_what_is_usual_follows_a_fleet_whose_work_changes(change: float) -> None:
    fleet, outcomes = Fleet(*HONEST), Counter()
    for second in range(60):
        size = 0.01 * (change if second >= 10 else 1.0)
        for node in HONEST:
            outcomes[fleet.send(node, size, float(second))] += 1
    assert outcomes == {UpdateOutcome.MERGED: 60 * len(HONEST)}
    assert fleet.usual.norm_median == pytest.approx(0.01 * change * SIZE**0.5, rel=0.5)


def test_work_over_the_limit_is_scaled_down_to_it_and_heard_through_a_crash() -> None:
    fleet = Fleet(*HONEST)
    for node in HONEST:
        fleet.send(node, 0.1, 0.0)
    before, limit = fleet.machine.checkpoint.vector, fleet.usual.norm_limit
    for node in HONEST[:5]:
        assert fleet.send(node, 90.0, 1.0) is UpdateOutcome.MERGED
    fleet.tick(1.5)
    assert fleet.machine.checkpoint.version == 5
    moved = float(np.linalg.norm(fleet.machine.checkpoint.vector - before))
    assert 0 < moved <= fleet.machine.weights.server_rate * limit

    replayed = make_aggregator(SAP)
    for record in fleet.journal:
        replayed.replay(record)
    assert replayed.statistics == fleet.machine.statistics
    assert replayed.checkpoint.digest() == fleet.machine.checkpoint.digest()

    restored = Fleet(*HONEST).machine
    restored.checkpoint = replayed.checkpoint
    restored.restore(replayed.snapshot())
    for machine in (restored, fleet.machine):
        for node in HONEST[:5]:
            update = make_update(node, 99, 0.2, base_version=5)
            machine.handle(update, 2.0)
        machine.handle(Tick(), 3.0)
    assert restored.statistics == fleet.machine.statistics


def test_a_cell_weighs_and_votes_as_its_nodes_would_at_the_cloud() -> None:
    usual = {0: Statistics(400, 0.3)}
    clouds: list[Aggregator] = [make_aggregator(SAP), make_aggregator(SAP)]
    cell = Gateway(
        gate=Gate(LAYOUT, SIZE, 0, SAP.max_lag),
        policy=SAP,
        weights=WeightPolicy(),
        version=0,
        statistics=dict(usual),
    )
    cell.handle(make_model(0, run_id="", policy=SAP, weights=WeightPolicy(), statistics=usual), 0.0)
    for machine in (*clouds, cell):
        machine.handle(seen("elsewhere", 99), 0.0)
    for cloud in clouds:
        cloud.statistics = dict(usual)
    updates = [make_update(f"n{n}", 1, value) for n, value in enumerate((0.1, 200.0, 0.2, 300.0))]
    for update in updates:
        arrived = update
        direct, heard = (m.handle(arrived, 1.0).verdict for m in (clouds[0], cell))
        assert (direct.outcome, direct.reason) == (heard.outcome, heard.reason)
    partial = Partial()
    for update in updates:
        if (update.node, update.seq) in cell.waiting.updates:
            cell.add_to(partial, update)
    clouds[1].handle(sums_of("gateway", 1, None, partial), 1.0)
    assert clouds[1].open.digest() == clouds[0].open.digest()
    for cloud in clouds:
        assert cloud.handle(Tick(), 9.0).new_version is not None
    assert clouds[1].statistics == clouds[0].statistics
    assert clouds[0].statistics[1].norm_median > 1


@pytest.mark.parametrize("flood", [1, 100, 1000])
@pytest.mark.parametrize("size", [0.09, 0.3, 100.0])
@pytest.mark.parametrize("base_version", [0, 1])
def test_a_flood_moves_the_model_no_further_than_a_few_updates(
    flood: int, size: float, base_version: int
) -> None:
    """Of a thousand times the usual norm, too, and on a version at which nothing was usual yet."""
    fleet = Fleet(*HONEST)
    for node in HONEST[:5]:
        fleet.send(node, 0.1, 0.0)
    before = fleet.machine.checkpoint.vector
    limit = fleet.usual.norm_limit
    refused = Counter()
    for seq in range(flood):
        update = make_update("evil", seq, size, base_version=base_version)
        verdict = fleet.machine.handle(update, 1.0).verdict
        refused[verdict.outcome] += 1
    for node in HONEST[:4]:
        assert fleet.send(node, 0.1, 1.0) is UpdateOutcome.MERGED
    fleet.tick(9.0)
    assert fleet.machine.checkpoint.version == 2
    moved = float(np.linalg.norm(fleet.machine.checkpoint.vector - before))
    honest = 4 * 0.1 * SIZE**0.5
    assert moved < (RECIPE.weighing.share_updates * limit + honest) / 5
    assert refused.keys() <= {
        UpdateOutcome.MERGED,
        UpdateOutcome.REJECTED,
    }  # The rest is its node's again.


def test_several_updates_of_an_honest_node_in_one_cut_all_count() -> None:
    fleet = Fleet(*HONEST)
    for node in HONEST[:5]:
        fleet.send(node, 0.1, 0.0)
    outcomes = {fleet.send("n0", 0.5, 1.0) for _ in range(RECIPE.weighing.share_updates)}
    assert outcomes == {UpdateOutcome.MERGED}


@pytest.mark.slow
def test_a_cell_without_its_cloud_takes_a_days_work_and_no_flood() -> None:
    usual = {0: Statistics(400, 0.3)}
    cell = Gateway(
        gate=Gate(LAYOUT, SIZE, 0, SAP.max_lag),
        policy=SAP,
        weights=WeightPolicy(),
        version=0,
        statistics=usual,
    )
    cell.in_flight = ForwardedBatch((), "")
    honest, flood = Counter(), Counter()
    for second in range(1000):
        update = make_update("n0", second, 1.0)
        honest[cell.handle(update, float(second)).verdict.outcome] += 1
        for seq in range(40):
            update = make_update("evil", 40 * second + seq, 3.0)
            flood[cell.handle(update, float(second)).verdict.outcome] += 1
    assert honest == {UpdateOutcome.MERGED: 1000}
    assert flood[UpdateOutcome.MERGED] <= RECIPE.weighing.share_updates * 1000 / SAP.cut_seconds
