"""ε stands beside each private version and its release, in the API, the CLI and the console."""

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens import versions
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.jobs import PrivacyShown
from hetertrain_cloud.schemas.versions import VersionWithContributions
from hetertrain_cloud.store.history import open_store
from hetertrain_cloud.store.records.privacy_record import VersionPrivacy, note_privacy
from hetertrain_cloud.text import figure_text
from hetertrain_vehicle.cli import _show_privacy
from tests.support.cloud.control import JOB
from tests.support.cloud.printing import printed as printed
from tests.support.cloud.releases import create, keep_versions

SPENT = "3.11 of 4 (δ = 10⁻⁶)"
TRUSTED = "own (the cloud is trusted)"


def test_a_version_and_its_release_say_what_was_spent_and_who_holds_the_key(bench, printed):
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    keep_versions(bench, 3, 7)
    plain = client.get("/api/v1/jobs/fleet/versions").json()["items"]
    assert "epsilon" not in printed("version list", "fleet", plain)

    with bench.plane.change("test") as change:
        job = change.find(Job, "fleet")
        job.specification = job.specification | {"privacy": {"epsilon": 4.0, "vehicles": 200}}
    store = open_store(bench.directory / "jobs" / "fleet")
    counts = {"batch_size": 20, "batch": 7, "batches": 80}
    names = {"key_holder": TRUSTED, "fingerprint": "f" * 64, "plan": "a" * 64}
    record = VersionPrivacy(epsilon=3.101, epsilon_max=3.999999, delta=1e-6, **counts, **names)
    note_privacy(store, 7, record)
    store.commit(0.0)
    store.close(0.0)

    listed = client.get("/api/v1/jobs/fleet/versions").json()["items"]
    version, release = client.get("/api/v1/jobs/fleet/versions/7").json(), create(client)
    assert release["origin"]["privacy"] == version["privacy"] == listed[0]["privacy"]
    for text in (
        printed("version list", "fleet", listed),
        printed("version show", "fleet 7", version),
        printed("release show", "fleet-1", release),
        str(versions.origin("fleet", parse(VersionWithContributions, version))),
    ):
        assert SPENT in text
        assert TRUSTED in text


def test_masks_without_noise_show_no_finite_epsilon():
    assert figure_text.epsilon(parse(PrivacyShown, {"epsilon": None})).startswith("unbounded")


def test_the_owner_sees_epsilon_rounded_up(capsys):
    privacy = {"max_epsilon": 4, "key_holder_fingerprint": "", "delta": 1e-6}
    plan = {"purpose": "job", "subject": "j", "plan": "0" * 8, "reports": 1, "is_pending": False}
    _show_privacy(privacy | {"epsilon_spent": 2.051, "plans": [plan | {"epsilon": 1.1}]})

    shown = capsys.readouterr().out
    assert "2.06 of 4" in shown
    assert "ε 1.10," in shown
