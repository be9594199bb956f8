"""Values beyond 1,024: the limit follows the fleet, sums stay exact, and outliers are refused."""

import re
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import new_machine
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.queue import Queued
from hetertrain_core.aggregation.relay import bundle_of, sums_of
from hetertrain_core.aggregation.update import Partial
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, VALUE_LIMIT_MAX, Statistics, WeightPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Reason, UpdateOutcome
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_edge.updates.gateway import Gateway
from hetertrain_vehicle.worker.worker import Worker
from tests.support.builders import (
    LAYOUT,
    SIZE,
    make_aggregator,
    make_model,
    make_update,
    report,
    seen,
)

SAP = SYNC_PRESETS["sap"]
LARGE = Statistics(100, 1e6)


def cloud_with(usual):
    """Return an aggregator that waits for more nodes than ever report."""
    cloud = make_aggregator(replace(SAP, cut_fraction=1.0))
    cloud.statistics[0] = usual
    for name in range(2000):
        cloud.members.handle(seen(f"silent-{name}"))
    return cloud


def as_partial(updates, seq=1):
    partial = Partial()
    for update in updates:
        partial.add(update, codec.parse(update.payload, SIZE), LARGE)
    return sums_of("edge", seq, None, partial)


def as_bundle(updates, seq=1):
    return bundle_of("edge", seq, None, [pack(each) for each in updates], "", {0: LARGE})


def test_large_values_add_up_alike_in_any_order_and_through_gateways():
    rng = np.random.default_rng(0)
    deltas = (rng.normal(size=(6, SIZE)) * np.logspace(-4, 5, SIZE)).astype(np.float32)
    updates = [make_update(f"n{i}", 1, delta, examples=17 + i) for i, delta in enumerate(deltas)]
    digests = set()
    for contents in (updates, updates[::-1], [as_bundle(updates[3:], 2), as_partial(updates[:3])]):
        cloud = cloud_with(LARGE)
        assert {cloud.handle(each, 0.0).verdict.outcome for each in contents} == {
            UpdateOutcome.MERGED
        }
        digests.add(cloud.open.digest())
    assert len(digests) == 1


@pytest.mark.parametrize(
    ("median", "limit"), [(0.0, 1024), (5.0, 1024), (1000.0, 32_000), (1e30, VALUE_LIMIT_MAX)]
)
def test_a_value_far_beyond_the_fleets_median_is_refused(median, limit):
    cloud = cloud_with(Statistics(100, median))
    assert not cloud.handle(make_update("a", 1, float(limit)), 0.0).verdict.is_refusal
    verdict = cloud.handle(make_update("b", 1, 1.001 * limit), 0.0).verdict
    assert (verdict.reason, verdict.limit) == (Reason.TOO_LARGE, limit)


def test_a_refusal_names_the_tensor_with_the_largest_value():
    tensors = {
        "weight": np.zeros(SIZE - 1, np.float32),
        "norm.running_var": np.zeros(1, np.float32),
    }
    layout = ParameterLayout.of(tensors, ["weight"], ())
    cloud = new_machine(layout, Checkpoint(0, *layout.flatten(tensors)), SAP, WeightPolicy(), "")
    update = make_update("a", 1, -5000 * np.eye(SIZE, dtype=np.float32)[-1])
    verdict = cloud.handle(replace(update, layout=layout.digest), 0.0).verdict
    assert re.search(r"5000.*'norm\.running_var'.*1024", verdict.detail)


@pytest.mark.parametrize("wrap", [lambda updates, _: updates[0], as_partial, as_bundle])
def test_a_version_is_full_before_its_sums_could_overflow(wrap):
    largest = np.eye(SIZE, dtype=np.float32)[0] * np.float32(VALUE_LIMIT_MAX)
    updates, cloud = [make_update(f"n{i}", 1, largest) for i in range(1025)], cloud_with(LARGE)
    assert cloud.handle(as_partial(updates[1:]), 0.0).verdict.outcome is UpdateOutcome.MERGED
    assert cloud.handle(wrap(updates[:1], 2), 0.0).verdict.reason == Reason.FULL
    assert cloud.open.groups[0].sums[0] == 2**62


def test_a_gateways_batch_fits_into_an_empty_version():
    gate = Gate(LAYOUT, SIZE, 0, SAP.max_lag)
    edge = Gateway(gate=gate, policy=SAP, weights=WeightPolicy(), version=0, statistics={0: LARGE})
    edge.waiting.add(Queued.of(make_update("a", 1)))
    assert edge.limits.num_updates == 1024


def started(usual):
    worker = Worker("n0", SAP, TIERS["t3"], examples=100, layout=LAYOUT, next_seq=1)
    worker.handle(make_model(statistics={0: usual}), 0.0)
    return worker


def sent(worker, losses, now=100.0):
    """Report two losses and a value of 50,000 beside small ones; return the update's first two."""
    vector = worker.local.vector[:] + np.float32([50_000, *[0.25] * (SIZE - 1)])
    worker.handle(replace(report(worker, worker.local.vector[:], 1), loss=losses[0]), 0.0)
    update = worker.handle(replace(report(worker, vector, 1), loss=losses[1]), now).publish
    return list(codec.decode(update.payload, SIZE)[:2])


@pytest.mark.parametrize(("median", "value"), [(0.0, 1), (2.0, 512), (100.0, 1600), (1e4, 50_000)])
def test_a_sound_node_clamps_only_the_values_that_would_be_refused(median, value):
    worker = started(Statistics(100, median))
    assert sent(worker, (9.0, 5.0)) == [value, 0.25]
    assert not worker.local.unsent().any()


@pytest.mark.parametrize("losses", [(1.0, 11.0), (None, None), (None, 1.0), (1.0, None)])
def test_a_node_without_evidence_of_sound_training_hides_nothing(losses):
    assert sent(started(Statistics()), losses) == [50_000, 0.25]


def test_a_large_variance_does_not_round_the_weights_beside_it_to_zero():
    delta = np.random.default_rng(0).normal(0, 0.05, 2000).astype(np.float32)
    delta[0] = 1000
    error = codec.encode(delta, 4096, 0.4).decoded.dense() - delta
    assert np.linalg.norm(error[1:]) < 0.3 * np.linalg.norm(delta[1:])
