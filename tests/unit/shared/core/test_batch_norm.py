"""The cloud's decision on BatchNorm's statistics, and how a version keeps it."""

from dataclasses import replace

import numpy as np
import pytest

from hetertrain import codec
from hetertrain.core.aggregation.local_merge import LocalMerge
from hetertrain.core.aggregation.update import Checkpoint, Model, Partial, cut
from hetertrain.core.batch_norm.layers import FIXED, is_fixed, layers_of, settle
from hetertrain.core.batch_norm.reports import NO_NEWS, Batches, decode_report, encode_report
from hetertrain.core.batch_norm.watch import Watch
from hetertrain.core.events import CutRecord
from hetertrain.core.layout import VARIANCE, ParameterLayout
from hetertrain.core.messages import Update
from hetertrain.core.policy import Statistics, WeightPolicy
from hetertrain.core.queue import LocalStep
from hetertrain_cloud.aggregator.journal import read_record, write_record
from tests.support.builders import make_config

TENSORS = {
    "norm.weight": np.ones(2, "f4"),
    "norm.running_mean": np.zeros(2, "f4"),
    "norm.running_var": np.ones(2, "f4"),
    "norm.num_batches_tracked": np.array(375_272),
}
LAYOUT = ParameterLayout.of(TENSORS, ["norm.weight"])
LAYERS, START = layers_of(LAYOUT.places), Checkpoint(0, *LAYOUT.flatten(TENSORS))
MARKED = replace(START, integers=np.array([FIXED]))
USUAL = encode_report({"norm": None}, LAYERS)


def report(mean, variance=1.0, noise=0.0):
    return encode_report(
        {"norm": Batches(np.resize(mean, 2), np.resize(variance, 2), noise)}, LAYERS
    )


class Cloud:
    def __init__(self, mode="auto", model=START):
        self.model, self.watch = model, Watch(LAYERS)
        self.watch.begin(mode, model)

    def hear(self, reports, passes=20, left_out=()):
        """Make a version of each car's report, and return whether the statistics end up fixed."""
        for car, content in list(enumerate(reports)) * passes:
            self.merge(car, content, left_out)
        return is_fixed(self.model.integers)

    def merge(self, car, content, left_out=()):
        old, vector = self.model, self.model.vector.copy()
        self.watch.add(f"car-{car}", old.version, content, old)
        integers = settle(
            LAYERS, old.vector, vector, old.integers, self.watch.decide(old, left_out)
        )
        self.model = Checkpoint(old.version + 1, vector, integers)


UNLIKE = [report(each) for each in (-3, -1, 1, 3)]


@pytest.mark.parametrize("local", ["*.running_mean", "*.running_var", "norm.*"])
def test_a_layer_with_local_statistics_is_not_concerned(local):
    assert not layers_of(ParameterLayout.of(TENSORS, ["norm.weight"], [local]).places)


def test_a_report_keeps_large_means_exactly_and_variances_to_a_per_cent():
    found = decode_report(report([9046.25, -1e-6], [3e9, 2e-7], 0.5), LAYERS)["norm"]
    assert [*found.mean, found.noise] == pytest.approx([9046.25, -1e-6, 0.5])
    assert found.variance == pytest.approx([3e9, 2e-7], rel=0.01)
    assert decode_report(USUAL, LAYERS) == {"norm": None}


BAD = [report(np.nan), report(0, np.inf), report(0, -1), report(0, 1, -9), report(0, 1, np.nan)]


@pytest.mark.parametrize(
    "content", [b"", NO_NEWS, b"\x02\x80", report(0)[:-1], report(0) * 2, *BAD]
)
def test_a_report_that_is_malformed_or_not_finite_says_nothing(content):
    assert decode_report(content, LAYERS) == {}


def test_unlike_cars_get_the_statistics_of_their_pooled_data():
    assert (cloud := Cloud()).hear(UNLIKE)
    assert cloud.model.vector.tolist() == [1, 1, 0, 0, 6, 6]
    assert "since version 12, because vehicles differ: in layer 'norm'" in cloud.watch.status.text


@pytest.mark.parametrize("reports", [[USUAL] * 9, [report(5)] * 9], ids=["fresh", "stale"])
def test_equal_cars_keep_batch_statistics_even_far_from_the_running_ones(reports):
    assert not Cloud().hear(reports)
    assert Cloud("on").hear(reports[:1])


def test_the_noise_of_small_batches_is_no_difference():
    assert not Cloud().hear([report(each, noise=0.25) for each in (-0.6, -0.2, 0.2, 0.6)])


def test_weights_that_change_quickly_at_first_are_no_difference():
    cloud = Cloud()
    for version in range(1, 100):
        cloud.merge(version, report(version**0.5))
    assert not is_fixed(cloud.model.integers)


@pytest.mark.parametrize("cars", [2, 3, 4, 100])
@pytest.mark.parametrize("are_unlike", [False, True])
def test_one_car_that_sends_anything_at_any_rate_decides_nothing(cars, are_unlike):
    cloud, rng = Cloud(), np.random.default_rng(cars)
    honest = [UNLIKE[car % 4] if are_unlike else report(0.2) for car in range(cars - 1)]
    for car, content in list(enumerate(honest)) * (200 // cars):
        for _ in range(rng.integers(6)):
            wild = report(rng.normal() * 10.0 ** rng.integers(30), 10.0 ** rng.integers(-9, 30))
            cloud.merge("faulty", [wild, wild, USUAL, b"", BAD[0]][rng.integers(5)])
        cloud.merge(car, content)
    if not are_unlike or cars > 3:
        assert is_fixed(cloud.model.integers) is are_unlike
    assert np.abs(cloud.model.vector).max() < 100


def test_a_minority_that_joins_late_is_noticed_unless_it_is_left_out():
    cloud, later = Cloud(), [report(2), USUAL, USUAL, USUAL] * 4
    assert not cloud.hear([USUAL] * 16)
    assert not cloud.hear(later, left_out={"car-0", "car-4", "car-8"})
    assert cloud.hear(later, 1)


def test_constant_inputs_are_not_divided_by_zero():
    assert (cloud := Cloud()).hear([report([weight, 0], 0) for weight in (1200, 1800) * 2])
    assert cloud.model.vector[2:].tolist() == [1500, 0, 300**2, 1]


def test_a_quarter_of_the_cars_counts_in_the_statistics_however_far_off_it_is():
    assert (cloud := Cloud()).hear([report(1000), *[report(0)] * 3] * 2)
    assert cloud.model.vector[2] == 250


@pytest.mark.parametrize(
    ("reports", "reason"),
    [
        (UNLIKE[:2], "needs three"),
        ([b""] * 3, "3 of the last 3"),
        ([NO_NEWS] * 3, "too few"),
        ([USUAL] * 3, "not been found"),
    ],
)
def test_the_status_says_why_nothing_is_decided(reports, reason):
    assert not (cloud := Cloud()).hear(reports)
    assert reason in cloud.watch.status.text


def test_older_agents_delay_the_decision_and_more_of_them_reverse_it():
    def with_older(count):
        return cloud.hear([b""] * count + (UNLIKE * 5)[count:], 3)

    cloud = Cloud()
    assert not with_older(3)
    assert "3 of the last 20 vehicles cannot" in cloud.watch.status.text
    assert [with_older(count) for count in (2, 3, 4, 2)] == [True, True, False, False]
    assert cloud.model.integers == 0
    assert with_older(1)


def test_an_older_agent_that_has_left_is_forgotten():
    assert not (cloud := Cloud()).hear([*UNLIKE, b""])
    assert cloud.hear(UNLIKE, 70)


@pytest.mark.parametrize(("mean", "differs"), [(0.6, False), (2, True)])
def test_a_depots_stale_reports_must_differ_by_more_than_the_weights_have_moved(mean, differs):
    (cloud := Cloud()).hear([USUAL] * 10)
    for car in range(16):
        cloud.watch.add(f"depot-{car}", 100, USUAL if car % 3 else report(mean), cloud.model)
    assert cloud.hear([NO_NEWS], 1) is differs


def test_one_older_agent_does_not_reverse_the_decision():
    assert Cloud(model=MARKED).hear([NO_NEWS, NO_NEWS, b""])


def test_a_warm_start_stays_fixed_unless_the_rule_is_off():
    assert (cloud := Cloud(model=MARKED)).hear([NO_NEWS] * 3)
    assert cloud.watch.status.fixed_at == 0
    assert not Cloud("off", MARKED).hear(UNLIKE)


@pytest.mark.parametrize("counter", [FIXED, FIXED - 1, 7])
@pytest.mark.parametrize("model", [START, MARKED], ids=["moving", "fixed"])
def test_no_update_changes_a_mark_or_fixed_statistics_in_cloud_or_gateway(model, counter):
    delta, partial = codec.encode(np.full(6, -1, "f4"), None), Partial()
    counts = {"seq": 1, "base_version": 0, "examples": 1, "steps": 1}
    update = Update(node="car", layout="", integers=(counter,), payload=delta.payload, **counts)
    partial.add(update, delta.decoded, Statistics())
    (local := LocalMerge(Model(model, make_config()), LAYOUT)).add(update, LocalStep())

    terms = {"variances": np.flatnonzero(LAYOUT.buffers() == VARIANCE), "layers": LAYERS}
    in_cloud = cut(model, partial, WeightPolicy(), mean_discount=1, max_lag=64, **terms)

    for merged in (in_cloud, local.checkpoint):
        assert merged.integers == model.integers
        assert merged.vector[::2].tolist() == ([0, 0, 1] if model is MARKED else [0, -1, 0.5])


@pytest.mark.parametrize("decision", [None, {}, {"norm": [[0.1, 1 / 3], [1e-30, 1e30]]}])
def test_the_journal_keeps_a_decision_exactly(decision):
    record = CutRecord(5, decision=decision)
    assert read_record(write_record(record), 4) == record
