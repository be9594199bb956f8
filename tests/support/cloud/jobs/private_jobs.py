"""A control plane that accepts private jobs."""

import pytest

from hetertrain_cloud.console.widgets import specification as form
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.schemas.job_specification import JobSpecification
from tests.support.cloud.control import control_plane

TASK = "hetertrain_lab.driving:DrivingTask"
OPTIONS = form.options_of(JobSpecification.model_json_schema())


@pytest.fixture
def bench(tmp_path):
    with control_plane(tmp_path) as bench:
        bench.plane.key_holders = KeyHolders(None, tmp_path)
        yield bench


def create(client, name="co2", **privacy):
    body = {"name": name, "specification": {"task": TASK, "privacy": privacy}}
    return client.post("/api/v1/jobs", json=body)
