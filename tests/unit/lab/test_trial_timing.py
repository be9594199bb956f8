"""How ``try`` measures a step, and what it simulates as a result."""

from __future__ import annotations

import pytest

from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.timing import plan_timing, time_step


@pytest.mark.parametrize(
    ("times", "seconds", "count"),
    [([60, 60, 10, 90, 10, 10], 10, 5), ([5, 5] + [0.001] * 99, 0.001, 17), ([], 0, 0)],
)
def test_timing_is_bounded_and_ignores_warm_up_outliers_and_errors(times, seconds, count) -> None:
    done = []
    found = time_step(lambda: done.append(times[len(done)]), lambda: sum(done))
    assert (found, len(done)) == (pytest.approx(seconds), count)


@pytest.mark.parametrize(
    ("measured", "given", "expected"),
    [
        (0.0, {}, (0.02, 1500, "slowed")),
        (0.0003, {}, (0.02, 1500, "slowed")),
        (0.0003, {"steps": 5}, (0.1, 5, "slowed")),
        (0.0003, {"days": 2}, (0.2, None, "slowed")),
        (0.04, {"steps": 1000}, (0.05, 1000, "measured")),
        (0.06, {"steps": 1000}, (0.05, 1000, "measured")),
        (0.005, {}, (0.005, 1500, "measured")),
        (11.0, {}, (10, 50, "measured")),
        (0.001, {"step_seconds": 0.001}, (0.001, 7500, "given")),
        (0.001, {"step_seconds": 10}, (10, 360, "given")),
        (None, {"step_seconds": 0.0123, "days": 2}, (0.0123, None, "given")),
    ],
)
def test_a_trial_spans_many_updates_at_a_bounded_cost(measured, given, expected) -> None:
    timing = plan_timing(TrialSettings(task="", **given), 8, lambda: measured)
    assert (timing.step_seconds, timing.steps, timing.basis) == expected
    assert ("is slowed because" in timing.text) == (timing.basis == "slowed")
