"""Updates and versions take the bytes that they need, not those that the link has."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core import codec
from hetertrain_core.identity.signing import GATEWAY_ROLE
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.nodes.conversation import CONFIG, PATIENT, STATE, Conversation, content_of, heard

DELTA = np.random.default_rng(0).normal(size=200_000).astype(np.float32)
SAP = SYNC_PRESETS["sap"]


@pytest.mark.parametrize("budget", [110_000, 10_000_000])
@pytest.mark.parametrize("tolerance", [0.05, 0.2, 0.4])
def test_a_payload_leaves_out_nearly_its_tolerance_and_no_more(tolerance, budget) -> None:
    left = DELTA.copy()
    codec.parse(codec.encode(DELTA, budget, tolerance).payload, DELTA.size).subtract_from(left)
    assert 0.9 * tolerance < (left @ left) / (DELTA @ DELTA) <= tolerance


@pytest.mark.parametrize("budget", [100, 9000])
def test_the_budget_comes_before_tolerance_and_floor(budget) -> None:
    assert len(codec.encode(DELTA, budget, 0.05).payload) <= budget


def test_a_few_large_values_do_not_starve_the_others() -> None:
    delta = DELTA.copy()
    delta[:10] = 1000
    assert codec.encode(delta, 110_000, 0.4).decoded.num_kept > 5000


@pytest.mark.parametrize("size", [1, 1024, 1025, 7000])
def test_a_small_model_is_coded_as_without_a_tolerance(size) -> None:
    delta, budget = DELTA[:size], SAP.budget_bytes(TIERS["t2"], size, 1.0)
    assert codec.encode(delta, budget, 0.4).payload == codec.encode(delta, budget).payload


@pytest.mark.parametrize("tolerance", [-0.1, 1.0, float("nan")])
def test_a_tolerance_that_is_no_share_is_refused(tolerance) -> None:
    with pytest.raises(ValueError, match="tolerance"):
        codec.encode(DELTA, 1000, tolerance)


def test_rare_messages_are_more_exact() -> None:
    assert SAP.tolerance(0) == SAP.tolerance(2) > SAP.tolerance(30) > SAP.tolerance(3600) == 0.05


def next_model(talk: Conversation, sync: int | None = None, **config: object) -> Model:
    checkpoint = Checkpoint(1, DELTA[: talk.vector.size], np.empty(0, np.int64))
    model = Model(checkpoint, replace(CONFIG, **config), sync)
    talk.down(talk.aggregator.announce(model, talk.now))
    talk.run(2.0)
    assert talk.of(Model)[-1].version == 1
    return talk.of(Model)[-1]


@pytest.fixture
def talk() -> Conversation:
    talk = Conversation(0, loss=0.0, follows_link=True)
    talk.run(10.0)
    return talk


@pytest.mark.parametrize("other", [{"plan": ""}, {"plan": None}, {"role": GATEWAY_ROLE}])
def test_a_large_models_sync_ends_with_a_difference(talk, other) -> None:
    heard(talk.aggregator, replace(talk.node.state, node="other", **other), talk.now)
    model = next_model(talk, 1, policy=replace(PATIENT, evaluate_on_nodes=True))
    assert (model.sync, model.difference is None) == (1, False)


def test_a_rollback_arrives_exactly(talk) -> None:
    assert next_model(talk, run_id="next").difference is None


def test_earlier_statistics_travel_once_there_is_a_gateway(talk) -> None:
    statistics = {0: Statistics(), 1: Statistics()}
    assert list(next_model(talk, statistics=statistics).config.statistics) == [1]
    talk.node = Uplink(replace(STATE, node="edge", role=GATEWAY_ROLE), TIERS["t1"])
    talk.up(talk.node.connected(talk.now))
    talk.run(20.0)
    assert talk.of(Model)[-1].config.statistics == statistics


@pytest.mark.parametrize(("rate", "tier"), [(1e8, "t1"), (2e5, "t1"), (6e4, "t0")])
def test_short_updates_change_the_tier_only_if_they_take_long(talk, rate, tier) -> None:
    talk.bits_per_second = rate
    for seq in range(1, 6):
        talk.up(talk.node.offer(seq, content_of(seq, 4000), talk.now))
        talk.run(2.0)
    assert talk.node.tier.name == tier
