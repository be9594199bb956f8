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
        ({"outliers": "alert"}, "", "alert"),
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


def test_a_program_that_turns_evaluation_on_gets_the_default_too(tmp_path):
    with control_plane(tmp_path) as bench:
        client = bench.client()
        job = client.post("/api/v1/jobs", json={"name": "fleet", "specification": {"task": TASK}})

        wanted = job.json()["specification"] | {"evaluate_on_nodes": True}
        changed = client.put("/api/v1/jobs/fleet", json=wanted, headers={"If-Match": "*"})

        assert changed.json()["specification"]["outliers"] == "suspend"
