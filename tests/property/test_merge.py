"""The algebra of merging: any order, any tree, any crash point give the same model, bit for bit."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.partial_gate import examine_partial
from hetertrain_core.aggregation.relay import read_partial, sums_of
from hetertrain_core.aggregation.update import Partial, aggregate
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.layout import WHOLE, Range
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, Statistics, WeightPolicy
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import PartialSums, Update
from tests.support.builders import SIZE, make_aggregator, make_checkpoint, make_update, seen

WEIGHTS = WeightPolicy()
STATISTICS = {v: Statistics(300 + v, norm_median=9.0) for v in range(4)}
"""Of updates with values up to 100 some are over the limit, and are scaled."""

COVERS = (WHOLE, WHOLE, (0, 3), (2, 5), (5, SIZE))
"""What a node trains: all, or a part."""

values = st.floats(-100, 100, width=32)
deltas = st.lists(values, min_size=SIZE, max_size=SIZE).map(lambda v: np.array(v, np.float32))


@st.composite
def update_sets(draw: st.DrawFn) -> list[Update]:
    keys = draw(
        st.lists(
            st.tuples(st.sampled_from("abcde"), st.integers(0, 9)),
            min_size=1,
            max_size=12,
            unique=True,
        )
    )
    return [
        make_update(
            node,
            seq,
            part_of(draw(deltas), covers := draw(st.sampled_from(COVERS))),
            base_version=draw(st.integers(0, 3)),
            examples=draw(st.integers(1, 10_000)),
            steps=draw(st.integers(1, 1000)),
            integers=(draw(st.integers(0, 99)),),
            covers=covers,
        )
        for node, seq in keys
    ]


def part_of(delta: np.ndarray, covers: Range) -> np.ndarray:
    start, end = covers
    return np.where((np.arange(SIZE) >= start) & (np.arange(SIZE) < end), delta, np.float32(0))


def fold(updates: list[Update]) -> Partial:
    partial = Partial()
    for update in updates:
        delta = codec.parse(update.payload, SIZE)
        partial.add(update, delta, STATISTICS[update.base_version])
    return partial


def model_of(partial: Partial) -> str:
    checkpoint = make_checkpoint(version=3, value=1.5)
    return aggregate(checkpoint, partial, WEIGHTS, mean_discount=0.8, max_lag=9).digest()


@given(update_sets(), st.data())
def test_any_order_and_any_tree_of_partials_give_the_same_digest(
    updates: list[Update], data: st.DataObject
) -> None:
    shuffled = data.draw(st.permutations(updates))
    leaves = [fold([update]) for update in shuffled]
    while len(leaves) > 1:
        first = leaves.pop(data.draw(st.integers(0, len(leaves) - 1)))
        second = leaves.pop(data.draw(st.integers(0, len(leaves) - 1)))
        first.absorb(second)
        leaves.append(first)
    assert leaves[0].digest() == fold(updates).digest()
    assert model_of(leaves[0]) == model_of(fold(updates))


@given(update_sets(), st.floats(0, 100), st.booleans())
def test_sums_of_admissible_updates_pass_the_gate_for_partials(
    updates: list[Update], norm_median: float, is_forgotten: bool
) -> None:
    usual = {v: replace(s, norm_median=norm_median) for v, s in STATISTICS.items()}
    partial = Partial()
    for update in updates:
        delta = codec.parse(update.payload, SIZE)
        partial.add(update, delta, usual[update.base_version])
    known = {3: usual[3]} if is_forgotten else usual
    gate = Gate("", SIZE, 1, 9)
    arrived = sums_of("gateway", 1, None, partial)
    assert isinstance(examine_partial(arrived, gate, 3, known), Partial)


@given(update_sets())
def test_what_travels_is_bit_for_bit_what_was_sent(updates: list[Update]) -> None:
    partial = fold(updates)
    sums = unpack_as(PartialSums, pack(sums_of("gateway", 7, None, partial)))
    assert (sums.node, sums.seq, sums.sync) == ("gateway", 7, None)
    arrived = read_partial(sums, SIZE)
    assert arrived.digest() == partial.digest()
    assert [unpack_as(Update, pack(update)) for update in updates] == updates


@pytest.mark.parametrize("places", [(), (1,), (7, 0)])
def test_a_partial_that_speaks_of_others_contributions_is_refused(places: tuple[int, ...]) -> None:
    sums = sums_of("gateway", 7, None, fold([make_update("n0", 0)]))
    with pytest.raises(FrameError, match="no contribution"):
        read_partial(replace(sums, parts=(((0, 5), places),)), SIZE)


@given(st.lists(st.tuples(deltas, st.integers(1, 1000)), min_size=1, max_size=6))
def test_with_all_nodes_and_no_lag_a_cut_is_fedavg(
    work: list[tuple[np.ndarray, int]],
) -> None:
    aggregator = make_aggregator(SYNC_PRESETS["fedavg"], WEIGHT_PRESETS["fedavg"])
    for number in range(len(work)):
        aggregator.handle(seen(f"n{number}"), 0.0)
    cap = aggregator.statistics[0].examples_cap
    for number, (delta, examples) in enumerate(work):
        update = make_update(f"n{number}", 1, delta, examples=examples)
        ready = aggregator.handle(update, 1.0)
    assert ready.new_version is not None
    # The exact mean of what was rounded to the grid once: no other rounding stands between.
    total = sum(examples for _, examples in work)
    for index in range(SIZE):
        terms = [
            Fraction(round(float(d[index]) * (examples / cap * 2**32))) for d, examples in work
        ]
        exact = float(sum(terms)) * (cap * 2.0**-32 / total)
        assert ready.new_version.model.checkpoint.vector[index] == np.float32(exact)


def test_what_one_node_alone_trains_moves_as_far_as_what_all_train() -> None:
    delta = np.ones(SIZE, np.float32)
    updates = [make_update(f"n{i}", 0, part_of(delta, (0, 5)), covers=(0, 5)) for i in range(3)]
    updates.append(make_update("n3", 0, delta))
    weights = replace(WEIGHTS, fleet_share=0.0)
    vector = aggregate(
        make_checkpoint(), fold(updates), weights, mean_discount=1.0, max_lag=9
    ).vector
    assert vector[7] == vector[0] > 0


@given(st.lists(deltas, min_size=1, max_size=6))
def test_with_equal_factors_a_cut_at_k_is_fedbuff(work: list[np.ndarray]) -> None:
    """FedBuff (Nguyen et al. 2022): the model moves by η times the mean of K buffered deltas."""
    num_buffered = len(work)
    policy = replace(SYNC_PRESETS["fedbuff"], cut_fraction=0.5)
    aggregator = make_aggregator(policy, replace(WEIGHT_PRESETS["fedbuff"], server_rate=0.5))
    for number in range(2 * num_buffered):
        aggregator.handle(seen(f"n{number}"), 0.0)
    cap = aggregator.statistics[0].examples_cap
    for number, delta in enumerate(work):
        update = make_update(f"n{number}", 1, delta, examples=100)
        ready = aggregator.handle(update, 1.0)
    assert ready.new_version is not None
    for index in range(SIZE):
        terms = [Fraction(round(float(delta[index]) * (100 / cap * 2**32))) for delta in work]
        mean = float(sum(terms)) * (cap * 2.0**-32 / (100 * num_buffered))
        assert ready.new_version.model.checkpoint.vector[index] == np.float32(0.5 * mean)


@given(update_sets(), st.integers(0, 12))
def test_a_crash_and_replay_at_any_point_changes_no_bit(updates: list[Update], crash: int) -> None:
    fresh = [
        make_update(u.node, u.seq, codec.decode(u.payload, SIZE), covers=u.covers) for u in updates
    ]
    aggregator, journal = make_aggregator(), []
    for number in range(8):
        aggregator.handle(seen(f"m{number}"), 0.0)
    for position, update in enumerate(fresh):
        if position == crash:
            aggregator = make_aggregator()
            for record in journal:
                aggregator.replay(record)
            for number in range(8):
                journal.extend(aggregator.handle(seen(f"m{number}"), 0.0).persist)
        journal.extend(aggregator.handle(update, 1.0).persist)
    replayed = make_aggregator()
    for record in journal:
        replayed.replay(record)
    assert replayed.checkpoint.digest() == aggregator.checkpoint.digest()
    assert replayed.open.digest() == aggregator.open.digest()
