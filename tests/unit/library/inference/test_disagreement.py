"""The runner measures how far the second model's outputs are from the active one's."""

import math

import numpy as np
import pytest

from hetertrain._inference.graph.interface import Interface
from hetertrain._inference.shadow.distances import Distances
from hetertrain_core.base.errors import SettingsError
from tests.support.nodes.model_folder import DOUBLE, ROOT, SAME

RULE = "disagreement <= 0.2 for 10m"
FOUND = """(float[n, 3] x) => (float[k] found, float[AXIS, 3] same) {
    zero = Constant<value = float {0}>() shape = Constant<value = int64[1] {-1}>()
    flat = Reshape(x, shape) is = Greater(flat, zero) found = Compress(flat, is) same = Abs(x) }"""
NOISE = np.random.default_rng(0).normal(size=(40, 3, 8, 8))


def drive(car, values=range(1, 41), **options):
    with car.runner(**options) as model:
        for value in values:
            model.predict(np.ravel(value))
    return [each for each in car.lines("disagreement") if each is not None]


def distance(ours, theirs, metrics=(), name="y"):
    shape = (None,) * 4 if np.ndim(ours) == 4 else (None, *np.shape(ours)[1:])
    distances = Distances(Interface({}, {name: ("float", shape)}), [name], metrics)
    samples = ([distances.sample({name: np.array(a)}) for a in each] for each in (ours, theirs))
    return np.mean(distances.measure(list(zip(*samples, strict=True))))


@pytest.mark.parametrize(("scale", "offset"), [(1, 0), (1e-4, 0), (5, 400), (1e6, -1e7)])
def test_numbers_are_measured_in_their_own_spread_whatever_their_unit(scale, offset):
    ours = NOISE[:, 0, 0, :1] / NOISE[:, 0, 0, 0].std()
    assert distance(ours * scale + offset, (ours + 0.1) * scale + offset) == pytest.approx(0.1)


def test_a_small_column_counts_beside_a_large_one_and_wild_outputs_hide_nothing():
    ours = NOISE[:, 0, 0, :2] * [1000, 1] + [1e4, 0]
    assert distance(ours, ours * [1, 0]) == pytest.approx(0.5)
    assert distance(ours, ours * 1e9) == pytest.approx(1)


@pytest.mark.parametrize(
    ("scores", "hints"),
    [
        (NOISE, {}),
        (NOISE.transpose(0, 2, 3, 1), {}),
        (NOISE[:, :, 0, 0], {"metrics": ["val_accuracy"]}),
        (NOISE[:, :, 0, 0], {"name": "logits"}),
        (NOISE[:, :1], {"metrics": ["miou"]}),
    ],
)
def test_class_scores_and_masks_give_the_share_of_classes_that_differ(scores, hints):
    theirs = 3 * scores
    theirs[:10] *= -1
    assert distance(scores, theirs, **hints) == pytest.approx(0.25)


def test_probabilities_labels_and_images_are_told_apart():
    assert distance([[0.6, 0.4]] * 4, [[0.9, 0.1]] * 3 + [[0.4, 0.6]]) == 0.25
    assert distance([1, 2, 3, 4], [1, 2, 3, 9]) == distance([*"abcd"], [*"abcx"]) == 0.25
    assert distance(NOISE, NOISE + 5, ["psnr"]) == 1


def test_a_sample_of_a_large_mask_finds_a_stripe():
    theirs = (ours := np.zeros((1, 512, 1024), int)).copy()
    theirs[..., 100:356] = 1
    assert distance(ours, theirs) == pytest.approx(0.25, abs=0.02)


def test_predictions_without_keys_are_compared_at_a_bounded_rate(car):
    car.install(), car.install(DOUBLE, "shadow", watch=RULE)
    found = drive(car, [*range(1, 41)] * 5, disagreement=lambda a, b: abs(a["y"] - b["y"]).sum())
    assert (found[:40], car.warned()) == (list(range(1, 41)), {})
    assert len(found) < 200


def test_no_second_model_runs_without_keys_for_a_rule_on_errors(car):
    car.install(), car.install(DOUBLE, "shadow", watch="mae <= current for 1h")
    (model := car.runner()).predict([1])
    assert model._shadow is None


@pytest.mark.parametrize("graphs", [(SAME, ROOT), (ROOT, SAME)])
def test_the_model_that_fails_alone_is_named_and_a_broken_sensor_counts_for_nothing(car, graphs):
    digests = car.install(graphs[0], watch=RULE), car.install(graphs[1], "shadow")
    assert drive(car, [1, math.nan, -1]) == [0]
    assert car.lines("failed") == [digests[graphs.index(ROOT)]]


@pytest.mark.variations
@pytest.mark.parametrize("result", [lambda: 1 / 0, lambda: -1, lambda: math.nan, lambda: "far"])
def test_a_faulty_function_blames_no_model_and_passes_none(car, result):
    car.install(), car.install(DOUBLE, "shadow", watch=RULE)
    assert drive(car, [1], disagreement=lambda *_: result()) == car.lines("failed") == []
    assert "the disagreement function" in car.warned()["disagreement_not_measured"]
    with pytest.raises(SettingsError, match="a function of two"):
        car.runner(disagreement=0.2)


def test_a_list_of_objects_asks_for_a_function_even_if_both_are_empty(car):
    graph = FOUND.replace("AXIS", "n")
    car.install(graph), car.install(graph, "shadow", watch=RULE)
    assert (drive(car, [[0, 0, 0]]), car.lines("disagreement")) == ([], [None])
    assert "no default fits the output found" in car.warned()["disagreement_not_measured"]


def test_rare_failures_with_true_values_are_no_reports_of_the_disagreement(car):
    car.install(ROOT, watch=RULE)
    with car.runner() as model:
        for key, value in enumerate([1, 1, -1]):
            model.predict([value], key=key), model.observe(key, 1)
    assert not any("disagreement" in each for each in car.lines())
    assert "metric_not_reported" not in car.warned()


@pytest.mark.parametrize("batch", ["n", "batch", "1"])
def test_exactly_one_detection_keeps_its_axis_in_both_models(car, batch):
    graph, shapes = FOUND.replace("[n,", f"[{batch},").replace("AXIS", batch), []
    car.install(graph), car.install(graph, "shadow")
    with car.runner(disagreement=lambda _, b: shapes.append(b["found"].shape) or 0) as model:
        found = [model.predict(np.arange(3) < num).outputs for num in range(3)]
    assert [each["found"].shape for each in found] == shapes == [(0,), (1,), (2,)]
    assert {each["same"].shape for each in found} == {(3,)}


def test_a_batch_axis_with_another_name_than_the_inputs_is_still_removed(car):
    car.install(
        """(float[n, 2] x) => (float[rows, 2] y) {
        size = Shape(x) one = Constant<value = int64 {1}>() shape = Mul(size, one)
        ones = ConstantOfShape(shape) y = Cast<to = 1>(ones) }"""
    )
    assert car.runner().predict([1, 2]).outputs["y"].shape == (2,)


@pytest.mark.parametrize("hints", [{"metrics": ["iou"]}, {"name": "mask"}])
def test_a_binary_mask_without_an_axis_of_channels_is_compared_by_pixel(hints):
    logits = NOISE[:, 0]
    assert distance(logits, logits + 9, **hints) == pytest.approx(np.mean(logits <= 0))
    assert distance(logits, logits * 9, **hints) == 0


@pytest.mark.parametrize("axes", [(0, 1, 2), (0, 2, 1)])
def test_the_points_of_a_cloud_have_their_classes_on_the_short_axis(axes):
    theirs = (ours := NOISE.reshape(40, 3, 64)).copy()
    theirs[..., :16] *= -1
    assert distance(ours.transpose(axes), theirs.transpose(axes), ["miou"]) == 0.25


@pytest.mark.parametrize("hints", [{"metrics": ["f1"]}, {"name": "probabilities"}])
def test_independent_probabilities_are_compared_label_by_label(hints):
    ours = [[0.9, 0.8, 0.1]] * 4
    assert distance(ours, [[0.9, 0.1, 0.1]] + [[0.8, 0.9, 0.2]] * 3, **hints) == 0.25
