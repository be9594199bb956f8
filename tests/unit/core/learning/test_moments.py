"""Summaries of second moments: their bytes, the cloud's pool of them, and a node's share."""

import json
import tracemalloc
import zlib
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.merge.moment_pool import MomentPool
from hetertrain_core import codec
from hetertrain_core.aggregation.moment_share import (
    BYTES_SHARE,
    EXPIRY_AGES,
    UPDATE_OVERHEAD_BYTES,
    MomentShare,
)
from hetertrain_core.aggregation.relay import sums_of
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.moments import (
    AGE_VERSIONS,
    VALUES_MAX,
    Factors,
    decode_summary,
    encode_summary,
    plan_summary,
)
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.frames import pack, unpack
from tests.support.builders import make_aggregator, make_model, make_moments, make_update

RULES = RECIPE.second_moment
PLAN, SIZE = {"table": Factors(0, 4, 2), "bias": Factors(6, 1, 1)}, 8
OTHER_PARAMETERS = replace(SYNC_PRESETS["sap"], parameters='{"scale": 2}')


def plan_of(shapes, **more):
    tensors = {name: np.zeros(shape, np.float32) for name, shape in shapes.items()}
    return plan_summary(ParameterLayout.of(tensors, shapes.keys() - {"buffer"}, **more).places)


def summary(values):
    return values if isinstance(values, bytes) else encode_summary(np.full(SIZE, values, "f4"))


def published(reports, pool=None, version=1, left_out=()):
    """Return the fleet's values after a version with a report of each car, or None."""
    pool = pool or MomentPool(PLAN)
    for car, values in enumerate(reports):
        pool.add(f"car-{car}", version - 1, summary(values), RULES)
    pool.publish(version, left_out, RULES)
    return decode_summary(pool.summary, SIZE)


def test_a_summary_has_the_first_two_axes_of_each_shared_parameter_once():
    shapes = {"kernel": (4, 3, 2), "alias": (4, 3, 2), "own": (5,), "buffer": (5,), "none": (0, 2)}
    plan = plan_of(shapes | {"bias": (4,), "one": ()}, tied={"alias": "kernel"}, local=["own"])
    assert plan == {"kernel": Factors(0, 4, 3), "bias": Factors(7, 4, 1), "one": Factors(12, 1, 1)}


def test_a_vast_vocabulary_shrinks_to_one_mean_and_the_other_axes_stay():
    plan = plan_of({"words": (250_000, 4), "layer": (900, 4)})
    assert plan == {"words": Factors(0, 1, 4), "layer": Factors(5, 900, 4)}
    assert plan_of({"words": (VALUES_MAX - 4, 4)})["words"].end == VALUES_MAX


def test_a_model_with_too_many_tensors_shares_nothing(monkeypatch):
    monkeypatch.setattr("hetertrain_core.learning.moments.VALUES_MAX", 3)
    pool = MomentPool(plan_of({"a": (2,), "b": (2,)}))
    published([encode_summary(np.empty(0, "f4"))] * 3, pool)
    assert (pool.plan, pool.summary) == ({}, b"")


def test_the_largest_summary_fits_an_update_and_is_right_to_half_an_octave():
    values = np.exp2(np.random.default_rng(0).uniform(-126, 127, VALUES_MAX)).astype("f4")
    update = unpack(pack(replace(make_update("car", 1), moments=encode_summary(values))))
    assert np.abs(np.log2(decode_summary(update.moments, VALUES_MAX) / values)).max() < 0.501


def test_a_summary_holds_no_negative_or_infinite_value():
    found = decode_summary(summary([0, -0.0, -1, 1e-44, np.nan, -np.nan, np.inf, 3e38]), SIZE)
    np.testing.assert_equal(found, [0] * 4 + [np.nan] * 4)


def test_a_summary_that_is_damaged_or_of_another_size_is_not_read():
    good = summary(2.0 ** np.arange(SIZE))
    for content, size in ((b"", 8), (b"\xff" * 9, 8), (good[:4], 8), (good, 7), (good, 9)):
        assert decode_summary(content, size) is None


def test_a_decompression_bomb_is_not_unpacked():
    bomb = zlib.compress(bytes(4 << 20), wbits=-zlib.MAX_WBITS)
    tracemalloc.start()
    try:
        assert decode_summary(bomb, SIZE) is None
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_the_fleets_moment_is_the_mean_of_at_least_three_cars():
    assert published([1, 1]) is None
    assert (published([1, 1, 4]) == 2).all()


@pytest.mark.parametrize("cars", [3, 4, 16])
@pytest.mark.parametrize("faulty", [0, 1e-30, 500, 1e6, 1e38, [2000, 0] + [1] * 6], ids=str)
def test_one_car_cannot_set_the_scale_although_it_reports_first_and_most(faulty, cars):
    pool = MomentPool(PLAN)
    for version in range(1, 5):
        assert published([faulty], pool, version) is None
    found = [published([faulty] + [1] * (cars - 1), pool, 5)]
    found += [published([faulty], pool, version) for version in range(6, 30)]
    assert 0.5 <= np.min(found) <= np.max(found) <= 4


@pytest.mark.parametrize("faulty", [np.nan, np.inf, [np.nan, 500] * 4, b"\xff"], ids=str)
def test_a_summary_that_is_not_finite_or_malformed_counts_as_none(faulty):
    assert (published([faulty, 1, 1, 1]) == 1).all()
    of_three = published([faulty, 1, 1])
    assert of_three is None or np.isnan(of_three).all()


def test_a_row_that_only_one_car_trains_has_a_scale():
    assert published([1] + [[0] + [1] * 7] * 7).tolist() == [1 / 8] + [1] * 7


def test_a_tensor_has_the_scale_of_the_cars_that_train_it_if_they_are_three():
    weak = [np.nan] * 6 + [4, 4]
    assert (published([weak] * 5 + [4] * 3) == 4).all()
    np.testing.assert_equal(published([weak] * 5 + [4] * 2), weak)


def test_cars_that_are_left_out_count_neither_for_the_mean_nor_as_reporters():
    assert (published([64, 64, 1, 1, 1], left_out={"car-0", "car-1"}) == 1).all()
    assert published([1, 1, 1], left_out={"car-0"}) is None


def test_only_the_newest_reporters_count_and_none_of_long_ago():
    assert (published([64] * 40 + [1] * RULES.pool_nodes) == 1).all()
    pool = MomentPool(PLAN)
    pool.add("parked", 0, summary(1), RULES)
    assert published([1, 1], pool, AGE_VERSIONS + 1) is None


@pytest.mark.parametrize(("level", "versions"), [(2.0**-20, 1), (2.0**20, 15), (1 / 64, 60)])
def test_the_scale_follows_a_loss_that_changes_on_all_cars(level, versions):
    published([1] * 3, pool := MomentPool(PLAN))
    found = [published([level] * 3, pool, 2 + each) for each in range(versions)]
    assert (found[-1] == level).all()


@pytest.mark.parametrize("has_restarted", [False, True])
def test_the_scale_keeps_a_floor_when_cars_fit_their_data_by_degrees(has_restarted):
    pool = MomentPool(PLAN)
    for version in range(1, 100):
        found = published([max(20.0 ** (1 - version), 1e-20)] * 3, pool, version)
        if has_restarted and version == 50:
            plain, pool = json.loads(json.dumps(pool.to_plain())), MomentPool(PLAN)
            pool.restore(plain)
    assert (found > 1e-3).all()


def test_gradients_that_vanish_at_once_but_unevenly_do_not_restart_the_scale():
    published([1] * 4, pool := MomentPool(PLAN))
    assert (published([1e-4, 1e-6, 1e-8, 1e-10], pool, 2) == 1).all()


def test_the_scale_follows_a_changed_loss_on_cars_with_unlike_gradients():
    levels = np.array([1, 1, 64, 64])
    before = published(levels, pool := MomentPool(PLAN))
    assert (published(levels / 2**20, pool, 2) == before / 2**20).all()


def test_the_scale_starts_again_if_most_of_the_first_cars_were_faulty():
    published([1, 1e9, 1e9], pool := MomentPool(PLAN))
    assert (published([1, 1e9, 1e9, 2, 0.5], pool, 2) == 1).all()


@pytest.mark.parametrize(("size", "is_sent"), [(100, True), (6000, False)])
def test_a_summary_of_version_0_is_sent_only_if_it_can_be_replaced_soon(share, size, is_sent):
    share.own, share.is_initial = bytes(size), True
    assert bool(share.pop_own(10_000)) is is_sent


def test_a_steady_scale_is_published_again_only_when_it_gets_old():
    pool, versions = MomentPool(PLAN), set()
    for version in range(1, AGE_VERSIONS + 9):
        published([1] * 3, pool, version)
        versions.add(pool.version)
    assert versions == {1, AGE_VERSIONS + 2}


def pooling_aggregator():
    machine = make_aggregator()
    machine.moments = MomentPool(PLAN)
    return machine


def test_a_checkpoint_keeps_the_scale_and_its_smoothing():
    before, after = pooling_aggregator(), pooling_aggregator()
    published([64] * 3, before.moments)
    after.restore(json.loads(json.dumps(before.snapshot())))
    assert after.model().moments == before.model().moments is not None
    assert (published([1] * 3, after.moments, 2) == 64).all()


@pytest.mark.parametrize(("policy", "run"), [(OTHER_PARAMETERS, ""), (SYNC_PRESETS["sap"], "2")])
def test_updates_from_before_other_parameters_or_another_run_set_no_scale(policy, run):
    machine = pooling_aggregator()
    published([64] * 3, machine.moments)
    machine.adopt(policy, machine.weights, run)
    assert published([64] * 3, machine.moments) is None
    assert (published([1] * 3, machine.moments, 2) == 1).all()


def test_an_update_with_a_malformed_summary_is_merged():
    update = replace(make_update("car", 1), moments=b"\xff")
    cloud = pooling_aggregator()
    assert not cloud.handle(update, 0.0).verdict.is_refusal
    assert cloud.moments.malformed == {"car"}


def test_a_partial_has_few_summaries_unpacked_and_only_those_of_its_contributors(monkeypatch):
    cell, update, unpacked = make_aggregator(), make_update("car", 1), []
    cell.open.add(update, codec.parse(update.payload, SIZE), cell.statistics[0], RECIPE)
    entries = (("stranger", 1, summary(1)), ("car", 1, summary(1))) * 500
    sums = replace(sums_of("edge", 1, None, cell.open, ""), moments=entries)
    monkeypatch.setattr(MomentPool, "add", lambda _pool, node, *_: unpacked.append(node))

    assert not pooling_aggregator().handle(sums, 0.0).verdict.is_refusal
    assert set(unpacked) == {"car"}
    assert len(unpacked) <= RULES.pool_nodes


@pytest.fixture
def share():
    made = MomentShare(make_moments(5))
    made.on_model(make_model(5))
    made.own = b"own"
    return made


def test_a_node_uses_the_fleets_summary_until_it_expires_and_sends_its_own_once(share):
    last = 5 + EXPIRY_AGES * AGE_VERSIONS
    share.on_model(make_model(last))
    assert [share.summary_for(last), share.summary_for(last + 1)] == [share.fleet.summary, b""]
    assert [share.pop_own(100), share.pop_own(100)] == [b"own", b""]


@pytest.mark.parametrize(
    "change", [{"run_id": "2"}, {"policy": OTHER_PARAMETERS}, {"policy": SYNC_PRESETS["fedavg"]}]
)
def test_a_node_neither_uses_nor_sends_a_summary_from_other_terms(share, change):
    share.on_model(make_model(6, **change))
    assert share.summary_for(6) == share.pop_own(100) == b""


def test_after_the_first_a_nodes_summaries_keep_to_their_share_of_the_bytes(share):
    sent = []
    for _ in range(200):
        share.own = bytes(700)
        sent.append(len(share.pop_own(500)))
    allowed = BYTES_SHARE * 200 * (500 + UPDATE_OVERHEAD_BYTES)
    assert sent[0] == 700
    assert allowed / 2 < sum(sent[1:]) <= allowed
