"""The recipe's classifier, with a real graph and runner."""

import runpy

import numpy as np

import hetertrain
from tests.support.processes.page import Page

GRAPH = "(float[n, 3] x) => (float[n, 3] scores) { scores = Softmax(x) }"


def test_the_recipe_adapts_a_classifier_but_reports_the_releases_own_error(car, tmp_path):
    Page("recipes/each-car.md").save_files(tmp_path)
    classify, rng = runpy.run_path(tmp_path / "classify.py")["classify"], np.random.default_rng(0)
    labels = rng.choice(3, 200, p=[0.9, 0.1, 0])
    inputs = rng.normal(size=(200, 3)) + np.eye(3)[labels]
    car.install(GRAPH)
    shown = [*map(classify, [car.runner()] * 200, inputs, labels, strict=False)]
    is_right = inputs.argmax(1) == labels
    assert (shown != labels).sum() < 0.6 * (~is_right).sum()
    assert [each["accuracy"] for each in car.lines()] == is_right.tolist()

    release = hetertrain.release("fuel", folder=car.folder.parent)
    assert hetertrain.ClassCalibration(
        release.digest, car.folder / "calibration"
    ).correction.is_applied
    assert classify(car.runner(), [0, 0, 0.1], None) == 0
    car.install(GRAPH)
    assert classify(car.runner(), [0, 0, 0.1], None) == 2
