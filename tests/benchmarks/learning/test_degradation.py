"""The part of ``bench month`` that measures the alert of a decay."""

import math

from hetertrain_bench.learning.month import degradation
from hetertrain_core.releases.canary import production_error


def test_a_calm_fleet_raises_no_alert_and_a_decayed_one_does():
    found = degradation.measure(1, None, 3, 20)
    assert (found["false_alerts"], found["unnamed_sensors"]) == (0, 0)
    assert found["alert_days"] <= 4
    assert found["clear_days_max"] <= 10


def test_an_alert_that_never_comes_is_a_failure(monkeypatch):
    monkeypatch.setattr(production_error, "SURE_ERRORS", math.inf)
    (failure,) = degradation.summarise([degradation.measure(1, None, 1, 7)])["failures"]
    assert failure["target"] == "alert_days_max"
    assert math.isnan(failure["measured"])
