"""``--worst``, groups and ``--if-better`` go by the pooled IoU and mAP."""

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain_core.evaluation.evaluation import Headline
from tests.support.cloud.control import JOB, code, enrol
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import PATH, run, weights_only
from tests.support.detections import car

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.slow


def detector(skill):
    """Return four cars' metrics. The last car has met no objects."""
    cars = [car(n, 20, classes=3, objects=6 * (n < 3), skill=skill) for n in range(4)]
    return [metrics.mean_average_precision(*each, 0.5) for each in cars]


def segmenter(skill):
    """Return four cars' metrics. Each car has other classes, and all of the last one's are void."""
    rng, found = np.random.default_rng(0), []
    for n in range(4):
        masks = rng.integers(0, 2 + n, (20, 8, 8))
        predicted = np.where(rng.random(masks.shape) < skill / 5, masks, 0)
        found.append(metrics.iou(predicted, masks if n < 3 else np.full_like(masks, 255)))
    return found


@pytest.fixture(params=[("map", detector), ("miou", segmenter)], ids=["map", "miou"])
def fleet(bench, request):
    name, model = request.param
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    assert client.post("/api/v1/jobs/fleet/start").is_success
    enrol(bench, client, ["car-0", "car-1"], labels={"region": "north"})
    enrol(bench, client, ["car-2", "car-3"], labels={"region": "south"})
    rounds = Rounds(bench, headline=Headline(name, "max"))
    rounds.play(7, {7: model(2)})
    return rounds, name, model


def attempt(rounds, **wanted):
    answer = rounds.bench.client().post(PATH, json={"job": "fleet"} | wanted)
    return "released" if answer.is_success else code(answer)


def test_a_group_has_the_metric_of_its_pooled_frames_and_worst_judges_that(fleet):
    rounds, name, model = fleet
    cars = model(2)
    pooled = [float(sum(cars[:2])), float(sum(cars[2:]))]
    path = "/api/v1/jobs/fleet/versions/7/groups"
    groups = rounds.bench.client().get(path, params={"by": "region"}).json()["items"]
    assert [each["metrics"][name] for each in groups] == pytest.approx(pooled, abs=0.005)
    assert attempt(rounds, worst=f"{name} >= {min(pooled) + 0.01} by region") == "group_too_bad"
    assert attempt(rounds, worst=f"{name} >= {min(pooled) - 0.01} by region") == "released"


@pytest.mark.variations
@pytest.mark.parametrize("labels", [{}, {"region": "north"}, {"region": "south"}], ids=str)
def test_only_a_better_model_succeeds_the_released_one(fleet, labels):
    rounds, _, model = fleet
    rounds.release()
    for version, skill, result in ((8, 1, "not_better"), (9, 2, "not_better"), (10, 4, "released")):
        rounds.play(version, {version: model(skill), 7: model(2)})
        assert attempt(rounds, if_better=0.03, labels=labels) == result
