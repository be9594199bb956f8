"""``release card`` proves what made a release."""

import json
import zipfile

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.operations.forgetting import erase_mentions
from hetertrain_cloud.control.releases.create.provenance import facts_of
from hetertrain_cloud.control.releases.releases import files_in_use
from hetertrain_cloud.operator.releases.card_command import card_of
from hetertrain_cloud.schemas.releases import Proof, ReleaseStory
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from tests.support.builders import note_version
from tests.support.cloud.releases import PATH, client, keep_versions, run, weights_only
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")


@pytest.fixture
def card(bench, client, run, tmp_path):
    """Write the card of a release with 300 contributors, whose task is a package."""
    (tmp_path / "task.py").write_text("RATE = 1\n")
    package = publish(archive(tmp_path / "task.py"), "anna", ANNA, LIST)
    assert client.put(f"/api/v1/files/{digest_of(package)}", content=package).is_success
    directory = bench.directory / "jobs" / "fleet"
    keep_versions(bench, 900)
    note_version(directory, 1, *([f"early-{i}", 1, 0, 1, 1, 1.0] for i in range(299)))
    known = {"package": digest_of(package), "parameters": {"note": "a|b <i>[c](d)"}}
    note_version(directory, 900, ["car-0", 1, 0, 1, 1, 1.0], **known)
    assert run("release create fleet --version 900").code == 0

    def write(more=""):
        ran = run(f"release card fleet-1 --directory {tmp_path / 'out'} {more}")
        assert ran.code == 0, ran.err
        return json.loads((tmp_path / "out" / "fleet-1.json").read_text())

    return write


def test_a_card_has_all_contributors_and_the_code_after_the_job_is_deleted(
    bench, client, card, tmp_path
):
    assert client.delete("/api/v1/jobs/fleet").is_success
    signed = card("--code")["signed"]
    assert (len(signed["contributors"]), signed["about"]["counted"]["versions"]) == (300, [1, 900])
    assert signed["about"]["code"] == digest_of(archive(tmp_path / "task.py"))
    assert zipfile.ZipFile(tmp_path / "out" / "fleet-1-code.zip").read("task.py") == b"RATE = 1\n"
    assert r"| note=a\|b \<i\>\[c\](d) |" in (tmp_path / "out" / "fleet-1.md").read_text()
    with bench.plane.database.read() as transaction:
        release = transaction.get_one(Release, "fleet-1")
        assert release.origin.package in files_in_use([release])
    assert bench.client("viewer").get(f"{PATH}/fleet-1/code").status_code == 403


def test_a_forgotten_vehicle_leaves_a_card_that_still_verifies(bench, card):
    with bench.plane.database.begin() as transaction:
        erase_mentions(transaction, "car-0")
    made = card()
    assert "car-0" not in json.dumps(made)
    assert (len(made["signed"]["contributors"]), made["signed"]["num_erased"]) == (299, 1)


@pytest.mark.slow
def test_a_changed_fact_or_manifest_and_another_fleets_key_are_refused(client, card):
    proof, release = card()["proof"], parse(ReleaseStory, client.get(f"{PATH}/fleet-1").json())
    forged = [each.replace("car-0", "car-1") for each in proof["facts"]]
    manifest = proof["manifest"].replace("900", "901")
    for change in ({"facts": forged}, {"facts": []}, {"manifest": manifest}, {"is_shadow": True}):
        with pytest.raises(CredentialError):
            card_of("fleet-1", release, parse(Proof, proof | change))
    with pytest.raises(CredentialError, match="another fleet"):
        card_of("fleet-1", release, parse(Proof, proof), FINGERPRINT)


def test_a_card_overwrites_none_of_the_users_files(card, run, tmp_path):
    del card
    (tmp_path / "fleet-1.md").write_text("mine")
    assert run(f"release card fleet-1 --directory {tmp_path}").code
    assert (tmp_path / "fleet-1.md").read_text() == "mine"


def test_a_private_jobs_facts_name_no_more_than_its_release_shows(bench, client, card):
    del card
    with bench.plane.database.read() as transaction:
        job = transaction.get_one(Job, "fleet")
    job.specification = job.specification | {"privacy": {"epsilon": 1.0}}
    shown = client.get(f"{PATH}/fleet-1").json()["origin"]["contributors"]
    assert facts_of(bench.plane.stores, job, "fleet-1")["contributor"] == shown
