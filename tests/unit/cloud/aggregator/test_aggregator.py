"""The state machine of a version."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core import codec
from hetertrain_core.aggregation import gate
from hetertrain_core.aggregation.gate import Seen
from hetertrain_core.aggregation.relay import bundle_of, sums_of
from hetertrain_core.aggregation.update import Partial
from hetertrain_core.learning.policy import SYNC_PRESETS, Statistics, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.events import NodeGone, SyncOrdered, Tick
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Flushed, UpdateOutcome
from hetertrain_edge.updates.gateway import Gateway
from tests.support.builders import SIZE, make_aggregator, make_update, seen

SAP = replace(SYNC_PRESETS["sap"], cut_fraction=0.25, sync_quorum=1.0, sync_deadline_seconds=3.0)


def with_members(count: int, policy=SAP, weights: WeightPolicy | None = None):
    aggregator = make_aggregator(policy, weights)
    for number in range(count):
        aggregator.handle(seen(f"n{number}"), 0.0)
    return aggregator


def test_a_cut_comes_with_enough_nodes_and_versions_rise_by_one() -> None:
    aggregator = with_members(8)
    first = aggregator.handle(make_update("n0", 1), 1.0)
    second = aggregator.handle(make_update("n1", 1), 1.1)
    assert first.new_version is None
    assert second.new_version is not None
    assert second.new_version.model.checkpoint.version == 1


def test_nodes_that_report_at_about_the_same_time_make_one_version() -> None:
    aggregator = with_members(8)
    for number in range(2):
        first = aggregator.handle(make_update(f"n{number}", 1), 1.0)
    assert first.new_version is not None
    for number in range(6):
        waiting = aggregator.handle(make_update(f"n{number}", 2), 2.0 + number / 100)
        assert waiting.new_version is None
    assert waiting.wake_at == pytest.approx(2.01 + SAP.cut_gather * 1.01)
    ready = aggregator.handle(Tick(), waiting.wake_at)
    assert ready.new_version is not None
    assert len(ready.new_version.contributions) == 6


def test_a_cut_never_waits_for_a_silent_node() -> None:
    aggregator = with_members(8)
    ready = aggregator.handle(make_update("n0", 1), 1.0)
    assert ready.wake_at == pytest.approx(1.0 + SAP.cut_seconds)
    assert aggregator.handle(Tick(), 1.0 + SAP.cut_seconds).new_version is not None


def test_a_verdict_comes_with_the_record_that_must_be_durable_before_it() -> None:
    ready = with_members(8).handle(make_update("n0", 1), 1.0)
    assert ready.verdict.outcome is UpdateOutcome.MERGED
    assert len(ready.persist) == 1


def test_a_repeated_update_gets_the_verdict_duplicate_and_changes_nothing() -> None:
    aggregator = with_members(8)
    aggregator.handle(make_update("n0", 1), 1.0)
    before = aggregator.open.digest()
    ready = aggregator.handle(make_update("n0", 1, 0.7), 1.1)
    assert ready.verdict.outcome is UpdateOutcome.DUPLICATE
    assert ready.persist == ()
    assert aggregator.open.digest() == before


def test_a_lone_stale_update_is_discounted() -> None:
    """Dividing by the sum of weights would cancel the discount of an update that is alone."""
    policy = replace(SAP, sync_seconds=None, cut_fraction=1e-9)
    moves = {}
    for base_version in (0, 3):
        aggregator = with_members(1, policy, WeightPolicy(lag_exponent=0.5))
        for seq in range(3):
            aggregator.handle(make_update("n0", seq, 0.0, base_version=seq), 1.0)
        before = aggregator.checkpoint.vector
        aggregator.handle(make_update("n0", 9, 0.5, base_version=base_version), 2.0)
        moves[base_version] = float((aggregator.checkpoint.vector - before)[0])
    assert moves[3] == pytest.approx(2 * moves[0], rel=1e-5)


def test_bounded_staleness_an_update_over_max_lag_is_rejected_with_a_reason() -> None:
    policy = replace(SAP, max_lag=2, cut_fraction=1e-9)
    aggregator = with_members(1, policy)
    for version in range(4):
        aggregator.handle(make_update("n0", version, base_version=version), 1.0)
    late = aggregator.handle(make_update("n0", 9, base_version=1), 2.0).verdict
    timely = aggregator.handle(make_update("n0", 8, base_version=2), 2.0).verdict
    assert (late.outcome, timely.outcome) == (UpdateOutcome.REJECTED, UpdateOutcome.MERGED)
    assert "staleness 3 is over 2" in late.detail


@pytest.mark.parametrize(
    ("change", "outcome"),
    [
        ({"layout": "another"}, UpdateOutcome.REJECTED),
        ({"base_version": 7}, UpdateOutcome.REJECTED),
        ({"examples": 0}, UpdateOutcome.QUARANTINED),
        ({"steps": 0}, UpdateOutcome.QUARANTINED),
        ({"payload": b"rubbish"}, UpdateOutcome.QUARANTINED),
        ({"payload": make_update("n0", 1, 2000.0).payload}, UpdateOutcome.QUARANTINED),
    ],
)
def test_a_bad_update_is_refused_and_the_model_stays_finite(change, outcome) -> None:
    aggregator = with_members(4)
    ready = aggregator.handle(replace(make_update("n0", 1), **change), 1.0)
    assert ready.verdict.outcome is outcome
    assert ready.verdict.reason
    assert ready.persist == ()


def test_an_update_far_above_the_usual_norm_counts_as_one_at_the_limit() -> None:
    aggregator = with_members(1, replace(SAP, cut_fraction=1e-9))
    aggregator.handle(make_update("n0", 1, 0.01), 1.0)
    before = aggregator.checkpoint.vector
    ready = aggregator.handle(make_update("n0", 2, 900.0, base_version=1), 2.0)
    assert ready.verdict.outcome is UpdateOutcome.MERGED
    assert ready.new_version is not None
    moved = ready.new_version.model.checkpoint.vector - before
    limit = RECIPE.weighing.norm_limit_medians * 0.01
    assert moved == pytest.approx(aggregator.weights.server_rate * limit, rel=1e-3)
    assert ready.new_version.weights == pytest.approx((100 * limit / 900.0,), rel=1e-3)


def test_a_sync_closes_when_all_have_flushed_and_releases_a_key_frame() -> None:
    aggregator = with_members(2)
    notice = aggregator.handle(SyncOrdered(), 5.0).sync
    assert notice is not None
    aggregator.handle(make_update("n0", 1, sync=notice.sync), 5.1)
    ready = aggregator.handle(Flushed(node="n1", sync=notice.sync), 5.2)
    assert ready.new_version is not None
    assert ready.new_version.model.sync == notice.sync
    assert ready.new_version.model.checkpoint.version == 1


def test_a_sync_never_waits_past_its_deadline() -> None:
    aggregator = with_members(2)
    ready = aggregator.handle(SyncOrdered(), 5.0)
    assert ready.wake_at == pytest.approx(5.0 + SAP.sync_deadline_seconds)
    assert "n0, n1" in aggregator.waiting_for().text
    ready = aggregator.handle(Tick(), 5.0 + SAP.sync_deadline_seconds)
    assert ready.new_version is not None
    assert ready.new_version.model.checkpoint.version == 0


def test_a_sync_does_not_wait_for_a_node_that_is_gone() -> None:
    aggregator = with_members(2)
    notice = aggregator.handle(SyncOrdered(), 5.0).sync
    aggregator.handle(Flushed(node="n0", sync=notice.sync), 5.1)
    assert aggregator.handle(NodeGone("n1"), 5.2).new_version is not None


class Unwalked(dict):
    """Finds by name only: whoever goes through all of it fails."""

    def __iter__(self):
        raise AssertionError("this takes time in proportion to the fleet")

    keys = values = items = __iter__


def test_a_heartbeat_an_update_and_a_flush_walk_over_no_fleet() -> None:
    aggregator = with_members(40)
    for number in range(9):
        aggregator.handle(make_update(f"n{number}", 1), 0.0)
    members, opened = aggregator.members, aggregator.open
    members.active = Unwalked(members.active)
    members.bases, opened.contributions = Unwalked(members.bases), Unwalked(opened.contributions)
    aggregator.handle(seen("n3"), 0.1)
    aggregator.handle(seen("late"), 0.1)
    notice = aggregator.handle(SyncOrdered(), 0.2).sync
    aggregator.handle(Flushed(node="n4", sync=notice.sync), 0.3)
    aggregator.handle(make_update("n3", 2, sync=notice.sync), 0.3)
    aggregator.handle(NodeGone("n4"), 0.4)
    assert (members.num_active, members.share_flushed()) == (40, 1 / 40)


def test_syncs_come_at_their_period() -> None:
    aggregator = with_members(2)
    assert aggregator.handle(Tick(), SAP.sync_seconds - 0.1).sync is None
    assert aggregator.handle(Tick(), SAP.sync_seconds).sync is not None


def test_a_partial_with_a_known_contribution_is_refused_and_names_it() -> None:
    aggregator, other = with_members(8), with_members(8)
    aggregator.handle(make_update("n0", 1), 1.0)
    other.handle(make_update("n0", 1), 1.0)
    verdict = aggregator.handle(sums_of("gateway", 1, None, other.open), 1.1).verdict
    assert verdict.outcome is UpdateOutcome.REJECTED
    assert verdict.known == (("n0", 1),)


def test_a_malformed_partial_is_quarantined() -> None:
    verdict = with_members(2).handle(sums_of("gateway", 1, None, Partial()), 1.0).verdict
    assert verdict.outcome is UpdateOutcome.QUARANTINED


def test_a_node_counts_once_in_the_mass_of_a_cut_however_often_it_sends() -> None:
    aggregator = with_members(16)
    for seq in range(3):
        aggregator.handle(make_update("n0", seq, examples=100), 1.0)
    aggregator.handle(make_update("n1", 0, examples=50), 1.0)
    assert aggregator.open.mass.total == 150


def test_integer_buffers_merge_by_maximum() -> None:
    partial = Partial()
    for value in (4, 9, 7):
        partial.absorb(Partial({}, np.array([value]), {}))
    assert partial.integers.tolist() == [9]


def test_what_an_offline_stop_holds_of_a_bus_is_not_taken_for_merged() -> None:
    """Each round it leaves an update at a stop without its cloud, and five elsewhere."""
    seen, held = Seen(), []
    for start in range(0, 6 * 5000, 6):
        held.append(("bus", start))
        for seq in range(start + 1, start + 6):
            seen.add(("bus", seq))
    seen = Seen.from_plain(seen.to_plain())
    assert not [key for key in held if key in seen]
    for key in held:
        seen.add(key)
    assert seen.above == {"bus": [[0, 6 * 5000 - 1]]}
    assert seen.num_gaps == 0


def test_gaps_in_what_was_merged_are_bounded_at_the_cost_of_who_leaves_most(monkeypatch) -> None:
    """Beyond the bound what is in the oldest gap is lost, and nothing is ever counted twice."""
    monkeypatch.setattr(gate, "GAPS_MAX", 100)
    seen = Seen()
    for seq in range(0, 20, 2):
        seen.add(("honest", seq))
    for seq in range(0, 2000, 2):
        seen.add(("odd", seq))
    for seq in range(20, 40, 2):
        seen.add(("honest", seq))
    assert seen.num_gaps == 100
    assert not [seq for seq in range(1, 40, 2) if ("honest", seq) in seen]
    assert all(("odd", seq) in seen for seq in range(0, 2000, 2))
    assert ("odd", 1) in seen
    assert ("odd", 1997) not in seen
    assert ("odd", 2000) not in seen


@pytest.mark.parametrize("place", ["cloud", "gateway"])
@pytest.mark.parametrize(
    "changes",
    [
        {"run_id": "the run before"},
        {"payload": b"rubbish"},
        {"payload": make_update("n0", 1, 2000.0).payload},
        {},  # A flood: most of it is over the node's share.
    ],
)
def test_refusals_of_any_kind_leave_one_gap_at_most(place: str, changes: dict[str, object]) -> None:
    """Else a few nodes that flood fill the memory for gaps, which costs others their late work."""
    machine: Aggregator | Gateway = with_members(99)
    if place == "gateway":
        machine = Gateway(gate=machine.gate, policy=SAP, weights=WeightPolicy(), version=0)
    machine.statistics = {0: Statistics(norm_median=0.1)}
    merged = Counter()
    for seq in range(100):
        good = make_update("n0", seq, 0.2)
        update = replace(good, **changes) if seq % 10 else good
        verdict = machine.handle(update, float(seq // 10)).verdict
        merged[verdict.outcome is UpdateOutcome.MERGED] += 1
    assert merged[False] >= 50
    assert merged[True] >= 10
    assert machine.seen.num_gaps <= 1


def test_who_is_late_each_morning_leaves_one_gap_in_all() -> None:
    """What is refused is the node's again; the newest may still come by a gateway."""
    seen = Seen()
    for seq in range(0, 60, 2):
        seen.refuse(("car", seq))
        seen.add(("car", seq + 1))
    assert seen.num_gaps == 1
    assert ("car", 56) in seen
    assert ("car", 58) not in seen


def test_a_days_work_that_comes_late_is_told_from_work_that_comes_again() -> None:
    """A node sent 1 to 5,000 to a gateway without its cloud, and then 5,000 more to the cloud."""
    seen = Seen()
    for seq in (*range(5001, 10_001), *range(1, 5000)):
        assert ("n0", seq) not in seen
        seen.add(("n0", seq))
    assert seen.to_plain() == {"n0": (-1, [[1, 4999], [5001, 10_000]])}
    assert ("n0", 5000) not in seen
    seen.add(("n0", 5000))
    assert Seen.from_plain(seen.to_plain()).above == {"n0": [[1, 10_000]]}


def test_a_pass_over_the_fleet_moves_the_model_as_far_in_small_cuts_as_in_large_ones() -> None:
    moved = []
    for num_cuts in (2, 4, 8):
        aggregator = with_members(8, replace(SAP, cut_fraction=1 / num_cuts))
        for seq in range(2):
            before = aggregator.checkpoint.vector[0]
            for node in range(8):
                update = make_update(f"n{node}", seq, base_version=aggregator.checkpoint.version)
                aggregator.handle(update, 1.0)
        moved.append(aggregator.checkpoint.vector[0] - before)
    assert moved == pytest.approx([0.2] * 3, rel=1e-3)


def test_a_days_delay_makes_nobody_count_more() -> None:
    """What comes after ``max_lag`` counts with its discount, and is nobody's usual lag."""
    aggregator = with_members(1, replace(SAP, cut_fraction=1e-9, max_lag=4, sync_seconds=None))
    for seq in range(30):
        update = make_update("n0", seq, base_version=aggregator.checkpoint.version)
        aggregator.handle(update, float(seq))
    before = aggregator.checkpoint.vector[0]
    for seq in range(100, 140):
        late = Partial()
        update = make_update("n1", seq, 0.1)
        late.add(update, codec.parse(update.payload, SIZE), Statistics())
        aggregator.handle(sums_of("gateway", seq, None, late), 50.0 + seq)
    moved = aggregator.checkpoint.vector[0] - before
    weights = aggregator.weights
    assert aggregator.fleet.mean_discount == 1.0
    # Five come while n0 is still remembered. They have missed its work, and so count half.
    whole = 0.1 * weights.server_rate * weights.discount(4)
    assert moved == pytest.approx((5 / 2 + 35) * whole, rel=1e-3)


def test_a_snapshot_restores_the_machine_beside_its_checkpoint() -> None:
    aggregator = with_members(1, replace(SAP, cut_fraction=1e-9))
    aggregator.handle(make_update("n0", 1), 1.0)
    restored = make_aggregator()
    restored.checkpoint = aggregator.checkpoint
    restored.restore(aggregator.snapshot())
    assert restored.statistics == aggregator.statistics
    assert restored.fleet.mean_discount == aggregator.fleet.mean_discount
    assert ("n0", 1) in restored.seen


def test_a_laggard_is_asked_once_for_what_it_has() -> None:
    policy = replace(SAP, cut_fraction=1e-9, cut_gather=0.0, sync_seconds=None, pull_lag=2)
    aggregator = with_members(2, policy)
    aggregator.handle(make_update("n1", 0), 0.0)
    pulls = []
    for seq in range(1, 5):
        update = make_update("n0", seq, base_version=aggregator.checkpoint.version)
        pulls.append(aggregator.handle(update, float(seq)).pulls)
    assert pulls == [(), ("n1",), (), ()]


def test_an_update_of_another_run_of_the_job_is_refused() -> None:
    """After a job starts anew, the same numbers mean other models."""
    aggregator = with_members(1)
    update = replace(make_update("n0", 1), run_id="the run before")
    verdict = aggregator.handle(update, 1.0).verdict
    assert verdict.outcome is UpdateOutcome.REJECTED
    partial = sums_of("gateway", 1, None, Partial(), "the run before")
    assert aggregator.handle(partial, 1.0).verdict.outcome is UpdateOutcome.REJECTED


def test_a_replay_reports_no_refusal_of_a_bundle_again():
    sound, foreign = make_update("n0", 1), replace(make_update("n1", 1), layout="other")
    bundle = bundle_of("edge", 1, None, [pack(sound), pack(foreign)], "", {0: Statistics()})
    assert [each.node for each in make_aggregator().handle(bundle, 0.0).refused] == ["n1"]
    restarted = make_aggregator()

    restarted.replay(bundle)

    assert restarted.handle(Tick(), 0.0).refused == ()


def test_examples_beyond_the_cap_give_an_update_no_more_weight() -> None:
    def sums_and_mass(times: int):
        aggregator = with_members(16)
        examples = times * aggregator.statistics[0].examples_cap
        aggregator.handle(make_update("n0", 1, examples=examples), 1.0)
        return aggregator.open.groups[0].sums.tolist(), aggregator.open.mass.total

    assert sums_and_mass(100) == sums_and_mass(1)


def test_a_partial_that_names_a_contribution_twice_is_quarantined() -> None:
    other = with_members(8)
    other.handle(make_update("n0", 1), 1.0)
    sums = sums_of("gateway", 1, None, other.open)
    twice = replace(sums, contributions=2 * sums.contributions)
    assert with_members(8).handle(sums, 1.0).verdict.outcome is UpdateOutcome.MERGED
    assert with_members(8).handle(twice, 1.0).verdict.outcome is UpdateOutcome.QUARANTINED
