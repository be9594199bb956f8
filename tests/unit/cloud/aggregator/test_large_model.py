"""An aggregator keeps in memory only what merging needs of a large model."""

import tracemalloc
import weakref
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.journal import new_machine
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core import codec
from hetertrain_core.aggregation.fleet_step import Apart
from hetertrain_core.aggregation.server_step import ServerOptimizer
from hetertrain_core.aggregation.update import Partial, aggregate
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.codec.payload import SCALED_VERSION
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from hetertrain_core.link.downlink import broadcast
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage import spill
from hetertrain_core.storage.spill import Spill
from tests.support.builders import SilentLink, make_state, make_update

SIZE = 1 << 19
INITIAL, STEP = np.random.default_rng(0).standard_normal((2, SIZE), np.float32)
LAYOUT = ParameterLayout.of({"weight": INITIAL}, {"weight"})
FIRST = Checkpoint(0, INITIAL, np.zeros(0, np.int64))
PAYLOAD = codec.encode(STEP / 1000, SIZE // 16).payload


def train(directory, disk):
    """Return the digests of three versions, and how many models stay in memory after them."""
    tracemalloc.start()
    try:
        driver = JobDriver(
            downlink=Downlink("fleet", "cloud"),
            evaluation=EvaluationSetup(JobOptions(evaluate_on_nodes=True)),
            layout=LAYOUT,
            initial=FIRST,
            policy=SYNC_PRESETS["sap"],
            weights=WeightPolicy(),
            strategy=StrategyConfig(AUTO),
            run_id="run",
            directory=directory,
            spill=disk,
            link=SilentLink(),
            wall_seconds=lambda: 1e9,
            log=silent_logger(),
        )
        driver.start(0.0)
        broadcaster, digests = driver.cell.downlink.broadcaster, []
        state = make_state("car", active=1, codec=SCALED_VERSION, tier="t4")
        for number in range(3):
            update = make_update("car", number, base_version=number)
            update = replace(update, layout=LAYOUT.digest, run_id="run", payload=PAYLOAD)
            now = 100.0 * number
            broadcaster.on_heartbeat(state, None, now)
            driver._take_cell(state, now)
            driver._take_cell(update, now)
            driver.tick(now)
            broadcaster.tick(now + 50)
            candidate = driver.evaluation.on_nodes._next().checkpoint.digest()
            digests.append((driver.newest[1].digest(), broadcaster.feeds["t4"].digest, candidate))
        assert driver.newest[1].version == 3
        differences = [each.content for each in broadcaster.feeds["t4"]._differences.values()]
        digests += [each.digest() for each in differences]
        assert {isinstance(each.body.obj, bytes) for each in differences} == {disk is None}
        held = tracemalloc.get_traced_memory()[0] / INITIAL.nbytes
        driver.close(300.0)
        return digests, held
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_only_the_model_and_its_momentum_stay_in_memory_and_no_result_changes(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(spill, "SPILL_BYTES_MIN", INITIAL.nbytes)
    monkeypatch.setattr(broadcast, "SPILLED_DIFFERENCE_BYTES_MIN", 1)
    expected, unspilled = train(tmp_path / "plain", None)
    digests, held = train(tmp_path / "spilled", Spill(tmp_path))

    assert digests == expected
    assert held < 2.9 < 5 < unspilled


def test_the_version_before_is_gone_when_the_next_is_broadcast(monkeypatch):
    downlink, alive = Downlink("fleet", "cloud"), []
    machine = new_machine(LAYOUT, FIRST, SYNC_PRESETS["sap"], WeightPolicy(), "run")
    downlink.announce(replace(machine.model(), checkpoint=replace(FIRST, vector=INITIAL + 1)), 0.0)
    before = weakref.ref(downlink.broadcaster.model.checkpoint.vector)
    monkeypatch.setattr(Downlink, "tick", lambda *_: alive.append(before() is not None))
    downlink.announce(machine.model(), 1.0)

    assert alive == [False]


def test_the_server_step_has_the_memory_of_the_sums_and_turns_the_delta_into_momentum(monkeypatch):
    partial, seen, step = Partial(), [], ServerOptimizer.step
    partial.add(make_update("car", 0), codec.parse(PAYLOAD, SIZE), Statistics())

    def watched(optimizer, before, delta, *others):
        step(optimizer, before, delta, *others)
        is_reused = any(each is delta for each in optimizer.state.values())
        seen.append((partial.groups[0].sums.nbytes, is_reused))

    monkeypatch.setattr(ServerOptimizer, "step", watched)
    terms = {"mean_discount": 1.0, "max_lag": 4, "phase": Apart(1), "frees_sums": True}
    aggregate(
        FIRST, partial, WeightPolicy(), optimizer=ServerOptimizer(StrategyConfig(AUTO)), **terms
    )

    assert seen == [(0, True)]
