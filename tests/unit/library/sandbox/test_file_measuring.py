"""A release's files are measured on data, or it is said why they cannot be."""

from math import nan

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from hetertrain import metrics
from hetertrain._export import GRAPH, WEIGHTS
from hetertrain._export.file_figures import worsening
from hetertrain._export.verdict import judge_files
from hetertrain._export.verification import ExportVerification
from hetertrain._sandbox.file_measuring import HeldOutModel, measure_files
from hetertrain._task import make_task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import Headline
from tests.support.tasks.exported.exporting import (
    WEIGHT,
    Line,
    make_rows,
    write_graph,
    write_sample,
)

OFF, CLOSE = np.array(WEIGHT) * 1.5, np.array(WEIGHT) * 1.02


@pytest.fixture
def files(tmp_path):
    (tmp_path / "files").mkdir()
    return tmp_path / "files"


@pytest.fixture
def measure(tmp_path, files):
    def measure(kind=Line, counts=(400,), **options):
        tasks = [make_task(kind, {}) for _ in counts]
        folders = [write_sample(tmp_path / f"car-{i}", n, i) for i, n in enumerate(counts)]
        model, inputs = tasks[0].model().eval(), tasks[0].inputs()
        save_file(model.state_dict(), weights := tmp_path / "version")
        doubts = judge_files(files, model, inputs, ExportVerification()).doubts
        data = HeldOutModel.of(tasks, folders, weights)
        return measure_files(files, doubts, data, inputs=inputs, headline=None, **options)

    return measure


def errors(weight, count=400, seed=0):
    rows = make_rows(count, seed)
    return np.abs(rows[:, :3] @ np.array(weight).T - rows[:, 3:])


def evaluating(function):
    def evaluate(self, model, node):
        rows = self.rows(node)
        return function(model, rows[:, :3], rows[:, 3:])

    return type("Other", (Line,), {"evaluate": evaluate, "headline_metric": "error"})


def test_of_several_graphs_the_worst_counts_and_another_step_does_not(files, measure):
    write_graph(files / GRAPH, WEIGHT)
    write_graph(files / "small.onnx", OFF)
    write_graph(files / "other.onnx", CLOSE)
    write_graph(files / "scaling.onnx", np.eye(3))
    found = measure()
    assert (found.file, found.loss > 1) == ("small.onnx", True)
    assert found.metrics == {"mae": pytest.approx(errors(OFF).mean())}
    assert found.before_export == {"mae": pytest.approx(errors(WEIGHT).mean())}


@pytest.mark.parametrize("verified", [GRAPH, WEIGHTS])
def test_a_changed_file_that_is_better_by_chance_states_its_own_figures(files, measure, verified):
    rows = make_rows(400, 0)
    fitted = np.linalg.lstsq(rows[:, :3], rows[:, 3:], rcond=None)[0].T
    write_graph(files / "small.onnx", fitted)
    if verified == GRAPH:
        write_graph(files / GRAPH, WEIGHT)
    else:
        save_file({"0.weight": torch.tensor(WEIGHT)}, files / WEIGHTS)
    found = measure(evaluating(lambda m, x, y: {"error": ((m(x) - y) ** 2).mean()}))
    assert (found.file, found.loss < 0) == ("small.onnx", True)
    assert found.metrics == {"error": pytest.approx((errors(fitted) ** 2).mean())}


def test_auxiliary_files_leave_the_figures_of_the_model_s_own_file(files, measure):
    write_graph(files / GRAPH, WEIGHT)
    write_graph(files / "scaling.onnx", np.eye(3))
    save_file({"table": torch.ones(4)}, files / "table.safetensors")
    found = measure()
    assert (found.file, found.metrics) == (GRAPH, pytest.approx(found.before_export))


def test_sound_weights_do_not_clear_a_graph_that_cannot_be_compared(files, measure):
    write_graph(files / "net.onnx", np.eye(3))
    save_file({"0.weight": torch.tensor(WEIGHT)}, files / WEIGHTS)
    with pytest.raises(TaskError, match=r"net\.onnx"):
        measure()


def test_changed_weights_are_measured(files, measure):
    save_file({"0.weight": torch.tensor(OFF).half()}, files / WEIGHTS)
    assert measure().metrics == {"mae": pytest.approx(errors(OFF).mean())}


def test_a_file_with_nan_is_worse_even_if_the_metric_hides_that(files, measure):
    write_graph(files / GRAPH, [[nan, 0, 0]])
    found = measure(evaluating(lambda m, x, y: {"error": ((m(x) - y).abs() > 1).float().mean()}))
    assert (found.loss > 1, "finite" in str(found)) == (True, True)


def test_a_pooled_metric_is_that_of_all_folders(files, measure):
    write_graph(files / GRAPH, CLOSE)
    found = measure(evaluating(lambda m, x, y: {"error": metrics.rmse(m(x), y)}), (30, 300))
    squares = np.vstack([errors(CLOSE, 30, 0), errors(CLOSE, 300, 1)]) ** 2
    assert found.metrics["error"] == pytest.approx(np.sqrt(squares.mean()), rel=1e-4)
    assert found.basis == "model.onnx on a sample of 2 vehicles, 330 examples"


def test_a_file_answers_for_the_one_part_that_is_the_whole_model(files, measure):
    write_graph(files / GRAPH, OFF)
    found = measure(evaluating(lambda m, x, y: {"error": (m[0](x) - y).abs().mean()}))
    assert found.metrics["error"] == pytest.approx(errors(OFF).mean())


def bypassing(model, x, y):
    return (x @ model[0].weight.T - y).abs().mean()


def test_a_metric_that_bypasses_the_file_is_not_stated(files, measure):
    def three(model, x, y):
        return {"error": (model(x) - y).abs().mean(), "own": bypassing(model, x, y), "limit": 2.0}

    write_graph(files / GRAPH, CLOSE)
    assert list(measure(evaluating(three), keeps=["limit"]).metrics) == ["error", "limit"]


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (lambda m, x, y: {"error": bypassing(m, x, y)}, "calls no module"),
        (lambda m, x, y: {"error": bypassing(m, x, y), "top": m(x).max()}, "does not depend"),
        (lambda m, x, y: {"error": (m(x) + m[0](x) - 2 * y).abs().mean()}, "several parts"),
        (lambda *_: {}, "returns no finite"),
        (lambda *_: 1 / 0, "evaluate fails"),
    ],
)
def test_an_evaluation_that_says_nothing_of_the_file_is_no_measurement(
    files, measure, function, why
):
    write_graph(files / GRAPH, OFF)
    with pytest.raises(TaskError, match=why):
        measure(evaluating(function))


def test_a_tiny_sample_cannot_clear_a_file(files, measure):
    write_graph(files / GRAPH, CLOSE)
    with pytest.raises(TaskError, match="has 5 held-out examples"):
        measure(counts=(5,))


def test_a_format_that_cannot_be_run_is_not_cleared_by_a_sound_graph(files, measure):
    write_graph(files / GRAPH, WEIGHT)
    (files / "model.tflite").write_bytes(b"TFL3")
    with pytest.raises(TaskError, match=r"model\.tflite has a format"):
        measure()


@pytest.mark.parametrize(
    ("name", "direction", "before", "after", "examples", "is_worse"),
    [
        ("mae", "min", 0.2801, 1.22, 30, True),
        ("mse", "min", 2.0, 2.08, 10_000, False),
        ("mse", "min", 2.0, 2.3, 10_000, True),
        ("mse", "min", 2.0, 2.3, 50, False),
        ("mse", "min", 2.0, 1.0, 0, False),
        ("accuracy", "max", 0.9, 0.85, 1000, True),
        ("accuracy", "max", 0.9, 0.85, 20, False),
        ("accuracy", "max", 0.995, 0.967, 10_000, True),
        ("accuracy", "max", 99.5, 96.7, 10_000, True),
        ("accuracy", "max", 0.999, 0.994, 10_000, True),
        ("accuracy", "max", 0.92, 0.913, 1_000_000, False),
        ("accuracy", "max", 1.0, 0.95, 40, False),
        ("accuracy", "max", 100.0, 95.0, 40, False),
        ("accuracy", "max", 1.0, 0.98, 0, False),
        ("r2", "max", 0.99, 0.962, 10_000, True),
        ("r2", "max", 0.99, 0.962, 60, True),
        ("r2", "max", 0.9999, 0.9995, 1000, False),
        ("miou", "max", 0.99, 0.985, 40, False),
        ("map_50", "max", 0.9824, 0.9824, 60, False),
        ("map_50", "max", 0.9824, 0.96, 60, False),
        ("map_50", "max", 0.9824, 0.8655, 60, True),
        ("map_50", "max", 0.8595, 0.7791, 60, True),
        ("map_50", "max", 98.24, 86.55, 60, True),
        ("map_50", "max", 85.95, 77.91, 60, True),
        ("map_50", "max", 98.24, 96.0, 60, False),
        ("map_50", "max", 0.413, 0.27, 60, True),
        ("map_50", "max", 0.11, 0.0, 60, True),
        ("map_50", "max", 0.35, 0.29, 5000, True),
        ("map_50", "max", 0.02, 0.015, 5000, False),
        ("reward", "max", -3.0, -3.5, 1000, True),
    ],
)
def test_clearly_worse_is_more_than_chance(name, direction, before, after, examples, is_worse):
    loss = worsening(Headline(name, direction), {name: before}, {name: after}, examples)
    assert (loss > 1) == is_worse
