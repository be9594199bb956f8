"""IoU and mAP over a fleet, against plain implementations on all frames together."""

import tracemalloc
from dataclasses import replace
from enum import Enum
from math import isfinite, isnan, nan

import numpy as np
import pytest
import torch
from sklearn import metrics as reference

from hetertrain import metrics
from hetertrain._inference.scoring.scoring import combined
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.comparison import gain_over, is_better
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    choose_headline,
    summarise,
)
from hetertrain_core.evaluation.messages import StatisticsWanted, checked
from hetertrain_core.evaluation.outliers import compare
from hetertrain_core.evaluation.pooling import Kind, Statistic
from hetertrain_core.learning.metrics import Reading, check_metrics
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_lab.reports.report import evaluation_warnings
from tests.support.builders import make_state
from tests.support.detections import SCALES, car, exact_map, joined, results

pytestmark = pytest.mark.filterwarnings("error")
mean_ap, MAP = metrics.mean_average_precision, Headline("map", "max")
BOX, ELSEWHERE = [0, 0, 10, 10], [50, 50, 60, 60]
TRUE = {"boxes": [BOX], "labels": [1]}
FOUND, EMPTY = TRUE | {"scores": [0.5]}, {"boxes": [], "labels": [], "scores": []}


def fleet(name, values):
    found = (
        Result(node=f"car-{i}", metrics=check_metrics({name: v})) for i, v in enumerate(values)
    )
    return summarise(map(checked, found))


def masks(seed, void=255):
    """Return logits and masks, with some of six classes and many void pixels."""
    rng = np.random.default_rng(seed)
    true = rng.choice(6, (2 + seed, 9, 7), p=rng.dirichlet([0.3] * 6))
    logits = rng.normal(size=(len(true), 6, 9, 7)) + 2 * np.eye(6)[true].transpose(0, 3, 1, 2)
    return logits, np.where(rng.random(true.shape) < 0.3, void, true)


@pytest.mark.parametrize("void", [255, -1, -100])
def test_iou_and_f1_are_those_of_all_pixels_that_are_not_void(void):
    cars = [masks(seed, void) for seed in range(4)]
    logits, true = map(np.concatenate, zip(*cars, strict=True))
    pair = true[true != void], logits.argmax(1)[true != void]

    iou = fleet("m", [metrics.iou(*each) for each in cars])
    f1 = fleet("m", [metrics.f1(x.argmax(1), y, "macro") for x, y in cars])

    assert iou.metrics["m"] == pytest.approx(reference.jaccard_score(*pair, average="macro"))
    assert f1.metrics["m"] == pytest.approx(reference.f1_score(*pair, average="macro"))
    assert iou.pooled == f1.pooled == {"m"}
    of_one = reference.jaccard_score(*pair, average=None)[1]
    assert float(metrics.iou(logits, true, "binary")) == pytest.approx(of_one)


@pytest.mark.parametrize("metric", [metrics.f1, metrics.auc])
def test_a_binary_metric_leaves_void_out_but_refuses_minus_one_as_the_negative_class(metric):
    found = metric([0, 1, 1, 0, 1], [0, 1, 255, -1, -100])
    assert (float(found), found.examples) == (1, 2)
    with pytest.raises(TrainError, match="targets > 0"):
        float(metric([0, 1], [-1, 1]))


def test_255_is_a_class_of_a_model_that_has_it():
    for metric in (metrics.iou, lambda *pair: metrics.f1(*pair, "macro")):
        assert float(metric([0, 0], [0, 255])) == 1
        assert float(metric([0, 0], [0, 255]) + metric([255], [255])) < 1
    assert float(metrics.iou(np.eye(256)[[0, 0]], [0, 255])) == 0.25
    assert float(metrics.iou(np.eye(255)[[254, 254]], [254, 255])) == 1
    assert float(mean_ap(FOUND, {"boxes": [BOX] * 3, "labels": [1, 255, -1]})) == 1


def test_iou_takes_the_usual_layouts_and_types():
    logits, true = masks(1)
    forms = [
        (torch.tensor(logits, requires_grad=True), torch.tensor(true, dtype=torch.uint8)),
        (logits.transpose(0, 2, 3, 1), true),
        (logits, true[:, None].astype(np.float32)),
        (logits.argmax(1).tolist(), true.tolist()),
        (list(logits), list(true)),
    ]
    found = [metrics.iou(*each) for each in forms]
    assert {(float(each), each.examples) for each in found} == {(float(found[0]), 3)}


def test_iou_needs_little_memory_and_counts_beyond_32_bits():
    logits, true = np.zeros((2, 4, 700, 700), np.float32), np.zeros((2, 700, 700), np.uint8)
    tracemalloc.start()
    total, peak = metrics.iou(logits, true), tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    for _ in range(16):
        total += total
    assert peak < 3 * true.size
    assert Statistic.from_bytes(total.reading().statistic).numbers[0] == true.size << 16


def test_a_bad_prediction_costs_the_value_and_a_rare_bad_target_only_itself():
    pixels, frames = metrics.iou([1] * 20, [1] * 20), mean_ap([FOUND] * 20, [TRUE] * 20)
    bad = {"boxes": [[nan] * 4]}
    assert (
        float(pixels + metrics.iou([0], [nan])) == float(frames + mean_ap(FOUND, TRUE | bad)) == 1
    )
    assert isnan((pixels + metrics.iou([[nan, 0]], [1])).reading())
    assert isnan((frames + mean_ap(FOUND | bad, TRUE)).reading())


def test_coco_map_is_the_mean_over_ten_thresholds():
    frames = car(0, 12, classes=3)
    expected = np.mean([exact_map(*frames, each / 100) for each in range(50, 100, 5)])
    assert float(mean_ap(*frames)) == pytest.approx(expected, abs=0.002)


def test_detections_in_a_crowd_and_beyond_the_best_hundred_do_not_count():
    found = {"boxes": [ELSEWHERE, BOX], "labels": [1, 1], "scores": [0.9, 0.5]}
    crowd = {"boxes": [BOX, [40, 40, 99, 99]], "labels": [1, 1], "iscrowd": [0, 1]}
    assert fleet("m", [mean_ap(found, crowd)] * 2).metrics == {"m": 1}
    many = {"boxes": [ELSEWHERE] * 100 + [BOX], "labels": [1] * 101, "scores": -np.arange(101)}
    assert float(mean_ap(many, TRUE)) == 0


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize(("cars", "frames", "skill"), [(3, 80, 0.5), (4, 80, 4), (100, 2, 2)])
def test_the_fleets_map_is_that_of_all_frames(cars, frames, skill, scale):
    made = {"skill": skill, "scale": scale, "false": 40}
    found = [car(seed, frames, objects=12 * (seed % 4 < 3), **made) for seed in range(cars)]

    half, whole = (summarise(results(found, each).values()) for each in (0.5, None))

    assert half.metrics["map"] == pytest.approx(exact_map(*joined(found), 0.5), abs=0.01)
    assert whole.metrics["map"] == pytest.approx(float(mean_ap(*joined(found))), abs=0.01)
    assert (whole.pooled, whole.problems, whole.figures["map"].dominant) == ({"map"}, {}, "")


def test_false_detections_count_on_a_car_without_objects():
    alarm = FOUND | {"scores": [0.9]}
    summary = fleet("map", [mean_ap(FOUND, TRUE), mean_ap(alarm, EMPTY), mean_ap(EMPTY, EMPTY)])
    assert (summary.metrics, summary.problems) == ({"map": 0.5}, {})


@pytest.mark.slow
def test_batches_of_detections_add_up_in_bounded_memory():
    batches = [car(seed, 30, false=90) for seed in range(30)]
    total = sum(mean_ap(*each, 0.5) for each in batches)
    assert float(total) == pytest.approx(float(mean_ap(*joined(batches), 0.5)), abs=0.001)
    assert total.examples == 900
    assert sum(each.nbytes + 256 for each in total._batches) < 1 << 21  # With each array's header.


def test_both_maps_and_an_iou_fit_one_evaluation_and_need_no_direction():
    frames = car(0, 60, false=60)
    found = {"map": mean_ap(*frames), "map_50": mean_ap(*frames, 0.5), "iou": metrics.iou([9], [9])}
    readings = check_metrics(found)
    assert all(len(readings[name].statistic) <= each.bytes_max for name, each in found.items())
    for name in found:
        assert choose_headline([Result(node="a", metrics=readings)], name) == Headline(name, "max")


@pytest.mark.slow
def test_too_many_classes_for_the_statistics_give_the_plain_value():
    found = mean_ap(*car(0, 30, classes=4000, false=90))
    assert (type(found.reading()), found.reading()) == (float, float(found))


@pytest.mark.slow
def test_the_better_detector_wins_though_one_car_claims_the_opposite():
    def of(skill, claimed):
        made = {"classes": 3, "model": int(skill)}
        cars = [car(seed, 10, skill=skill, objects=6 * (seed > 1), **made) for seed in range(11)]
        return results([*cars, car(99, 10, skill=claimed, objects=300, **made)])

    better, worse = of(3, 0), of(1.5, 9)

    assert (is_better(MAP, better, worse), is_better(MAP, worse, better)) == (True, False)
    assert gain_over(MAP, better, worse).reaches(0.03)


def test_a_few_objects_count_fully_though_one_car_has_most_of_them():
    def of(*hits):
        cars = zip(hits, (12, 2, 2), strict=True)
        return results([([FOUND] * n + [EMPTY] * (size - n), [TRUE] * size) for n, size in cars])

    assert is_better(MAP, of(10, 1, 1), of(4, 2, 2))


@pytest.mark.slow
def test_one_object_that_completes_the_recall_does_not_outweigh_ten_false_detections():
    def of(num_false, last):
        found = [FOUND] * 100 + [FOUND | {"scores": [0.9]}] * num_false
        usual = found, [TRUE] * 100 + [EMPTY] * num_false
        return results([usual] * 10 + [([last], [TRUE])], 0.5)

    assert is_better(MAP, of(20, EMPTY), of(21, FOUND))


def test_a_car_that_misses_its_only_object_is_no_outlier():
    found = results([([FOUND] * 30, [TRUE] * 30)] * 3 + [([EMPTY], [TRUE])])
    assert not any(each.differs for each in compare(MAP, found.values()).values())


def test_a_runners_report_has_the_metric_of_all_its_frames():
    scores = [{"map": mean_ap(*each)} for each in ((FOUND, TRUE), (FOUND | {"scores": [1]}, EMPTY))]
    assert combined(scores) == {"map": 0.5}


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: metrics.iou(np.ones((2, 3, 4)), np.ones((2, 5))), "frames, classes"),
        (lambda: metrics.iou([0.7], [1]), "scores > 0.5"),
        (lambda: metrics.iou([[1, 0]], [2]), "label 255"),
        (lambda: metrics.iou([1], [-2]), "0 to 255"),
        (lambda: mean_ap(TRUE, FOUND), "and then targets"),
        (lambda: mean_ap([FOUND], []), "1 frames"),
        (lambda: mean_ap(FOUND | {"labels": [1, 2]}, TRUE), "shape"),
        (lambda: mean_ap(FOUND | {"labels": [0.5]}, TRUE), "labels from 0"),
        (lambda: mean_ap(FOUND, TRUE, 50), "such as 0.5"),
        (lambda: mean_ap(FOUND, TRUE) + mean_ap(FOUND, TRUE, 0.5), "same metric"),
    ],
)
def test_a_wrong_use_is_refused_with_its_cause(call, text):
    with pytest.raises(TrainError, match=text):
        call()


@pytest.mark.slow
def test_no_damaged_statistic_breaks_a_summary():
    rng = np.random.default_rng(0)
    for metric in (mean_ap(*car(0, 2, classes=2, false=2), 0.5), metrics.iou(*masks(0))):
        reading = metric.reading()
        sound = [Result(node=name, metrics={"m": reading}) for name in "ab"]
        for _ in range(300):
            content = bytearray(reading.statistic)
            content[rng.integers(len(content))] = rng.integers(256)
            damaged = Result(node="c", metrics={"m": Reading(reading, bytes(content))})
            assert isfinite(summarise([*sound, damaged]).metrics["m"])


@pytest.mark.parametrize(
    ("answer", "names"),
    [(StatisticsWanted(), {"f1"}), (StatisticsWanted(kind_max=max(Kind)), {"f1", "map"})],
)
def test_an_aggregator_gets_only_the_statistics_that_it_knows(answer, names):
    client, found = EvaluationClient(), {"f1": metrics.f1([1], [1]), "map": mean_ap(FOUND, TRUE)}
    client.deliver(Result(node="car", metrics=check_metrics(found)))
    client.handle(answer, 0)
    (report,) = client.due(make_state("car"), next(iter(TIERS.values())), None, 0)
    report = unpack(pack(report))
    assert (set(report.statistics[0]), report.results[0].metrics["map"]) == (names, 1)


@pytest.mark.parametrize("name", ["map", "map_50", "val/mAP@0.5", "valMap", "mar_100", "AP50"])
def test_the_placeholder_for_no_objects_is_never_averaged(name):
    summary = fleet(name, [0.25, -1, 0.75])
    assert (summary.metrics, summary.problems) == ({name: 0.5}, {"car-1": f"no objects for {name}"})
    assert summary.non_finite == ()


@pytest.mark.parametrize("name", ["r2", "reward", "giou", "neg_map", "heat_map_corr", "margin"])
def test_another_metric_may_be_minus_one(name):
    assert fleet(name, [0, -1]).metrics == {name: -0.5}


@pytest.mark.parametrize(
    ("name", "ours"), [("map_50", mean_ap(FOUND, TRUE)), ("val_mIoU", metrics.iou([1], [1]))]
)
def test_only_a_plain_map_or_iou_gets_a_pointer_to_the_pooled_one(name, ours):
    plain, headline = fleet(name, [0.2, 0.3]), Headline(name, "max")
    (text,) = evaluation_warnings(headline, plain, {})
    assert "hetertrain.metrics." + ("iou" if "IoU" in name else "mean_average_precision") in text
    others = fleet(name, [ours] * 2), fleet("iou_loss", [1, 2]), fleet("depth_map_mae", [1, 2])
    for summary in (*others, replace(plain, answered=1)):
        assert evaluation_warnings(headline, summary, {}) == []


def test_a_dict_with_a_batch_axis_keeps_its_frames_apart():
    boxes, labels = torch.tensor([[[0.0, 0, 9, 9]], [[20, 20, 29, 29]]]), torch.ones(2, 1)
    found = {"boxes": boxes.flip(0), "scores": torch.ones(2, 1), "labels": labels}
    exchanged = metrics.mean_average_precision(found, {"boxes": boxes, "labels": labels})
    assert (float(exchanged), exchanged.examples) == (0, 2)
    listed = [{"boxes": each, "labels": [1]} for each in boxes.flip(0)]
    assert float(metrics.mean_average_precision(found, listed)) == 1
    with pytest.raises(TrainError, match="boxes of the shape"):
        metrics.mean_average_precision([found], listed[:1])


def test_boxes_that_declare_another_format_are_refused():
    def target(name):
        (boxes := torch.tensor([[5.0, 5, 9, 9]])).format = Enum("Format", [name])[name]
        return {"boxes": boxes, "labels": [1]}

    found = target("XYXY") | {"scores": [1]}
    assert float(metrics.mean_average_precision(found, target("XYXY"))) == 1
    with pytest.raises(TrainError, match="XYXY"):
        metrics.mean_average_precision(found, target("XYWH"))
