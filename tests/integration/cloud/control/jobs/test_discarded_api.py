"""The control plane names no discarded version, from the moment that a rollback is ordered."""

import shutil

import pytest

from hetertrain_cloud.control.jobs.discarded import audit_own_rollbacks
from hetertrain_cloud.control.jobs.jobs import end_rollback
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.store.ancestry import Ancestry
from hetertrain_cloud.store.checkpoints import EVALUATED, checkpoint_path
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE, NotedHeadline
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE, OwnRollback
from tests.support.builders import note_text, note_version
from tests.support.cloud.control import code
from tests.support.cloud.releases import client, create

__all__ = ["client"]
JOB = "/api/v1/jobs/fleet"


@pytest.fixture
def folder(bench, client):  # noqa: ARG001  # It creates the job.
    """The folder of a job whose best version is 7, and whose version 3 was evaluated too."""
    made = bench.directory / "jobs" / "fleet"
    (made / EVALUATED).mkdir()
    shutil.copy(checkpoint_path(made / "checkpoints", 3), made / EVALUATED)
    note_text(made, HEADLINE_NOTE.name, HEADLINE_NOTE.to_json(NotedHeadline("r2", "max")))
    return made


def named(client):
    found = [client.get(f"{JOB}/versions/{name}").json()["version"] for name in ("best", "latest")]
    job = client.get(JOB).json()
    assert job["newest"]["version"] == found[-1], "the job's page calls this version the latest"
    return [*found, job["best"]]


def test_no_name_means_a_discarded_version_at_any_step_of_a_rollback(bench, client, folder):
    assert named(client) == [7, 7, 7]

    client.post(f"{JOB}/versions/3/rollback").raise_for_status()
    assert named(client) == [3, 3, 3]
    with bench.plane.change("supervisor") as change:
        end_rollback(change, "fleet", 3, "", order_rollback(folder, 3))
    assert named(client) == [3, 3, 3]
    note_version(folder, 8, rolled_back_to=3)  # As 0.10.0 leaves it, with 7 marked as the best.
    assert named(client) == [3, 3, 3]

    listed = client.get(f"{JOB}/versions").json()["items"]
    assert [each["version"] for each in listed if each["is_discarded"]] == [7]
    start, own = (client.get(f"/api/v1/initial-models/job:fleet{at}") for at in ("", "@3"))
    assert (start.status_code, start.content) == (200, own.content)
    assert create(client)["version"] == 3


def test_a_discarded_version_is_released_only_by_its_number_and_with_a_warning(client, folder):
    checkpoint_path(folder / EVALUATED, 3).unlink()
    note_version(folder, 8, rolled_back_to=3)

    assert code(client.post("/api/v1/releases", json={"job": "fleet"})) == "nothing_measured"
    assert code(client.get("/api/v1/initial-models/job:fleet")) == "nothing_measured"
    assert any("discarded" in each for each in create(client, version=7)["warnings"])


def test_a_release_names_no_contributor_whose_work_was_discarded(client, folder):
    for version, node in ((2, "car-1"), (5, "faulty")):
        note_version(folder, version, (node, 1, 0, 10, 10, 1.0))
    note_version(folder, 6, rolled_back_to=3)

    assert create(client)["origin"]["contributors"] == {"car-1": 1.0}


def test_an_automatic_rollback_counts_while_it_is_pending_and_is_audited_once(
    bench, client, folder
):
    client.post(f"{JOB}/start")
    own = {"nodes": ("odd",), "harmed": 7, "to": 3}
    note_text(folder, ROLLBACKS_NOTE.name, ROLLBACKS_NOTE.to_json([OwnRollback(**own)]))
    assert named(client) == [3, 3, 3]

    note_version(folder, 8, rolled_back_to=3)
    made = OwnRollback(**own, is_pending=False, version=8)
    note_text(folder, ROLLBACKS_NOTE.name, ROLLBACKS_NOTE.to_json([made]))
    for _ in range(2):
        audit_own_rollbacks(bench.plane.stores)

    entries = client.get("/api/v1/audit").json()["items"]
    audited = [each["after"] for each in entries if each["action"] == "version_rolled_back"]
    assert audited == [{"rollback_to": 3, "version": 8}]


@pytest.mark.parametrize(
    ("copies", "pending", "discarded"),
    [
        ({}, None, []),
        ({4: 1}, None, [2, 3]),
        ({4: 1, 6: 2}, None, [3, 5]),
        ({4: 1, 6: 5}, None, [2, 3]),
        ({4: 1, 6: 4}, None, [2, 3, 5]),
        ({3: 2, 6: 0}, None, [1, 2, 3, 4, 5]),
        ({4: 1}, 3, [5, 6, 7]),
        ({4: 2, 5: 3}, None, []),  # New code has copied the best version and the newest.
        ({4: 2, 5: 3}, 1, [2, 3, 4, 5, 6, 7]),
    ],
)
def test_discarded_is_what_the_newest_version_does_not_descend_from(copies, pending, discarded):
    assert list(filter(Ancestry(copies, pending).is_discarded, range(8))) == discarded
