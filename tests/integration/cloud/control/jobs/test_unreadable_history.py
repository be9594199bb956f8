"""A history that cannot be read is named, and is never taken for an empty one."""

import shutil

import psycopg
import pytest
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.console.screens import job
from hetertrain_cloud.control.db.failures import store_unavailable
from hetertrain_cloud.store.history import note_newest
from hetertrain_core.storage.store import FILE
from tests.support.cloud.centre import API
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB
from tests.support.cloud.releases import client, run

__all__ = ["client", "run"]


@pytest.fixture(params=["damaged", "lost", "no_models"])
def unreadable(bench, client, request):
    assert client.post(f"{API}/jobs", json=JOB | {"name": "other"}).is_success
    folder = bench.directory / "jobs" / "fleet"
    note_newest(folder, "run", 7)
    if request.param == "no_models":
        shutil.rmtree(folder / "best")
        (folder / "best").touch()
    for path in folder.glob(f"{FILE}*"):
        path.unlink()
    if request.param == "damaged":
        (folder / FILE).write_bytes(b"no database" * 1000)


@pytest.mark.usefixtures("unreadable")
def test_an_unreadable_history_is_named_and_hides_no_other_job(bench, client):
    bench.plane.save_events()
    jobs = client.get(f"{API}/jobs").json()["items"]
    alerts = client.get(f"{API}/alerts").json()["items"]

    assert [(each["version"], FILE in each["history_error"]) for each in jobs] == [
        (7, True),
        (None, False),
    ]
    assert [each["name"] for each in alerts if each["code"] == "history_unreadable"] == ["fleet"]
    assert client.get("/metrics").is_success
    assert client.delete(f"{API}/jobs/fleet?confirm=true").is_success


@pytest.mark.variations
@pytest.mark.usefixtures("unreadable")
def test_no_answer_makes_the_job_look_untrained(client, run):
    for path in ("versions", "versions/7", "metrics", "refusals"):
        answer = client.get(f"{API}/jobs/fleet/{path}")
        assert (answer.status_code, "history is unreadable" in answer.text) == (503, True), path
    assert "history is unreadable" in run("release create fleet").err

    status = run("job status fleet").out
    assert "its history is unreadable: cannot read" in status
    assert "Version      7" in status
    assert status.endswith("Next: hetertrain alerts\n")


@pytest.mark.variations
@pytest.mark.usefixtures("unreadable")
def test_the_console_names_the_cause_and_shows_no_empty_chart(bench):
    text = visit(bench, job.SCREEN, name="fleet")
    assert ("unreadable" in text, "No measurement" in text) == (True, False)


def test_the_full_disk_of_a_postgresql_server_is_named():
    error = OperationalError("INSERT", None, psycopg.errors.DiskFull("could not extend file"))
    refusal = store_unavailable(error)
    assert refusal.status == 503
    assert all(name in refusal.detail for name in ("PostgreSQL", "disk"))
