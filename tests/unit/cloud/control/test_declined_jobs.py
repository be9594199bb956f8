"""A vehicle's page advises the setting that really keeps it from a job."""

import pytest

from hetertrain_cloud.control.findings.diagnosis import explain
from hetertrain_core.base.reasons import refusal_in
from hetertrain_core.protocol.messages import WantedJob
from hetertrain_core.protocol.topics import NO_JOB
from hetertrain_vehicle.releases.assignment import job_refusal
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.builders import make_state
from tests.support.cloud.diagnosis import case


@pytest.mark.parametrize(
    ("owner", "job", "remedy"),
    [
        ({}, {"package": "a" * 64}, "hetertrain publisher fingerprint"),
        ({"accept_jobs": ("other",)}, {}, "accept_jobs"),
        ({"key_holder_fingerprint": "a" * 64}, {}, "if its owner intends this"),
        ({}, {"task": ""}, "hetertrain.join"),
        ({}, {"needs": ("cores >= 9999",)}, "change what the job needs"),
        ({}, {"task": "os:Fuel"}, "vehicle doctor"),
        ({}, {}, "install what is missing"),
    ],
)
def test_the_advice_fits_the_reason_for_declining(tmp_path, owner, job, remedy):
    settings = VehicleSettings(node="car-1", state_directory=tmp_path, **owner)
    why = job_refusal(settings, WantedJob(**{"job": "fleet", "task": "not_installed:Fuel"} | job))
    said = {"refused_jobs": {"fleet": why}, "refusals": {"fleet": refusal_in(why)}}

    checks = explain(case(make_state("car-1", job=NO_JOB, **said))).checks

    (advice,) = (check.advice for check in checks if check.state == "failing")
    assert remedy in advice
    assert ("accept_jobs" in advice) == (remedy == "accept_jobs")
