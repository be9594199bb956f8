"""A job suspends faulty vehicles as soon as its vehicles evaluate, unless it asks for less."""

from contextlib import nullcontext

import pytest

from hetertrain._cli import main
from hetertrain_cloud.operator import calls
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import TASK, control_plane


@pytest.mark.variations
@pytest.mark.parametrize(
    ("created", "changed", "expected"),
    [
        ({"evaluate_on_nodes": True}, "", "suspend"),
        ({}, "", "suspend"),
        ({}, 'outliers = "alert"', "alert"),
        ({"outliers": "ignore"}, "", "ignore"),
        ({"evaluate_on_nodes": True, "outliers": "alert"}, "", "alert"),
    ],
)
def test_a_job_whose_vehicles_evaluate_suspends(tmp_path, monkeypatch, created, changed, expected):
    with control_plane(tmp_path) as bench:
        client = bench.client()
        job = {"name": "fleet", "specification": {"task": TASK} | created}
        assert client.post("/api/v1/jobs", json=job).is_success
        monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(client)))

        (file := tmp_path / "job.toml").write_text(f"evaluate_on_nodes = true\n{changed}")
        assert main(["job", "change", "fleet", str(file)]) == 0

        assert client.get("/api/v1/jobs/fleet").json()["specification"]["outliers"] == expected
