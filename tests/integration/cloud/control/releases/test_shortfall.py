"""A production error far above the held-out error raises an alert, with or without a rule."""

from math import nan
from types import SimpleNamespace

import pytest

from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.operations.forgetting import erase_mentions
from hetertrain_cloud.control.releases.shortfall import find_shortfall
from hetertrain_core.releases.canary.production_error import Window
from tests.support.cloud.console import visit
from tests.support.cloud.rollouts import ORIGIN, Cloud

pytestmark = pytest.mark.usefixtures("route")


def origin(metric, value, direction="min"):
    return ORIGIN.changed(
        metrics={metric: value}, headline={"name": metric, "direction": direction}
    )


@pytest.mark.parametrize(
    ("metric", "direction", "held_out", "value", "num", "is_found"),
    [
        ("mae", "min", 1.0, 14.0, 100, True),
        ("mae", "min", 1.0, nan, 100, True),
        ("mae", "min", 1.0, 9e9, 1, False),
        ("mae", "min", 1.0, 2.0, 300, False),
        ("accuracy", "max", 0.95, 0.8, 100, True),
        ("accuracy", "max", 0.7, 0.5, 100, True),
        ("accuracy", "max", 95.0, 60.0, 100, True),
        ("accuracy", "max", 1.0, 0.98, 300, False),
        ("r2", "max", 0.9, -3.0, 100, True),
        ("reward", "max", -1.0, -9.0, 100, True),
        ("reward", "max", 10.0, 90.0, 300, False),
    ],
)
def test_a_part_of_300_vehicles_is_enough(metric, direction, held_out, value, num, is_found):
    windows = {f"car-{i}": Window(1, value if i < num else held_out, 0, None) for i in range(300)}
    found = find_shortfall(origin(metric, held_out, direction), (metric, ""), windows, {}, 300)
    assert (found and found.vehicles) == (num if is_found else None)


@pytest.mark.parametrize(
    ("metric", "value", "num", "is_found"),
    [("val_MSE", 5, 3, False), ("mse", 25, 3, True), ("mse", 5, 30, True), ("rmse", 5, 3, True)],
)
def test_a_squared_error_may_differ_more_among_few_vehicles(metric, value, num, is_found):
    windows = {f"car-{i}": Window(1, 1 if i % 3 else value, 0, None) for i in range(num)}
    assert bool(find_shortfall(origin(metric, 1.0), (metric, ""), windows, {}, num)) == is_found


def test_the_headline_is_judged_although_the_window_is_of_another_metric():
    records = {"a": SimpleNamespace(metrics={"latency": 1.0, "mae": 9.0}, reports=50)}
    assert find_shortfall(origin("mae", 1.0), ("latency", ""), {}, records, 1).worst == {"a": 9.0}


@pytest.mark.parametrize(("alarms", "is_found"), [(0.0, False), (0.5, True)])
def test_a_detector_without_events_is_judged_by_its_counts(alarms, is_found):
    counts = {"true_positives": 0.0, "false_positives": alarms, "false_negatives": 0.0}
    records = {"a": SimpleNamespace(metrics={"f1": 0.0} | counts, reports=500)}
    assert bool(find_shortfall(origin("f1", 0.9, "max"), ("f1", ""), {}, records, 1)) == is_found


def test_the_alert_needs_no_rule_outlasts_a_restart_and_clears(bench):
    def report(number, *errors):
        bench.clock.move(hours=1)
        for car, error in enumerate(errors):
            recent = Window(number, error, 0.1, None).to_bytes()
            cloud.say(1, car, is_good=True, metrics={"mae": error}, recent=recent)
        return cloud.alerts()

    cloud = Cloud(bench, 3)
    cloud.release(watch="")
    with bench.plane.change("test") as change:
        change.find(Release, "slope-1").origin = origin("mae", 0.77)
    report(1, 0.8, 29.0, 0.9)
    cloud.restart()
    text = "mae is far worse than the held-out 0.7700 on 1 of 3 reporting vehicles: car-1 (29)"
    assert text in cloud.alerts()["release_underperforms"]
    page = visit(bench, ONE, name="slope-1")
    assert text in page
    assert "Coverage: unknown" in page
    with bench.plane.change("test") as change:
        erase_mentions(change.transaction, "car-1")
        assert "car-1" not in str(change.find(Release, "slope-1").field)
    assert report(2, 0.8, 1.0, 0.9) == {}
