"""In a terminal, no release reaches vehicles outside its job's labels unless a person agrees."""

import io
import json

import pytest

from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.operator import publishing
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.releases import PATH, create, keep_versions, run, weights_only

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
OUTSIDE = "2 of its 3 vehicles are outside the job's eligible_labels (type=van)"
QUESTION = "Release the model to vehicles outside the job's eligible_labels (type=van)? [y/N]"


@pytest.fixture(autouse=True)
def client(bench):
    """A job for vans, in a fleet with a van in the north and two cars in the south."""
    made, specification = bench.client(), {"eligible_labels": {"type": "van"}}
    job = JOB | {"specification": JOB["specification"] | specification}
    assert made.post("/api/v1/jobs", json=job).is_success
    keep_versions(bench, 3, 7)
    enrol(bench, made, ["van-0"], labels={"type": "van", "region": "north"})
    enrol(bench, made, ["car-0", "car-1"], labels={"type": "car", "region": "south"})
    return made


@pytest.fixture
def typing(run, monkeypatch):
    """Run a command in a terminal, in which a person types an answer."""

    def command(answer, line):
        with monkeypatch.context() as patch:
            patch.setattr("sys.stdin", io.StringIO(answer))
            for stream in ("stdin", "stderr"):
                patch.setattr(f"sys.{stream}.isatty", lambda: True)
            return run(line)

    return command


def states(client):
    return {each["name"]: each["state"] for each in client.get(PATH).json()["items"]}


@pytest.mark.parametrize(
    "flags", ["", "--as fuel", "--share 10%", "--json", "--wait-seconds 900", "--if-better 3%"]
)
@pytest.mark.parametrize("answer", ["\n", ""])
def test_without_a_yes_nothing_is_created(client, typing, flags, answer):
    ran = typing(answer, f"release create fleet {flags}")
    assert (ran.code, ran.out, states(client)) == (11, "", {})
    warning = (
        f"{OUTSIDE}. To reach only the job's vehicles, repeat the command with --eligible-only"
    )
    assert f"{warning}\n{QUESTION}" in ran.err
    assert client.get("/api/v1/jobs/fleet").json()["promoted"] == []


def test_the_remedy_works_after_a_refusal(typing):
    typing("n\n", "release create fleet")
    ran = typing("", "release create fleet --eligible-only --json")
    made = json.loads(ran.out)
    assert (made["name"], made["state"], made["num_vehicles"]) == ("fleet-1", "rolling_out", 1)
    assert "eligible_labels" not in ran.err


def test_a_person_who_agrees_is_asked_and_warned_once(typing):
    ran = typing("y\n", "release create fleet --json")
    assert json.loads(ran.out)["num_vehicles"] == 3
    assert (ran.err.count(OUTSIDE), ran.err.count(QUESTION)) == (1, 1)
    assert ran.err.index(QUESTION) < ran.err.index("is being exported")


def test_a_script_is_warned_and_not_asked(client, run):
    ran = run("release create fleet")
    assert (ran.code, states(client)) == (0, {"fleet-1": "rolling_out"})
    assert f"warning: {OUTSIDE}. To leave them out, roll it back" in ran.err
    assert QUESTION not in ran.err


@pytest.mark.parametrize("label", ["type=van", "region=north"])
def test_nobody_is_asked_if_other_labels_leave_the_outsiders_out(typing, label):
    ran = typing("", f"release create fleet --to label:{label}")
    assert (ran.code, "eligible_labels" in ran.err) == (0, False)


def test_the_remedy_names_a_label_that_contradicts_the_jobs(typing):
    said = typing("\n", "release create fleet --to label:type=car").err
    assert "2 of its 2 vehicles are outside" in said
    assert "with --eligible-only, and without --to label:type=car" in said


def test_a_vehicle_that_enrols_during_the_wait_for_the_job_counts(
    bench, client, typing, monkeypatch
):
    def wait(*_):
        enrol(bench, client, ["car-2"], labels={"region": "north"})

    monkeypatch.setattr(publishing, "_wait_for_end", wait)
    ran = typing("\n", "release create fleet --to label:region=north --wait-seconds 900")
    assert ("1 of its 2 vehicles is outside" in ran.err, states(client)) == (True, {})


@pytest.mark.parametrize(("answer", "state"), [("\n", "unsigned"), ("y\n", "rolling_out")])
def test_signing_later_asks_too(bench, client, typing, answer, state):
    create(client)
    export_next(bench.plane)
    terms = "--job fleet --version 7 --watch '' --reports 20 --no-shadow"
    said = typing(answer, f"release sign fleet-1 {terms}").err
    assert said.index(OUTSIDE) < said.index(QUESTION)
    assert states(client) == {"fleet-1": state}


def test_a_shadow_and_its_promotion_ask_too(bench, client, run, typing):
    run("release create fleet --version 3")
    with bench.plane.database.begin() as transaction:
        transaction.get_one(Release, "fleet-1").state = "complete"
    assert typing("\n", "release create fleet --shadow").code == 11
    assert typing("y\n", "release create fleet --shadow").code == 0
    assert QUESTION in typing("\n", "release promote fleet-2").err
    assert states(client)["fleet-2"] == "shadow"
    assert typing("y\n", "release promote fleet-2").code == 0


@pytest.mark.parametrize("is_deleted", [False, True])
def test_nobody_is_asked_if_the_labels_fit_or_the_job_is_deleted(bench, client, typing, is_deleted):
    create(client, labels={} if is_deleted else {"type": "van"})
    export_next(bench.plane)
    if is_deleted:
        with bench.plane.database.begin() as transaction:
            transaction.delete(transaction.get_one(Job, "fleet"))
    ran = typing("y\n", "release sign fleet-1")
    assert (ran.code, QUESTION in ran.err) == (0, False)
