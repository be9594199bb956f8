"""The cloud's decision on BatchNorm's statistics, and how a version keeps it."""

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import read_record, write_record
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormWatch
from hetertrain_core import codec
from hetertrain_core.aggregation.queue import LocalStep
from hetertrain_core.aggregation.update import Partial, aggregate
from hetertrain_core.learning.batch_norm.layers import FIXED, is_fixed, layers_of, settle
from hetertrain_core.learning.batch_norm.reports import (
    NO_NEWS,
    LayerInputs,
    decode_report,
    encode_report,
)
from hetertrain_core.learning.layout import VARIANCE, ParameterLayout
from hetertrain_core.learning.policy import Statistics, WeightPolicy
from hetertrain_core.protocol.events import AggregationRecord
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_edge.updates.local_merge import LocalMerge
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
        {"norm": LayerInputs(np.resize(mean, 2), np.resize(variance, 2), noise)}, LAYERS
    )


class Cloud:
    def __init__(self, mode="auto", model=START):
        self.model, self.watch, self.fleet_size = model, BatchNormWatch(LAYERS), 0
        self.watch.begin(mode, model)

    def expect(self, cars):
        self.fleet_size = cars

    def hear(self, reports, passes=20, left_out=()):
        """Make a version of each car's report, and return whether the statistics end up fixed."""
        for car, content in list(enumerate(reports)) * passes:
            self.merge(car, content, left_out)
        return is_fixed(self.model.integers)

    def merge(self, car, content, left_out=()):
        old, vector = self.model, self.model.vector.copy()
        self.watch.add(f"car-{car}", old.version, content, old)
        decision = self.watch.decide(old, left_out, fleet_size=self.fleet_size)
        integers = settle(LAYERS, old.vector, vector, old.integers, decision)
        self.model = Checkpoint(old.version + 1, vector, integers)


UNLIKE = [report(each) for each in (-3, -1, 1, 3)]


@pytest.mark.parametrize("local", ["*.running_mean", "*.running_var", "norm.*"])
def test_a_layer_with_local_statistics_is_not_concerned(local):
    assert not layers_of(ParameterLayout.of(TENSORS, ["norm.weight"], [local]).places)


@pytest.mark.parametrize(("depots_today", "variance"), [(3, 100.0), (1, 1.0)])
def test_statistics_wait_for_the_other_depots_but_not_for_ever(depots_today, variance):
    """The weights have changed since yesterday, and so have the variances that cars measure."""
    watch, decisions = BatchNormWatch(LAYERS), []
    watch.begin("on", START)
    days = [(0, 0, range(4), 1), (1, 0, range(4, 8), 1), (2, 0, range(8, 11), 1)]
    days += [(3 + n, 3, range(4 * n, 4 * n + 4), 100) for n in range(depots_today)]
    days[3] = (3, 3, [0, 1, 2, 11], 100)
    for version, base, cars, measured in [*days, *((v, 3, (), 0) for v in range(9, 30))]:
        model = replace(START, version=version)
        for car in cars:
            watch.add(f"car-{car}", base, report(0, measured), model)
        decisions += filter(None, [watch.decide(model, fleet_size=15, is_apart=True)])

    assert decisions[0]["norm"][1] == pytest.approx([variance] * 2, rel=0.1)


def test_a_report_keeps_large_means_exactly_and_variances_to_a_per_cent():
    found = decode_report(report([9046.25, -1e-6], [3e9, 2e-7], 0.5), LAYERS)["norm"]
    assert [*found.mean, found.noise] == pytest.approx([9046.25, -1e-6, 0.5])
    assert found.variance == pytest.approx([3e9, 2e-7], rel=0.01)
    assert decode_report(USUAL, LAYERS) == {"norm": None}


BAD = [report(np.nan), report(0, np.inf), report(0, -1), report(0, 1, -9), report(0, 1, np.nan)]


@pytest.mark.parametrize(
    "content", [b"", NO_NEWS, b"\x03\x80", report(0)[:-1], report(0) * 2, *BAD]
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


@pytest.mark.combinations
@pytest.mark.variations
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


def test_a_few_cars_that_differ_moderately_count_in_the_statistics():
    assert (cloud := Cloud()).hear([report(2), *[report(0)] * 3] * 2)
    assert cloud.model.vector[2::2].tolist() == [0.5, 1.75]


@pytest.mark.parametrize("usual", [0, 1e-6], ids=["constant", "noise"])
@pytest.mark.parametrize(("variance", "expected"), [(0.25, 1), (400, 400)])
def test_a_channel_that_varies_in_a_few_cars_is_scaled_for_them(usual, variance, expected):
    cloud = Cloud("on")
    assert cloud.hear([report(0, 1e12), *[report(0, variance)] * 2, *[report(0, usual)] * 9], 1)
    assert cloud.model.vector[4] == expected


def test_one_of_three_unlike_cars_is_not_left_out_because_two_are_close():
    assert (cloud := Cloud("on")).hear([report(weight, 0) for weight in (1200, 1300, 2000)])
    assert cloud.model.vector[2] == 1500


FAULTS = {
    "stuck high": (0, 65_535),
    "stuck at zero": (0, 0),
    "offset": (1, 273),
    **{f"times {gain}": (gain, 0) for gain in (3.6, 10, 30, 1000, 0.001)},
}


def reading(rng, fault=(1, 0)):
    """Return a report on 128 values of a speed of 50 ± 10, and of a centred input."""
    values = fault[0] * (10 * rng.normal(size=(128, 2)) + [50, 0]) + fault[1]
    return report(values.mean(0), values.var(0))


def order_of(arrival, cars, faulty, rng):
    """Return the cars in the order of their reports. The faulty ones have the lowest numbers."""
    rates = np.where(np.arange(cars) < faulty, 20.0 if arrival == "often" else 1.0, 1.0)
    backlog = list(range(faulty)) * 4 if arrival == "backlog" else []
    return backlog + rng.choice(cars, 300, p=rates / rates.sum()).tolist()


@pytest.mark.combinations
@pytest.mark.parametrize(
    ("mode", "seed"),
    [
        ("on", 0),
        pytest.param("auto", 0, marks=pytest.mark.slow),
        *(pytest.param(m, n, marks=pytest.mark.soak) for m in ("auto", "on") for n in range(1, 5)),
    ],
)
@pytest.mark.parametrize("arrival", ["even", "often", "backlog"])
@pytest.mark.parametrize(("faulty", "cars"), [(1, 3), (1, 4), (2, 10), (4, 12), (30, 300)])
def test_a_faulty_minority_sets_no_statistics(faulty, cars, arrival, mode, seed):
    for name, fault in FAULTS.items():
        cloud, rng = Cloud(mode), np.random.default_rng(seed)
        cloud.expect(cars)
        for car in order_of(arrival, cars, faulty, rng):
            cloud.merge(car, reading(rng, fault if car < faulty else (1, 0)))
            if is_fixed(cloud.model.integers):
                assert cloud.model.vector[2:4] == pytest.approx([50, 0], abs=4), name
                assert cloud.model.vector[4:] == pytest.approx([120, 120], abs=80), name
                break
        else:
            assert mode == "auto", name


def test_cars_that_never_report_delay_the_decision_but_do_not_prevent_it():
    (cloud := Cloud()).expect(12)
    assert not cloud.hear(UNLIKE, 10)
    assert "only 4 of the 9 vehicles that are needed" in cloud.watch.status.text
    assert cloud.hear(UNLIKE, 30)


@pytest.mark.parametrize(("cars", "needed"), [(16, 12), (24, 12), (60, 20), (300, 64)])
def test_a_third_of_a_large_fleet_fixes_the_statistics(cars, needed):
    (cloud := Cloud()).expect(cars)
    reports = (UNLIKE * 16)[:needed]
    assert not cloud.hear(reports[:-1], 1)
    cloud.merge(needed, reports[-1])
    assert is_fixed(cloud.model.integers)


def test_an_excluded_car_has_no_part_in_the_statistics():
    assert (cloud := Cloud("on")).hear([report(2), *[report(0)] * 3], left_out={"car-0"})
    assert cloud.model.vector[2::2].tolist() == [0, 1]


def check(mean, variance=1.0, *, is_raw=True):
    found = LayerInputs(np.resize(mean, 2), np.resize(variance, 2), is_raw=is_raw)
    return encode_report({"norm": found}, LAYERS, is_fixed=True)


def fits():
    return encode_report({"norm": None}, LAYERS, is_fixed=True)


def fixed_at(mean, variance):
    return replace(MARKED, vector=np.float32([1, 1, mean, 0, variance, 1]))


@pytest.mark.parametrize(
    ("mean", "variance"),
    [(200, 160_000), (1000, 1_000_001), (0, 180), (273, 1), (0, 1e-6)],
    ids=str,
)
def test_fixed_statistics_that_most_cars_contradict_are_named(mean, variance):
    (cloud := Cloud(model=fixed_at(mean, variance))).hear([fits(), check(1000, 0), *[check(0)] * 8])
    assert cloud.watch.fit.misfit.startswith(
        f"in layer 'norm', channel 0 is normalised as {mean:.3g} ±"
    )
    assert "most vehicles measure 0 ±" in cloud.watch.fit.misfit


SOUND = replace(MARKED, vector=np.float32([1, 1, 0, 0, 2, 2]))
HEALTHY = {
    "a faulty third": lambda: [check(1000)] * 3 + [check(0, 0.009)] * 2 + [fits()] * 4,
    "constant in each car": lambda: [check(each, 0) for each in (-1.5, -0.5, 0.5, 1.5)],
    "constant in this season": lambda: [check(3, 0)] * 4,
    "a trained channel fades": lambda: [check(0, [1e-3, 1], is_raw=False)] * 4,
    "a trained channel grows": lambda: [check(0, [1e5, 1], is_raw=False)] * 4,
    "rare events": lambda: [check(0, 0)] * 2 + [check(0.001, 2e-3)] * 5,
    "two cars": lambda: [check(0, 1e-3)] * 2,
    "measured before the decision": lambda: [report(0, 1e-3)] * 4,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_sound_statistics_are_not_called_a_misfit(name):
    (cloud := Cloud(model=SOUND)).expect(len(reports := HEALTHY[name]()))
    for car, content in list(enumerate(reports)) * 30:
        cloud.merge(car, content)
        assert not (cloud.watch.fit and cloud.watch.fit.misfit)


def test_confirmed_statistics_are_judged_again_only_by_twice_as_many_cars():
    (cloud := Cloud(model=SOUND)).expect(4)
    cloud.hear([fits()] * 4)
    cloud.hear([check(0, 1e-3)] * 4)
    assert not cloud.watch.fit.misfit
    cloud.hear([check(0, 1e-3)] * 6, 1)
    assert cloud.watch.fit.misfit


def test_a_restart_keeps_the_verdict_unless_a_rollback_has_brought_other_statistics():
    (cloud := Cloud(model=SOUND)).hear([fits()] * 4)
    for model, expected in ((SOUND, cloud.watch.fit), (fixed_at(200, 160_000), None)):
        (watch := BatchNormWatch(LAYERS)).begin("auto", model, cloud.watch.status, cloud.watch.fit)
        assert watch.fit == expected


def test_a_channel_that_was_constant_at_the_decision_may_begin_to_vary_a_little():
    cloud = Cloud("on")
    assert cloud.hear([report(5, 0)] * 4)
    cloud.hear([check(5, 0.01)] * 4)
    assert not cloud.watch.fit.misfit


def test_the_status_says_that_statistics_are_fixed_until_a_version_has_unfixed_them():
    cloud = Cloud("off", MARKED)
    assert cloud.watch.status.fixed_at == 0
    cloud.merge(0, b"")
    assert cloud.watch.status.text.endswith("not fixed, because fix_batch_norm is off")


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
    in_cloud = aggregate(model, partial, WeightPolicy(), mean_discount=1, max_lag=64, **terms)

    for merged in (in_cloud, local.checkpoint):
        assert merged.integers == model.integers
        assert merged.vector[::2].tolist() == ([0, 0, 1] if model is MARKED else [0, -1, 0.5])


@pytest.mark.parametrize("decision", [None, {}, {"norm": [[0.1, 1 / 3], [1e-30, 1e30]]}])
def test_the_journal_keeps_a_decision_exactly(decision):
    record = AggregationRecord(5, decision=decision)
    assert read_record(write_record(record), 4) == record
