"""Each truth is scored by its output's name or counted as lost, whatever a release changes."""

import math
import time
import zlib

import numpy as np
import pytest

from hetertrain._inference import released
from hetertrain._inference.graph.graph_names import OUTPUTS, graph_names
from hetertrain._inference.scoring import observer
from hetertrain._inference.scoring.error_reports import ErrorReports, ReportSubject
from hetertrain._inference.scoring.pending_file import PendingFile
from hetertrain._inference.shadow.shadow_process import encode
from tests.support.nodes.model_folder import DOUBLE, SAME

WIDE = "(float[n, 1] x) => (float[n, 2] y) { y = Concat<axis = 1>(x, x) }"
RENAMED = DOUBLE.replace("y", "z")
EXTRA = "(float[n, 1] x) => (float[n, 1] z, float[n, 1] y) { z = Add(x, x) y = Identity(x) }"


def one_error(outputs, truth):
    return {"mae": abs(outputs["y"].item() - np.nanmean(truth))}


@pytest.mark.parametrize("metrics", [None, one_error])
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("graph", "error"), [(WIDE, None), (RENAMED, None), (EXTRA, 1)])
def test_a_release_is_scored_by_name_or_fails(car, graph, error, is_restarted, metrics):
    model = car.runner(metrics=metrics)
    for each in (SAME, graph):
        car.install(each)
        model = car.runner(metrics=metrics) if is_restarted else model
        model.predict([3], key="a"), model.observe("a", 4), model.flush()
    assert car.errors() == [1, error]


@pytest.mark.variations
@pytest.mark.parametrize(
    ("graphs", "numbers", "errors"),
    [
        ((EXTRA, SAME), (2, 1), [1, 1]),
        ((EXTRA, SAME), (0, 0), [1, 1]),
        ((RENAMED, SAME), (2, 1), [None, 1]),
        ((EXTRA, SAME), (1, 2), [3, None]),
        ((SAME, WIDE), (1, 2), [1, None]),
    ],
)
def test_a_pair_is_scored_by_the_output_of_the_earlier_release(car, graphs, numbers, errors):
    car.install(graphs[0], number=numbers[0]), car.install(graphs[1], "shadow", number=numbers[1])
    car.once([2], 1)
    assert car.errors("active") + car.errors("candidate") == errors


@pytest.mark.parametrize("metrics", [None, one_error])
def test_an_application_gets_no_outputs_that_lack_its_own(car, metrics):
    statuses = []
    for graph in (SAME, RENAMED, EXTRA):
        car.install(graph)
        statuses.append(car.once([3], 4, metrics=metrics).status)
    assert statuses == ["ok", "model_failed", "ok"]


def test_an_application_can_name_another_output(car):
    car.install(EXTRA)
    car.once([3], 4), car.once([3], 4, output="y")
    assert car.errors() == [2, 1]


def test_a_stray_label_is_a_wrong_prediction_and_no_failure(car):
    car.install(WIDE)
    with car.runner() as model:
        for truth in (0, 254):
            model.predict([1], key="a"), model.observe("a", truth)
    assert [each["accuracy"] for each in car.lines()] == [1, 0]


def test_the_first_pairs_of_a_backlog_get_only_their_share_of_the_reports(car):
    subject = ReportSubject(car.install(), "b" * 64, (), 40)
    reports = ErrorReports(car.folder, print, has_bursts=True)
    for error, count, backlog in ((10, 100, 900), (0, 900, 0)):
        for _ in range(count):
            reports.add(subject, {"mae": error}, {"mae": error})
        reports.write(0, is_forced=True, backlog=backlog)
    assert np.mean(car.errors("candidate")) == 1


def test_a_cut_graph_or_a_damaged_name_ends_no_application(car, tmp_path):
    content = (car.folder / car.install(EXTRA) / "model.onnx").read_bytes()
    for size in range(len(content)):
        (path := tmp_path / "cut").write_bytes(content[:size])
        assert graph_names(path, OUTPUTS) in ([], ["z", "y"])
    (car.folder / "scored").write_text('{"": "')
    car.once([3], 4)
    assert car.errors() == [2]


@pytest.mark.parametrize(
    ("metric", "errors", "lost"),
    [
        (np.nanmean, [1], {}),
        (lambda _: math.nan, [None], {}),
        (np.mean, [], {"missing_truth": 1}),
        (lambda each: np.asarray_chkfinite(each).mean(), [], {"metrics_failed": 1}),
        (lambda each: each.item(), [None], {"metrics_failed": 1}),
    ],
)
def test_gaps_in_a_truth_reach_the_function_and_neither_fail_nor_excuse_a_model(
    car, metric, errors, lost
):
    car.install(WIDE)
    with car.runner(metrics=lambda o, truth: {"mae": metric(truth["depth"] - o["y"])}) as model:
        model.predict([3], key="a"), model.observe("a", {"depth": [4, math.nan]})
    assert (car.errors(), model.lost_truths) == (errors, lost)


@pytest.mark.slow
def test_a_fast_second_process_loses_truths_only_beyond_its_bytes(car, monkeypatch):
    monkeypatch.setattr(observer, "EARLY_BYTES_MAX", 1 << 21)
    car.install()
    model, other = car.runner(), car.runner()
    for key in range(2000):
        model.predict([1], key=key), other.observe(key, truth=True)
    other.observe("large", np.ones(1 << 17))
    model.close(), other.close()
    assert sum(each["true_positives"] for each in car.lines()) == 2000
    assert other.lost_truths == {"buffer_full": 1}


def test_each_lost_truth_is_counted_once_and_logged(car, monkeypatch):
    car.install(WIDE)
    model = car.runner()
    for key, truth in enumerate([0, 255, math.nan, np.ma.masked, [0, 1, 1]]):
        model.predict([1], key=key), model.observe(key, truth)
    for key in (0, "never", "never", "too soon"):
        model.observe(key, 0)
    model.predict([1], key="too soon")
    model._tick(time.monotonic() + 11)
    assert [each["accuracy"] for each in car.lines()] == [1]
    assert model.lost_truths == {"missing_truth": 3, "misfit": 1, "unknown_key": 4}
    monkeypatch.setattr(released, "REPORTS_BYTES_MAX", 0)
    model.observe("too soon", 0), model.close()
    assert model.lost_truths["not_reported"] == 1
    assert model.lost_truths.items() <= car.log[-1].items()


def test_a_prediction_of_version_0_7_is_scored_even_beside_a_damaged_one(car):
    subject, outputs = (car.install(), "b" * 64, (), 40), {"y": np.float32([3])}
    with car.runner() as model:
        model.observe("damaged", 4), model.observe("old", 4)
        stored = zlib.compress(encode((subject, False, outputs, outputs)))
        PendingFile(car.folder).write((), {"damaged": b"?", "old": stored}, {})
    assert (car.errors(), car.errors("candidate"), model.lost_truths) == (
        [1],
        [1],
        {"unknown_key": 1},
    )
