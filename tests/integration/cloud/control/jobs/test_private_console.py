"""A private job's status and form."""

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.client import ProblemAnswer
from hetertrain_cloud.console.screens import job_form, jobs, queries
from hetertrain_cloud.console.screens.job import SCREEN
from hetertrain_cloud.console.widgets.specification import JobFormFields
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.queries import QuestionShown
from hetertrain_core.base.text import delta_text
from tests.support.cloud.console import visit
from tests.support.cloud.control import enrol
from tests.support.cloud.jobs.private_jobs import OPTIONS, TASK, create
from tests.support.cloud.jobs.private_jobs import bench as bench
from tests.support.cloud.printing import printed as printed
from tests.support.privacy.diagnosis import private
from tests.support.simulation.private_world import JOB, World

pytestmark = [pytest.mark.slow, pytest.mark.forks_tasks]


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
    name, value, note = jobs.figures(parse(JobShown, job))[1]
    assert "has no per-vehicle results" in visit(bench, SCREEN, name=job["name"])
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
    assert job_form.errors_of(problem, JobFormFields(OPTIONS, {})).keys() == fields


def test_a_private_job_that_has_ended_is_not_offered_a_start(bench, tmp_path, printed):
    client, path = bench.client(), f"/api/v1/jobs/{JOB}"
    assert "start" in jobs.actions_of(parse(JobShown, create(client, JOB, epsilon=4).json()))
    with bench.plane.change("test") as change:
        row = change.find(Job, JOB)
        row.wanted, row.state = "running", "completed"
    assert jobs.actions_of(parse(JobShown, client.get(path).json())) == ("delete",)

    world = World(tmp_path / "world", epsilon=4)
    world.start(bench.plane.jobs_directory / JOB).online(5)
    world.finish()
    world.stop()
    with bench.plane.change("test") as change:
        row = change.find(Job, JOB)
        row.wanted = row.state = "stopped"
    job = client.get(path).json()
    assert jobs.actions_of(parse(JobShown, job)) == ("delete",)
    assert "needs another job" in (text := printed("job status", JOB, job))
    assert "start" not in text


def test_job_create_counts_the_vehicles_that_cannot_afford_it_also_parked_ones(bench):
    client, left = bench.client(), {"rich": 4.0, "poor": 3.9, "parked": 0.0, "unlimited": None}
    enrol(bench, client, list(left), labels={"kind": "car"})
    enrol(bench, client, ["truck"])
    enrol(bench, client, ["gateway"], role="edge", labels={"kind": "car"})
    for name, epsilon in (left | {"truck": 0.0}).items():
        said = {"epsilon_spent": 2.0, "epsilon_left": epsilon, "is_online": name != "parked"}
        bench.plane.live.see(private(name=name, **said))

    def warnings(name, **privacy):
        job = {"task": TASK, "privacy": privacy, "eligible_labels": {"kind": "car"}}
        made = client.post("/api/v1/jobs", json={"name": name, "specification": job})
        return " ".join(made.json()["warnings"])

    assert "2 of the 4 eligible vehicles have less than ε = 4" in warnings("noise", epsilon=4)
    assert "a version needs 20 vehicles; 4 are eligible" in warnings("small")
    assert "3 of the 4 eligible vehicles have a privacy budget" in warnings("masks")
    live = client.get("/api/v1/nodes/poor").json()["live"]
    assert (live["epsilon_spent"], live["epsilon_left"]) == (2, 3.9)


@pytest.mark.parametrize(("share", "promise"), [(None, "last version"), (0, "only on request")])
def test_a_job_without_a_curve_promises_only_the_evaluation_that_will_come(bench, share, promise):
    job = create(bench.client(), epsilon=4, evaluation_share=share).json()
    assert promise in evaluations.unmeasured(parse(JobShown, job))[1]
    assert "has no per-vehicle results" in visit(bench, SCREEN, name=job["name"])


@pytest.mark.parametrize(
    ("value", "text"), [(1e-6, "10⁻⁶"), (2.5e-10, "2.5×10⁻¹⁰"), (1e-3, "0.001")]
)
def test_delta_has_no_hyphen_at_which_a_line_could_break(value, text):
    assert delta_text(value) == text


@pytest.mark.parametrize("is_swamped", [False, True])
def test_scaling_is_offered_unless_it_would_be_refused(is_swamped):
    figure = {"value": 1.0, "is_swamped": False}
    result = [{"mean": figure, "std": figure | {"is_swamped": is_swamped}}]
    assert queries.can_scale(parse(QuestionShown, {"result": result})) is not is_swamped
