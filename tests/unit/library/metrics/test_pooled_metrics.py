"""Figures from nodes' statistics, against scikit-learn and NumPy on all examples together."""

import pickle
import struct
from dataclasses import replace
from functools import partial
from math import isfinite, isnan, nan

import numpy as np
import pytest
import torch
from sklearn import metrics as reference

from hetertrain import metrics
from hetertrain._task import evaluate
from hetertrain_core.base.errors import FrameError, TrainError
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.evaluation.messages import (
    EvaluationReport,
    PooledReport,
    StatisticsWanted,
    checked,
)
from hetertrain_core.learning.metrics import Reading, check_metrics, statistics_of, with_statistics
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.protocol.frames import pack, unpack
from tests.support.builders import make_state
from tests.support.tasks.quantile_detector import Detector, top

SIZES = (20_000, 3000, 400, 30, 1)


def results(metric, *columns):
    """Return each node's result, as the cloud takes it; each column has an array for each node."""
    return [
        checked(
            Result(
                node=f"car-{i}",
                metrics=check_metrics({"m": metric(*arrays)}),
                examples=len(arrays[0]),
                is_held_out=True,
            )
        )
        for i, arrays in enumerate(zip(*columns, strict=True))
    ]


def figure(metric, *columns):
    summary = summarise(results(metric, *columns))
    assert summary.problems == {}
    assert summary.basis("m").startswith(f"pooled over {len(columns[0])} nodes")
    return summary.figures["m"]


@pytest.mark.parametrize("offset", [0, 1e9])
@pytest.mark.parametrize("columns", [1, 3])
def test_rmse_and_r2_are_those_of_all_rows_though_one_target_is_constant(offset, columns):
    rng = np.random.default_rng(0)
    targets = [offset + rng.normal(3 * i, 1 + i, (n, columns)) for i, n in enumerate(SIZES)]
    targets[2][:] = offset + 0.1
    outputs = [each + rng.normal(0, 0.3 + i, each.shape) for i, each in enumerate(targets)]
    both = np.concatenate(targets), np.concatenate(outputs)

    rmse, r2 = (figure(each, outputs, targets).mean for each in (metrics.rmse, metrics.r2))

    assert rmse == pytest.approx(reference.mean_squared_error(*both) ** 0.5, rel=1e-12)
    assert r2 == pytest.approx(reference.r2_score(*both), abs=1e-6 if offset else 1e-12)
    assert isnan(float(metrics.r2(outputs[2], targets[2])))


@pytest.mark.parametrize(("average", "classes"), [("binary", 2), ("macro", 7)])
def test_f1_is_that_of_all_rows_though_one_node_has_one_class(average, classes):
    rng = np.random.default_rng(1)
    targets = [rng.choice(classes, n, p=rng.dirichlet([0.4] * classes)) for n in SIZES]
    predicted = [
        np.where(rng.random(len(t)) < 0.8, t, rng.choice(classes, len(t))) for t in targets
    ]
    targets[2][:] = predicted[2][:] = 0

    found = figure(partial(metrics.f1, average=average), predicted, targets)

    truth = reference.f1_score(np.concatenate(targets), np.concatenate(predicted), average=average)
    assert found.mean == pytest.approx(truth, rel=1e-12)


SHAPES = {
    "plain": lambda x: x,
    "offset": lambda x: 1e9 + x,
    "wide": lambda x: np.exp(10 * x),
    "saturated": lambda x: (1 / (1 + np.exp(-8 - 2 * x))).astype(np.float32),
    "ties": np.round,
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_auc_is_within_its_resolution_at_any_scale_though_one_node_has_one_class(shape):
    rng = np.random.default_rng(2)
    targets = [rng.random(n) < p for n, p in zip(SIZES, (0.02, 0, 0.9, 0.5, 1), strict=True)]
    scores = [shape(rng.normal(t + i / 2)) for i, t in enumerate(targets)]

    truth = reference.roc_auc_score(np.concatenate(targets), np.concatenate(scores))

    assert figure(metrics.auc, scores, targets).mean == pytest.approx(truth, abs=0.002)
    own = reference.roc_auc_score(targets[0], scores[0])
    assert float(metrics.auc(scores[0], targets[0])) == pytest.approx(own, rel=1e-12)


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize("level", [0.0001, 0.05, 0.5, 0.99, 0.999, 0.9999])
def test_the_share_beyond_a_quantile_is_right_to_a_twentieth_at_any_scale(shape, level):
    rng = np.random.default_rng(3)
    values = [shape(rng.normal(i / 2, 1, n)) for i, n in enumerate(SIZES)]
    slack = min(level, 1 - level) / 20

    found = figure(partial(metrics.quantile, level=level), values).mean

    low, high = np.quantile(np.concatenate(values, dtype=float), [level - slack, level + slack])
    assert low <= found <= high


def test_the_quantile_and_auc_of_small_nodes_are_exact():
    rng = np.random.default_rng(4)
    scores = [rng.normal(i, 1, 90) for i in range(5)]
    targets = [each + rng.normal(size=90) > 2 for each in scores]
    assert figure(top, scores).mean == pytest.approx(np.quantile(scores, 0.99), rel=1e-12)
    truth = reference.roc_auc_score(np.ravel(targets), np.ravel(scores))
    assert figure(metrics.auc, scores, targets).mean == pytest.approx(truth, rel=1e-12)


def some(size, seed=5):
    """Return a metric of each kind."""
    return [each(slice(None)) for each in kinds(size, seed)]


def kinds(size, seed):
    x = torch.randn(size, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    x, y = x.requires_grad_(), x.detach().sin()
    return [
        lambda rows: metrics.rmse(x[rows, None], y[rows]),
        lambda rows: metrics.r2(x[rows], y[rows]),
        lambda rows: metrics.f1(x[rows] > 0.5, y[rows] > 0),
        lambda rows: metrics.f1(x[rows].abs().long(), (y[rows] * 255).abs().long(), "macro"),
        lambda rows: metrics.auc(x[rows], y[rows] > 0.5),
        lambda rows: top(x[rows]),
    ]


def test_batches_add_up_to_the_whole_and_their_statistics_stay_bounded():
    for of in kinds(50_000, 6):
        whole = of(slice(None)).reading()
        added = sum(of(slice(start, start + 7000)) for start in range(0, 64_000, 7000))
        assert (added.reading(), added.reading().statistic) == (whole, whole.statistic)
        assert len(whole.statistic) <= added.bytes_max
        assert pickle.loads(pickle.dumps(whole)).statistic == whole.statistic


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: metrics.rmse(np.ones((4, 4)), np.ones(4)), "the same shape"),
        (lambda: metrics.rmse("a", "b"), "list of numbers"),
        (lambda: metrics.r2(np.ones((2, 65)), np.ones((2, 65))), "64 columns"),
        (lambda: metrics.f1([0.7], [1]), "scores > 0.5"),
        (lambda: metrics.f1([256], [1], "macro"), "0 to 255"),
        (lambda: metrics.f1([1], [1], "micro"), "micro"),
        (lambda: metrics.auc([0, 1], [0.3, 0.8]), "then targets"),
        (lambda: metrics.quantile([1], 99), "level"),
        (lambda: top([1]) + metrics.quantile([1], 0.9), "same metric"),
        (lambda: top([1]) + 1, "float"),
        (lambda: check_metrics({name: top([1]) for name in "abcde"}), "8192 bytes"),
    ],
)
def test_a_wrong_use_is_refused_with_its_cause(call, text):
    with pytest.raises(TrainError, match=text):
        call()


def test_a_task_need_not_count_the_examples_of_pooled_metrics():
    task = Detector()
    assert evaluate(task, task.model(None), None) == ({"rmse": 0, "threshold": 0}, 64)


def test_a_node_with_one_nan_example_is_named_and_left_out():
    summary = summarise(results(top, [[1.0], [2.0, nan], [], [1.0]]))
    assert summary.problems == {"car-1": "m is nan", "car-2": "no held-out examples"}
    assert (summary.metrics, summary.figures["m"].nodes) == ({"m": 1}, 2)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("metric", [metrics.rmse, metrics.r2, metrics.f1, metrics.auc])
@pytest.mark.parametrize("bad", [nan, -np.inf])
def test_a_rare_bad_target_costs_only_itself_and_a_bad_prediction_all(metric, bad):
    sound = metric([0, 1, 1] * 4, [0, 1, 0] * 4)
    rare = sound + metric([1], [bad])
    assert (float(rare), rare.examples) == (float(sound), 12)
    for batch in (([bad], [1]), ([bad], [bad]), ([1, 1], [bad, bad])):
        assert isnan(float(sound + metric(*batch)))


def test_a_fleet_with_one_class_has_no_auc_and_says_so():
    summary = summarise(results(metrics.auc, [[1], [2]], [[0], [0]]))
    assert (summary.figures, summary.num_problems) == ({}, 2)


@pytest.mark.parametrize("other", [4.0, metrics.quantile([4], 0.999).reading()])
def test_a_figure_that_a_node_gave_without_such_statistics_is_called_a_mean(other):
    found = results(top, [[1.0], [1.0], [4.0]])
    summary = summarise([*found[:2], replace(found[2], metrics={"m": other})])
    assert (summary.metrics, summary.pooled) == ({"m": 2}, set())
    assert summary.basis("m") == "mean over 3 nodes, 3 examples; 1 gave no statistics to pool"


@pytest.mark.parametrize("factor", [1, 1000])
@pytest.mark.parametrize("name", ["rmse", "r2", "quantile"])
def test_a_car_with_values_times_1000_dominates_and_no_sound_one_does(name, factor):
    rng = np.random.default_rng(7)
    targets = [rng.normal(5, 1, 500) for _ in range(8)]
    outputs = [each + rng.normal(0, 0.2, 500) for each in targets]
    targets[3] *= factor
    metric = (lambda x, y: top(abs(x - y))) if name == "quantile" else getattr(metrics, name)

    found = figure(metric, outputs, targets)

    assert found.dominant == ("car-3" if factor > 1 else "")
    del outputs[3], targets[3]
    others = figure(metric, outputs, targets).mean
    assert found.mean_without == (pytest.approx(others) if factor > 1 else None)


def test_a_car_whose_scores_are_all_too_high_dominates_the_auc():
    rng = np.random.default_rng(7)
    targets = [rng.random(500) < 0.2 for _ in range(5)]
    scores = [rng.normal(3 * each) + 1000 * (i == 3) for i, each in enumerate(targets)]

    found = figure(metrics.auc, scores, targets)

    del scores[3], targets[3]
    others = figure(metrics.auc, scores, targets).mean
    assert (found.dominant, found.mean_without) == ("car-3", pytest.approx(others))


def by_node(found):
    return {each.node: each for each in found}


def test_a_car_that_decides_the_pooled_rmse_does_not_decide_the_best_version():
    old, new = (
        by_node(results(metrics.rmse, [[error]] * 3 + [[faulty]], [[0]] * 4))
        for error, faulty in ((2, 1000), (1, 1100))
    )
    assert summarise(new.values()).metrics["m"] > summarise(old.values()).metrics["m"]
    assert is_better(Headline("m", "min"), new, old)


def test_nodes_with_one_class_each_choose_the_best_version_by_their_pooled_auc():
    good, bad, failing = (
        by_node(results(metrics.auc, scores, [[0, 0], [1, 1], [0, 0]]))
        for scores in (
            [[1, 2], [3, 4], [1, 2]],
            [[1, 5], [3, 4], [1, 5]],
            [[1, 2], [nan] * 2, [1, 2]],
        )
    )
    wins = partial(is_better, Headline("m", "max"))
    assert [wins(good, {}), wins(good, bad)] == [True, True]
    assert [wins(bad, good), wins(failing, bad)] == [False, False]


def test_a_statistic_that_is_impossible_or_not_the_values_is_named_and_left_out():
    for reading in (each.reading() for each in some(300)):
        content = reading.statistic
        for wrong in (
            Reading(reading + 10, content),
            Reading(reading, content[:-1]),
            Reading(reading, content + bytes(7)),
            Reading(reading, b"\x63" + content[1:]),
            Reading(reading, content[:1] + bytes(4) + content[5:]),
            Reading(reading, content[:-8] + struct.pack("<d", nan)),
        ):
            summary = summarise([checked(Result(node="car", metrics={"m": wrong, "mae": 1.0}))])
            assert summary.metrics == {"mae": 1}
            assert summary.problems["car"].startswith("invalid statistics of m")


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_no_damaged_statistic_breaks_a_summary():
    rng = np.random.default_rng(8)
    for reading in (each.reading() for each in some(12)):
        sound = [Result(node=name, metrics={"m": reading}) for name in "ab"]
        for _ in range(200):
            content = bytearray(reading.statistic)
            content[rng.integers(min(len(content), 40))] = rng.integers(256)
            damaged = Result(node="c", metrics={"m": Reading(reading, bytes(content))})
            for last in (damaged, checked(damaged)):
                assert isfinite(summarise([*sound, last]).metrics["m"])


def test_a_report_whose_statistics_do_not_match_is_refused_and_large_ones_are_dropped():
    with pytest.raises(FrameError, match="one for each"):
        PooledReport(node="car", results=(Result(node="car"),), statistics=()).joined()
    assert statistics_of(with_statistics({"m": 1.0}, {"m": bytes(8193)})) == {}


def sent(client, now, packet_bytes_max=None):
    state, tier = make_state("gateway"), next(iter(TIERS.values()))
    (report,) = client.due(state, tier, packet_bytes_max, now)
    return unpack(pack(report))


def test_statistics_go_only_to_an_aggregator_that_has_just_said_it_takes_them():
    client, (result,) = EvaluationClient(), results(top, [[1.0, 2.0]])
    client.deliver(result)
    assert sent(client, 0).results == ()

    client.handle(StatisticsWanted(), 1)
    assert sent(client, 1).joined().results[0].statistic("m") == result.statistic("m")

    assert sent(client, 100).results == ()  # No answer came, so it asks again.
    client.handle(StatisticsWanted(), 101)
    assert sent(client, 101).joined().results[0].statistic("m") == result.statistic("m")


def test_plain_numbers_go_out_at_once_in_a_plain_report():
    client, result = EvaluationClient(), Result(node="car", metrics={"mae": 1.0})
    client.deliver(result)
    assert sent(client, 0) == EvaluationReport(node="gateway", results=(result,))


def test_a_gateways_report_fits_the_smallest_broker():
    client = EvaluationClient()
    for result in results(top, np.random.default_rng(9).random((24, 20_000))):
        client.deliver(result)
    client.handle(StatisticsWanted(), 0)
    assert 4000 < len(pack(sent(client, 0, 16_384))) < 12_000
