"""``best`` and ``latest`` name versions wherever the API takes one."""

import pytest

from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path
from tests.support.builders import note_version
from tests.support.cloud.control import JOB, code
from tests.support.cloud.releases import client, run

__all__ = ["client", "run"]
PATH = "/api/v1/jobs/fleet/versions"


@pytest.mark.slow
def test_every_route_with_a_version_takes_its_names(bench, client):
    folder = bench.directory / "jobs" / "fleet"
    checkpoint_path(folder / BEST, 7).unlink()
    checkpoint_path(folder / "checkpoints", 3).rename(checkpoint_path(folder / BEST, 3))
    note_version(folder, 8)  # Its model is not saved.
    paths = {p: each for p, each in bench.app.openapi()["paths"].items() if "{version}" in p}
    assert len(paths) > 8

    for name, number in (("latest", 7), ("best", 3)):  # A rollback to 3 discards 7.
        assert client.get(f"{PATH}/{name}").json()["version"] == number
        for path, method in ((p, m) for p, methods in paths.items() for m in methods):
            by_name, by_number = (
                client.request(method, path.format(name="fleet", version=each), json={})
                for each in (name, number)
            )
            assert by_name.status_code == by_number.status_code, (method, path)
            assert method != "get" or by_name.content == by_number.content, path
        assert client.post(f"{PATH}/{name}/rollback").json()["rollback_to"] == number


def test_a_release_and_a_command_take_them_too(client, run):
    made = client.post("/api/v1/releases", json={"job": "fleet", "version": "latest"})
    assert made.json()["version"] == 7
    assert '"version": 7' in run("version show fleet best --json").out


def test_a_name_that_no_version_has_is_refused_with_the_reason(bench):
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    assert code(client.get(f"{PATH}/best/model")) == "nothing_measured"
    assert code(client.get(f"{PATH}/latest/model")) == "nothing_saved"
    assert code(client.get("/api/v1/jobs/other/versions/best")) == "job_unknown"
    assert code(bench.client(None).get(f"{PATH}/best")) == "credential_missing"
    for wrong in ("newest", "-1"):
        detail = client.get(f"{PATH}/{wrong}").json()["detail"]
        assert detail == "version: it must be a version's number, best or latest"
