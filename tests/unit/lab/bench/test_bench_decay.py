"""The part of ``bench month`` that measures the alert of a decay."""

import math

from hetertrain.ota import field_error
from hetertrain_lab.bench.learning import decay


def test_a_calm_fleet_raises_no_alert_and_a_decayed_one_does():
    found = decay.measure(1, None, 3, 20)
    assert (found["false_alerts"], found["unnamed_sensors"]) == (0, 0)
    assert found["alert_days"] <= 4
    assert found["clear_days_max"] <= 10


def test_an_alert_that_never_comes_is_a_failure(monkeypatch):
    monkeypatch.setattr(field_error, "SURE_ERRORS", math.inf)
    (failure,) = decay.summarise([decay.measure(1, None, 1, 7)])["failures"]
    assert failure["target"] == "alert_days_max"
    assert math.isnan(failure["measured"])
