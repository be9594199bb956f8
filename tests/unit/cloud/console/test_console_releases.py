"""A release's page shows its shadow's comparison, and never an unchecked vehicle as a pass."""

from hetertrain_cloud.console.screens import job, releases
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_core.releases.canary.shadow import Paired
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, control_plane
from tests.support.cloud.rollouts import Cloud

RULE = "error <= 1.05 * current for 2h"


def test_the_page_has_unchecked_vehicles_and_a_shadows_change(tmp_path):
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, 2)
        cloud.release(RULE)
        cloud.say(1, 0, 1, is_good=True)
        cloud.show(1)
        cloud.release(RULE, shadow=True)
        cloud.say(2, 0, 1, state="shadow", recent=Paired(0.9, 1.0, 0.01, 600.0, 600).to_bytes())
        cloud.show(2)
        first, second = (visit(bench, releases.ONE, name=f"slope-{each}") for each in (1, 2))
    assert "complete, unchecked" in first
    assert "2 vehicles keep the release unchecked." in first
    assert "Ratio of error to the old model0.900" in second
    assert "Clearly better on2 vehicles" in second
    assert "It is better." in second


def test_deleting_a_job_on_its_page_warns_of_its_releases_in_use(tmp_path):
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, 2)
        cloud.release(RULE)
        cloud.say(1, 0, 1, is_good=True)
        cloud.show(1)
        assert cloud.client.post("/api/v1/jobs", json=JOB | {"name": "slope"}).is_success
        with bench.plane.database.begin() as transaction:
            release, own = transaction.get(Release, "slope-1"), transaction.get(Job, "slope")
            own.promoted, own.created_at = [release.version], release.created_at
        text = visit(bench, job.SCREEN, lambda page: page.click("Delete"), name="slope")
    assert "Vehicles run slope-1 of this job" in text
