"""A metric is right, or refuses its input: axes of labels, void labels, and boxes' conventions."""

from math import isnan

import numpy as np
import pytest
from sklearn import metrics as reference

from hetertrain import metrics
from hetertrain._inference.scoring.error_reports import ReportSubject
from hetertrain._inference.scoring.scorer import Scorer
from hetertrain._inference.scoring.scoring import combined
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.evaluation.messages import checked
from hetertrain_core.learning.metrics import Reading, check_metrics

pytestmark = pytest.mark.filterwarnings("error")


def results(values):
    found = (Result(node=f"car-{i}", metrics=check_metrics({"m": v})) for i, v in enumerate(values))
    return {each.node: checked(each) for each in found}


def faults(seed, rows=300, labels=5, skill=2.0):
    """Return scores and targets. Each label has its own rate, skill and offset."""
    rng = np.random.default_rng(seed)
    targets = rng.random((rows, labels)) < np.geomspace(0.4, 0.02, labels)
    signal = skill * np.linspace(1.5, 0.2, labels) * targets - np.linspace(0, 2, labels)
    return (signal + rng.normal(size=targets.shape)).astype(np.float32), targets


def macro_f1(scores, targets):
    return metrics.f1(scores > 0.5, targets, "macro")


@pytest.mark.parametrize("labels", [2, 5, 20])
def test_f1_and_auc_of_several_labels_are_those_of_scikit_learn(labels):
    cars = [faults(seed, rows, labels) for seed, rows in enumerate((2000, 300, 10))]
    scores, targets = map(np.concatenate, zip(*cars, strict=True))
    f1 = reference.f1_score(targets, scores > 0.5, average="macro")
    auc = reference.roc_auc_score(targets, scores)

    for metric, expected, error in ((macro_f1, f1, 1e-9), (metrics.auc, auc, 0.01)):
        batches = [metric(*each) for each in cars]
        summary = summarise(results(batches).values())
        assert (float(sum(batches)), sum(batches).examples) == (pytest.approx(expected), 2310)
        assert summary.metrics["m"] == pytest.approx(expected, abs=error)
        assert (summary.pooled, summary.problems) == ({"m"}, {})
        assert len(batches[0].reading().statistic) <= batches[0].bytes_max
    micro = reference.f1_score(targets, scores > 0.5, average="micro")
    assert float(metrics.f1(scores > 0.5, targets)) == pytest.approx(micro)


def test_a_label_that_never_occurs_scores_as_in_scikit_learn():
    targets = np.array([[1, 0], [0, 0]])
    assert float(metrics.f1(targets, targets, "macro")) == 0.5
    assert isnan(float(metrics.auc(targets, targets)))


@pytest.mark.parametrize("metric", [macro_f1, metrics.auc])
def test_an_unknown_label_leaves_the_example_to_the_other_labels(metric):
    scores, targets = faults(1, labels=2)
    gaps = targets.astype(int)
    gaps[:100, 0] = -1
    one = metrics.auc if metric is metrics.auc else lambda x, y: metrics.f1(x > 0.5, y)
    each = float(one(scores[100:, 0], targets[100:, 0])), float(one(scores[:, 1], targets[:, 1]))
    assert float(metric(scores, gaps)) == pytest.approx(np.mean(each))
    gaps[:, 0] = -1
    summary = summarise(results([metric(scores, gaps), metric(scores, targets)]).values())
    assert (summary.pooled, summary.problems) == ({"m"}, {})


@pytest.mark.parametrize("metric", [macro_f1, metrics.auc])
def test_the_better_model_of_several_labels_wins_though_one_large_car_claims_the_opposite(metric):
    def of(skill, claimed):
        cars = [faults(seed, skill=skill) for seed in range(11)]
        return results(metric(*each) for each in [*cars, faults(99, 30_000, skill=claimed)])

    better, worse, headline = of(3, 0), of(1.5, 9), Headline("m", "max")
    assert (is_better(headline, better, worse), is_better(headline, worse, better)) == (True, False)


@pytest.mark.parametrize("metric", [macro_f1, metrics.auc])
def test_no_damaged_statistic_of_labels_breaks_a_summary(metric):
    rng, reading = np.random.default_rng(0), metric(*faults(0, 60, 2)).reading()
    sound = [Result(node=name, metrics={"m": reading}) for name in "ab"]
    for _ in range(100):
        content = bytearray(reading.statistic)
        content[rng.integers(min(len(content), 40))] = rng.integers(256)
        content = content[: rng.choice([len(content), rng.integers(len(content))])]
        damaged = checked(Result(node="c", metrics={"m": Reading(reading, bytes(content))}))
        assert 0 <= summarise([*sound, damaged]).metrics["m"] <= 1


def test_classes_in_time_and_pixels_of_one_label_are_still_flattened():
    rng = np.random.default_rng(2)
    tags, pixels = rng.integers(4, size=(2, 30, 6)), rng.integers(2, size=(2, 3, 16, 40))
    early = metrics.f1(tags[0] % 2, tags[1] % 2, "macro")
    both = np.concatenate([tags % 2, tags], 1)
    for found, pair in ((early + metrics.f1(*tags, "macro"), both), (None, pixels)):
        expected = reference.f1_score(*pair.reshape(2, -1)[::-1], average="macro")
        assert float(found or metrics.f1(*pair, "macro")) == pytest.approx(expected)
    expected = reference.roc_auc_score(*pixels.reshape(2, -1)[::-1])
    assert float(metrics.auc(*pixels[:, :, None])) == pytest.approx(expected)
    volumes = rng.integers(3, size=(2, 2, 4, 8, 8))
    assert float(metrics.iou(*volumes)) == float(metrics.iou(*volumes.reshape(2, 8, 8, 8)))
    assert float(metrics.iou(*volumes % 2, "binary")) > 0


def test_a_car_with_only_two_of_the_classes_in_time_is_pooled_with_the_others():
    tags = np.random.default_rng(3).integers(4, size=(3, 2, 30, 6))
    tags[1:] %= 2
    tags[:, 1, :10, 4:] = -100
    summary = summarise(results(metrics.f1(*each, "macro") for each in tags).values())
    predicted, true = tags.swapaxes(0, 1).reshape(2, -1)
    expected = reference.f1_score(true[true >= 0], predicted[true >= 0], average="macro")
    assert (summary.metrics["m"], summary.pooled) == (pytest.approx(expected), {"m"})


ONE_HOT = np.eye(2)[np.arange(40) % 2]
CHANNELS = np.eye(3)[np.arange(2 * 8 * 8).reshape(2, 8, 8) % 3]


@pytest.mark.parametrize(
    ("call", "remedy"),
    [
        (lambda: metrics.f1(ONE_HOT, ONE_HOT), "argmax"),
        (lambda: metrics.f1(*np.ones((2, 5, 50, 4)), "macro"), r"\(examples, labels\)"),
        (lambda: metrics.auc(*np.ones((2, 5, 3, 32, 32))), r"\(examples, labels\)"),
        (lambda: metrics.auc(*np.ones((2, 5, 65))), "flatten"),
        (lambda: metrics.iou(CHANNELS, CHANNELS), "argmax"),
        (lambda: metrics.iou(ONE_HOT, ONE_HOT) + metrics.iou(*[ONE_HOT[:3]] * 2), "argmax"),
        (lambda: metrics.iou(*[faults(0)[1]] * 2), r"outputs\[:, n\]"),
        (lambda: metrics.iou(*[np.moveaxis(CHANNELS, -1, 1)] * 2), "argmax"),
        (lambda: metrics.iou(*[np.moveaxis(CHANNELS, -1, 1)] * 2, "binary"), "argmax"),
    ],
)
def test_an_ambiguous_axis_is_refused(call, remedy):
    with pytest.raises(TrainError, match=remedy):
        check_metrics({"m": call()})


def lanes(background, lane):
    masks = np.full((3, 20, 20), background)
    masks[:, :, 8:12] = lane
    return masks


NOTHING = np.zeros((3, 20, 20), int)
OF_MASKS = {
    "scores": lambda masks: metrics.iou(np.stack([1 - NOTHING, NOTHING], 1), masks),
    "classes": lambda masks: metrics.iou(NOTHING, masks),
    "binary iou": lambda masks: metrics.iou(NOTHING, masks, "binary"),
    "macro f1": lambda masks: metrics.f1(NOTHING, masks, "macro"),
    "f1": lambda masks: metrics.f1(NOTHING, masks),
    "auc": lambda masks: metrics.auc(NOTHING, masks),
}


@pytest.mark.parametrize("metric", OF_MASKS.values(), ids=OF_MASKS)
@pytest.mark.parametrize("codes", [(0, 255), (-1, 1)])
def test_a_void_label_may_not_swallow_one_of_two_classes(metric, codes):
    doubtful, sound = metric(lanes(*codes)), metric(lanes(0, 1))
    with pytest.raises(TrainError, match="targets > 0"):
        float(doubtful + doubtful)
    without = metric(np.where(np.isin(lanes(*codes), (-1, 255)), -100, lanes(*codes)))
    assert float(doubtful + sound) == float(without + sound)
    float(without)


def scorer(function, warnings):
    made = Scorer(function, lambda code, *_: warnings.append(code), is_driven=False)
    subject = ReportSubject("digest", "", ("accuracy",), 1)
    return lambda output, truth: made.score({"output": output}, truth, subject, "digest")


@pytest.mark.parametrize("output", [np.zeros((20, 20), np.float32), np.zeros((2, 20, 20))])
def test_a_runner_reports_no_accuracy_until_a_second_class_has_shown_that_255_is_void(output):
    score = scorer(None, warnings := [])
    doubtful = score(output, lanes(0, 255)[0])
    assert (doubtful.score, doubtful.is_excused, warnings) == (None, True, ["void_ambiguous"])
    assert score(output, lanes(0, 1)[0]).score["accuracy"] == 0.8
    assert score(output, lanes(0, 255)[0]).score["accuracy"] == 1


def test_a_runner_judges_the_labels_of_a_report_and_not_of_one_frame():
    score = scorer(lambda outputs, truth: {"iou": metrics.iou(outputs["output"], truth)}, [])
    scores = [score(NOTHING, lanes(0, lane)).score for lane in (255, 1)]
    assert combined(scores) == {"iou": pytest.approx(4 / 9)}
    with pytest.raises(TrainError, match="targets > 0"):
        combined(scores[:1])


SIZE = np.tile([1280.0, 720.0], 2)
CONVENTIONS = {
    "sizes": lambda b: np.hstack([b[:, :2], b[:, 2:] - b[:, :2]]),
    "centres": lambda b: np.hstack([(b[:, :2] + b[:, 2:]) / 2, b[:, 2:] - b[:, :2]]),
    "rows first": lambda b: b[:, [1, 0, 3, 2]],
    "both x first": lambda b: b[:, [0, 2, 1, 3]],
    "shares": lambda b: b / SIZE,
    "resized": lambda b: b / SIZE * 640,
    "centres in shares": lambda b: CONVENTIONS["centres"](b / SIZE),
}


def frames(seed, num=30, objects=4, noise=0.08, recall=0.6):
    """Return a fair detector's boxes, and the true ones."""
    rng = np.random.default_rng(seed)

    def draw():
        corner = rng.uniform(0, 0.8, (num, objects, 2))
        return np.dstack([corner, corner + rng.uniform(0.03, 0.2, corner.shape)]) * SIZE

    true = draw()
    near = true + noise * np.tile(true[..., 2:] - true[..., :2], 2) * rng.normal(size=true.shape)
    return np.where(rng.random((num, objects, 1)) < recall, near, draw()), true


def mean_ap(found, true):
    return sum(
        metrics.mean_average_precision(
            {"boxes": ours, "labels": [1] * len(ours), "scores": [0.5] * len(ours)},
            {"boxes": theirs, "labels": [1] * len(theirs)},
        )
        for ours, theirs in zip(found, true, strict=True)
    )


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("convert", CONVENTIONS.values(), ids=CONVENTIONS)
@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("made", [{}, {"num": 1, "objects": 5, "noise": 0, "recall": 1}])
def test_boxes_in_another_convention_or_scale_are_refused(convert, side, made):
    pair = list(frames(3, **made))
    assert float(mean_ap(*pair)) > 0.1
    pair[side] = list(map(convert, pair[side]))
    with pytest.raises(TrainError, match="x1, y1, x2 and y2"):
        float(mean_ap(*pair))


@pytest.mark.parametrize("name", ["sizes", "centres", "centres in shares"])
def test_boxes_that_are_no_corners_are_refused_though_both_sides_agree(name):
    pair = [list(map(CONVENTIONS[name], side)) for side in frames(4)]
    with pytest.raises(TrainError, match="no corners"):
        float(mean_ap(*pair))


@pytest.mark.slow
def test_a_poor_detector_and_a_damaged_annotation_are_not_refused():
    rng = np.random.default_rng(5)
    for seed in range(20):
        chance, true = frames(seed, recall=0)
        ahead = np.array([600, 300, 700, 400]) + rng.normal(0, 8, (30, 1, 4))
        half_learnt = np.broadcast_to(ahead.mean(0) * rng.uniform(0.01, 0.7), ahead.shape)
        for pair in (chance, true), (rng.normal(size=true.shape), true), (half_learnt, ahead):
            assert float(mean_ap(*pair)) < 0.05
    found, true = frames(6)
    assert float(mean_ap(found / SIZE, true / SIZE)) == float(mean_ap(found, true))
    true[:5, 0] = true[:5, 0, ::-1]
    assert float(mean_ap(found, true)) > 0.1


def test_boxes_that_rounding_has_made_flat_are_objects_but_padding_is_not():
    found, true = frames(7)
    true[:, 0, 2] = true[:, 0, 0]
    assert float(mean_ap(found, true)) > 0.1
    true[:, 0] = 0
    with pytest.raises(TrainError, match="padding"):
        float(mean_ap(found, true))
