"""The cloud evaluates and measures on the GPU, and goes on without it if that fails."""

from queue import SimpleQueue

import pytest
from safetensors.numpy import save_file

from hetertrain._export import WEIGHTS
from hetertrain._export.file_figures import Measuring
from hetertrain._sandbox import task_process
from hetertrain._task import build_model, load_task, read_tensors
from hetertrain_cloud.aggregator.initial_model import from_task
from tests.support.gpu import DEVICE, needs_real_gpu, on_gpu
from tests.support.tasks import gpu_trials
from tests.support.tasks.gpu_trials import SEEN


def evaluate_twice(name):
    """Return the CPU's metrics of a first model, and then those of the evaluator's thread."""
    results = SimpleQueue()
    first = from_task(f"{gpu_trials.__name__}:{name}", 0, results.put)
    evaluator = first.evaluation
    usual = evaluator.evaluate(first.initial).metrics
    SEEN.clear()
    for _ in range(2):
        evaluator.offer(first.initial)
    evaluator._is_stopping = True
    evaluator.run()  # In this thread, because no other one sees the stand-in.
    return usual, [results.get_nowait().metrics for _ in range(2)]


@on_gpu
def test_the_cloud_evaluates_on_the_gpu():
    usual, found = evaluate_twice("Classifier")
    assert {("evaluate", DEVICE)} == SEEN
    assert found == [pytest.approx(usual, rel=1e-3)] * 2


@pytest.mark.parametrize("name", ["FullInEvaluate", "EndedInEvaluate"])
@on_gpu
def test_no_evaluation_is_lost_when_the_gpu_fails(name):
    usual, found = evaluate_twice(name)
    assert found == [usual] * 2


def plan_of(name, folder):
    task = f"{gpu_trials.__name__}:{name}"
    (files := folder / "files").mkdir()
    save_file(dict(read_tensors(build_model(load_task(task), None))), files / WEIGHTS)
    return Measuring(
        task=task, parameters={}, weights=files / WEIGHTS, folder=files, doubted=[WEIGHTS]
    )


@on_gpu
def test_a_releases_files_are_measured_on_the_gpu(tmp_path):
    SEEN.clear()
    found = task_process._measure(plan_of("Classifier", tmp_path), DEVICE)
    assert found["metrics"] == pytest.approx(found["before_export"])
    assert {("evaluate", DEVICE)} == SEEN


@needs_real_gpu
@on_gpu
def test_files_are_measured_on_the_cpu_after_a_kernel_has_failed(tmp_path):
    found = task_process.measure_task(None, tmp_path, plan_of("EndedInEvaluate", tmp_path))
    assert found.metrics == pytest.approx(found.before_export)
