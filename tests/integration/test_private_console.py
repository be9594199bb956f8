"""A private job's status and form."""

import pytest

from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens import job_form, jobs
from hetertrain_cloud.console.specification import Form
from tests.integration.test_private_jobs_api import OPTIONS, create
from tests.integration.test_private_jobs_api import bench as bench
from tests.simulation.private_world import JOB, World
from tests.unit.test_console_figures import printed as printed


@pytest.mark.parametrize(("epsilon", "spent"), [(4, "2.1"), (None, "unbounded")])
def test_a_jobs_status_says_what_it_has_spent(bench, tmp_path, printed, epsilon, spent):
    client, world = bench.client(), World(tmp_path / "world", epsilon=epsilon)
    assert create(client, JOB, epsilon=epsilon).json()["privacy"] is None
    world.start(bench.plane.jobs_directory / JOB).online(4)
    world.until(lambda: world.version == 1)
    world.stop()

    job = client.get(f"/api/v1/jobs/{JOB}").json()
    assert job["privacy"] == client.get(f"/api/v1/jobs/{JOB}/versions/1").json()["privacy"]
    assert f"ε spent      {spent}" in printed("job status", JOB, job)
    name, value, note = jobs.figures(job)[1]
    assert (name, value.startswith(spent), "trustee" in note) == ("Epsilon spent", True, True)


@pytest.mark.parametrize(
    ("privacy", "fields"),
    [
        ({"epsilon": 500, "reports": 0}, {"privacy.epsilon", "privacy.reports"}),
        ({"key_holder": "nobody"}, {"privacy.key_holder"}),
        ({"noise": "correlated"}, {"privacy"}),
    ],
)
def test_the_form_shows_a_refusal_at_the_field_that_it_is_about(bench, privacy, fields):
    said = create(bench.client(), **privacy).json()
    errors = tuple((each["where"], each["message"]) for each in said.get("errors", ()))
    problem = ProblemAnswer(422, said["code"], said["detail"], errors)
    assert job_form.errors_of(problem, Form(OPTIONS, {})).keys() == fields
