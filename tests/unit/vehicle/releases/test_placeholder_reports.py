"""The -1 that torchmetrics gives for frames without objects never reaches a release's rule."""

import json

from hetertrain._inference.scoring.scoring import combined
from hetertrain_vehicle.releases.report_file import _report


def test_a_runner_leaves_it_out_of_a_report_s_mean():
    scores = [{"map": 0.6, "r2": 0.6}, {"map": -1.0, "r2": -1.0, "map_small": -1.0}]
    assert combined(scores) == {"map": 0.6, "r2": -0.2}


def test_the_agent_leaves_it_out_of_any_application_s_reports_and_pairs():
    metrics = {"map": -1, "r2": -1}
    assert _report(json.dumps({"release": "a", "metrics": metrics}).encode()) == ("a", {"r2": -1})
    pair = {"release": "a", "shadow": "b", "candidate": metrics, "active": metrics}
    assert _report(json.dumps(pair).encode())[-1] == {"r2": (-1, -1)}
