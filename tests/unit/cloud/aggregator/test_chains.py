"""A gateway's steps without the cloud, and how the cloud merges the chain that they give."""

import json
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import read_record, repeat, write_record
from hetertrain_cloud.aggregator.merge.chain_shares import Chain, ChainShares
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate, accept
from hetertrain_core.aggregation.momentum import blocks_of
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.pacing.roster import Member, Roster
from hetertrain_core.aggregation.queue import LocalStep
from hetertrain_core.aggregation.relay import sums_of
from hetertrain_core.aggregation.update import BaseGroup, Partial
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from hetertrain_core.protocol.events import SkipRecord, Tick
from hetertrain_core.protocol.messages import Reason, UpdateOutcome, Verdict
from hetertrain_edge.updates.gateway import Gateway
from hetertrain_edge.updates.local_merge import LocalMerge
from tests.support.builders import LAYOUT, SIZE, make_aggregator, make_model, make_update

MATRIX = ParameterLayout.of({"weight": np.zeros((2, SIZE // 2), np.float32)}, ["weight"])
TURN = LocalStep(1, 16, is_chained=True)
USUAL = Statistics(400, 1.0)


def turns(count, cell="a"):
    rng = np.random.default_rng(0)
    deltas = rng.normal(0.1, 0.1, (count, SIZE)).astype(np.float32)
    return [make_update(f"{cell}{index}", 1, delta) for index, delta in enumerate(deltas)]


def chain_of(updates, gateway="a", move=0.3, usual=USUAL):
    """Return a chain that claims to have moved every value this far."""
    merge = LocalMerge(make_model(statistics={0: usual}))
    for update in updates:
        merge.add(update, TURN)
    payload = codec.encode(np.full(SIZE, move * 100 / usual.examples_cap, "f4"), None).payload
    partial = Partial(
        {0: BaseGroup(usual.examples_cap, np.empty(0, "i8"))}, None, merge.contributions
    )
    return sums_of(gateway, 1, None, partial, payloads=[payload], is_chain=True)


def cloud_of(fleet):
    cloud = make_aggregator()
    cloud.statistics[0] = USUAL
    cloud.view = FleetView(share_of=Roster({node: Member(0.0) for node in fleet}).share_of)
    return cloud


def test_a_gateway_takes_the_same_steps_as_the_cloud_with_their_momentum():
    start, cloud = make_model(value=1.0), make_aggregator(weights=WeightPolicy(fleet_share=0.0))
    cloud.checkpoint, cloud.view = start.checkpoint, FleetView(is_apart=True)
    cloud.optimizer.adopt(StrategyConfig(AUTO))
    cloud.optimizer.blocks = blocks_of(MATRIX.places)
    local, plain = LocalMerge(start, MATRIX), LocalMerge(start)

    for update in turns(6):
        cloud.handle(replace(update, base_version=cloud.checkpoint.version), 0.0)
        local.add(update, TURN)
        plain.add(update, TURN)

    assert (cloud.checkpoint.version, local.checkpoint.version) == (6, 0)
    np.testing.assert_allclose(local.checkpoint.vector, cloud.checkpoint.vector, rtol=1e-6)
    assert local.checkpoint.vector.mean() > plain.checkpoint.vector.mean() + 0.05


def test_continuous_updates_move_a_local_version_by_each_rounds_mean():
    merge = LocalMerge(make_model(), MATRIX)
    for seq in range(10):
        merge.add(make_update("n0", seq, 0.2), LocalStep(2))
        merge.add(make_update("n1", seq, 0.3), LocalStep(2))

    np.testing.assert_allclose(merge.checkpoint.vector, 10 * 0.25, rtol=1e-5)


@pytest.mark.parametrize("usual", [Statistics(), USUAL], ids=["first version", "later"])
def test_a_broken_sensor_is_clipped_in_a_chain(usual):
    merge = LocalMerge(make_model(statistics={0: usual}))
    for update in turns(4):
        merge.add(update, TURN)
    before = merge.checkpoint.vector

    merge.add(make_update("broken", 1, 900.0), TURN)

    assert 0 < np.linalg.norm(merge.checkpoint.vector - before) <= 3.001


def test_cells_that_have_made_the_same_correction_make_it_once_together():
    cells = {name: turns(4, name) for name in "abc"}
    cloud = cloud_of(update.node for updates in cells.values() for update in updates)

    made = [cloud.handle(chain_of(cells[name], name), 0.0).new_version for name in cells]

    assert [each.shares for each in made] == [{name: pytest.approx(1 / 3)} for name in cells]
    np.testing.assert_allclose(cloud.checkpoint.vector, 0.3, rtol=1e-5)


def test_a_chain_counts_as_its_steps_in_the_average_unless_others_have_made_as_many():
    cloud = cloud_of(())
    alone = cloud.handle(chain_of(turns(6)), 0.0).new_version
    for seq in range(6):
        cloud.handle(make_update("direct", seq, base_version=cloud.checkpoint.version), 0.0)
    beside = cloud.handle(chain_of(turns(6, "b"), "b"), 0.0).new_version

    assert (alone.num_steps, beside.num_steps) == (6, 1)


def test_a_journal_repeats_a_chain_without_knowing_the_fleet():
    cloud, again = cloud_of(f"n{index}" for index in range(6)), cloud_of(())

    for record in cloud.handle(chain_of(turns(4)), 0.0).persist:
        again.replay(read_record(bytes(write_record(record)), 0))

    np.testing.assert_allclose(cloud.checkpoint.vector, 0.3 * 4 / 10, rtol=1e-5)
    assert again.checkpoint.digest() == cloud.checkpoint.digest()


def test_a_roaming_vehicle_is_divided_among_the_cells_of_its_last_week():
    roster = Roster({node: Member(0.0, cells=(("a", 0.0),)) for node in "wxyz"})
    roster.members["w"].note_cells("b", 1.0, 7.0)
    assert [roster.share_of(each, {"b": "x"}) for each in "ab"] == [3 / 4, 1 / 4]

    roster.members["w"].note_cells("b", 8.0, 7.0)
    assert [roster.share_of(each, {}) for each in "ab"] == [3 / 4, 1 / 4]


def test_a_cell_counts_by_its_examples():
    cloud = cloud_of(["a0", "a1", "a2", "b0", "b1", "b2"])
    for update in turns(3, "b"):
        cloud.handle(update, 0.0)

    made = cloud.handle(chain_of([replace(each, examples=1) for each in turns(3)], move=0.0), 0.0)

    assert made.new_version.shares == {"a": pytest.approx(3 / 303)}


def test_a_damaged_mark_after_a_chain_does_not_end_a_replay():
    cloud, damaged = cloud_of(()), []
    chain, mark = map(write_record, cloud.handle(chain_of(turns(4)), 0.0).persist)
    later = map(write_record, cloud.handle(make_update("n", 1), 0.0).persist)

    made = list(repeat(cloud_of(()), [chain, mark[:-1] + b"!", *later], damaged.append))

    assert (len(made), len(damaged)) == (1, 1)


@pytest.mark.parametrize("steps", [3.9, 4.1, 1000])
def test_a_chain_is_shortened_to_what_its_clipped_updates_could_give(steps):
    cloud, move = cloud_of(()), steps * USUAL.norm_limit / SIZE**0.5

    cloud.handle(chain_of(turns(4), move=move), 0.0)

    moved = np.linalg.norm(cloud.checkpoint.vector)
    assert moved == pytest.approx(min(steps, 4) * USUAL.norm_limit, rel=1e-4)


def train_directly(cloud, versions):
    for _ in range(versions):
        version = cloud.checkpoint.version
        delta = USUAL.norm_median / SIZE**0.5 * (-1) ** version
        cloud.handle(make_update("direct", version, delta, base_version=version), 0.0)


@pytest.mark.parametrize(
    ("versions", "share", "num_discounted"),
    [(0, 0.5, 0), (2, 0.5, 0), (5, 0.125, 0), (10, 0.00625, 10), (40, 0.00625, 10)],
)
def test_a_chain_gets_what_the_fleet_has_left_of_its_correction(versions, share, num_discounted):
    """At least a sixteenth of a usual update passes, and this move is as long as ten."""
    cloud = cloud_of(["direct", *(f"n{index}" for index in range(9))])
    train_directly(cloud, versions)

    made = cloud.handle(chain_of(turns(10), move=10 / SIZE**0.5), 0.0).new_version

    assert made.shares == {"a": pytest.approx(share, rel=1e-3)}
    assert made.num_discounted == num_discounted


@pytest.mark.parametrize("between", ["nothing", "restart", "power cut"])
def test_the_shares_of_cells_that_the_cloud_did_not_expect_add_up_to_one(between):
    cloud, shares = cloud_of(["b0", "b1"]), []
    for name in "abc":
        shares += cloud.handle(chain_of(turns(4, name), name), 0.0).new_version.shares.values()
        before, cloud = cloud, cloud if between == "nothing" else cloud_of(())
        cloud.checkpoint, cloud.view = before.checkpoint, cloud_of(()).view
        cloud.restore(json.loads(json.dumps(before.snapshot())))
        if between == "power cut":
            cloud.replay(SkipRecord(cloud.checkpoint.version + 32))

    assert shares == pytest.approx([2 / 3, 1 / 3, 0])


def test_more_of_a_chain_passes_the_older_the_model_was_at_its_base():
    shares = [ChainShares().divide([Chain("a", base, 10, 0.5, 0.1)], 100) for base in (0, 50, 90)]

    assert [each["a"] for each in shares] == pytest.approx([0.00625, 0.0375, 0.2187])


def test_a_cell_that_connects_often_does_not_shut_out_one_that_connects_rarely():
    shares = ChainShares({version: {"often": 0.5} for version in range(1, 24)})

    assert shares.divide([Chain("rarely", 0, 10, 0.5, 1.0)], 23) == {"rarely": 0.0625}


@pytest.mark.parametrize(
    ("is_ordered", "lost"), [(True, ["a0", "a1", "a2"]), (False, ["a0", "a1", "a2", "a3", "a4"])]
)
def test_a_chain_is_cut_before_an_excluded_node_or_dropped_if_its_gateway_is_older(
    is_ordered, lost
):
    cloud, chain = cloud_of(()), chain_of(turns(5)[::-1])
    view = FleetView(left_out=frozenset({"a2", "a0"}))

    verdict = cloud.handle(replace(chain, is_ordered=is_ordered), 0.0, view).verdict

    assert (verdict.reason, [node for node, _ in verdict.known]) == (Reason.LEFT_OUT, lost)
    assert verdict.detail.startswith(f"{len(lost)} of 5 updates are discarded")


def test_a_chain_with_an_update_that_was_merged_before_is_sent_back():
    cloud, updates = cloud_of(()), turns(4)
    cloud.handle(updates[1], 0.0)

    verdict = cloud.handle(chain_of(updates), 0.0).verdict

    assert (verdict.reason, verdict.known) == (Reason.KNOWN, (("a1", 1),))


def offline_gateway(updates):
    sap = SYNC_PRESETS["sap"]
    gate, known = Gate(LAYOUT, SIZE, 0, sap.max_lag), {0: USUAL}
    gateway = Gateway(gate=gate, policy=sap, weights=WeightPolicy(), version=0, statistics=known)
    steps = [gateway.handle(update, 1.0, step=TURN, is_offline=True) for update in updates]
    assert {(each.forward, each.wake_at) for each in steps} <= {(None, None)}
    return gateway


def test_a_chain_waits_for_the_cloud_and_goes_again_without_what_that_has():
    gateway = offline_gateway(turns(5))
    first = gateway.handle(Tick(), 9.0).forward
    refusal = Verdict(node="a", seq=1, outcome=UpdateOutcome.REJECTED, known=(("a1", 1),))

    second = gateway.handle(refusal, 10.0).forward

    assert (first.is_chain, len(first.updates)) == (True, 5)
    assert (second.is_chain, [node for node, _ in second.keys]) == (True, ["a0", "a2", "a3", "a4"])


def refusal_of(*nodes):
    known = tuple((node, 1) for node in nodes)
    return Verdict(
        node="a", seq=1, outcome=UpdateOutcome.REJECTED, reason=Reason.LEFT_OUT, known=known
    )


@pytest.mark.parametrize("is_left_out", [False, True])
def test_a_chain_follows_the_updates_that_it_has_built_on_and_shares_their_fate(is_left_out):
    gateway = offline_gateway([])
    for update in turns(2, "early"):
        gateway.recollect(update, 0.0, LocalStep())
    for update in turns(4):
        gateway.recollect(update, 0.0, TURN)
    first = gateway.handle(Tick(), 9.0).forward

    ready = gateway.handle(refusal_of("early1") if is_left_out else accept(update), 10.0)

    assert [node for node, _ in first.keys] == ["early0", "early1"]
    nodes = [node for node, _ in ready.forward.keys]
    assert nodes == (["early0"] if is_left_out else ["a0", "a1", "a2", "a3"])
    assert ready.forward.num_discarded == 4 * is_left_out
    gateway.handle(accept(update), 11.0)
    assert (gateway.num_discarded, gateway.unsettled()) == (0, ())


@pytest.mark.parametrize("known", [["a3", "a4"], ["a3"]], ids=["today", "cloud of 0.8.0"])
def test_what_a_cell_has_chained_since_a_chain_left_is_dropped_with_that_chains_end(known):
    gateway = offline_gateway(turns(5))
    gateway.handle(Tick(), 9.0)
    for update in turns(3, "later"):
        gateway.handle(update, 9.5, step=TURN)

    ready = gateway.handle(refusal_of(*known), 10.0)

    assert [node for node, _ in ready.forward.keys] == ["a0", "a1", "a2"]
    assert (len(ready.done), len(known) + ready.forward.num_discarded) == (5, 5)


def test_the_two_updates_of_a_short_outage_go_up_as_they_are():
    batch = offline_gateway(turns(2)).handle(Tick(), 9.0).forward

    assert (batch.is_chain, len(batch.updates)) == (False, 2)


@pytest.mark.parametrize("step", [TURN, LocalStep(2.5), LocalStep(10_000, 4, is_chained=True)])
def test_a_step_is_stored_whole(step):
    assert LocalStep.of(step.number) == step
