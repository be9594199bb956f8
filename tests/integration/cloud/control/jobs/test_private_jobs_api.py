"""Creating a private job: what is completed, refused and warned of, in the API and in forms."""

import argparse

import pytest

from hetertrain_cloud.aggregator.service import AggregatorSettings
from hetertrain_cloud.console.widgets import specification as form
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_core.base import config
from hetertrain_core.base.errors import PrivacyError
from tests.support.cloud.centre import Centre
from tests.support.cloud.control import code, enrol
from tests.support.cloud.jobs.private_jobs import OPTIONS, TASK, bench, create
from tests.support.simulation.private_world import JOB, World

pytestmark = [pytest.mark.slow, pytest.mark.forks_tasks]
__all__ = ["bench"]


def test_job_create_warns_of_a_small_fleet_of_poisoning_and_of_a_trusted_cloud(bench):
    client = bench.client()
    small = "; ".join(create(client, epsilon=4, vehicles=100).json()["warnings"])
    assert "100 vehicles are too few for ε = 4" in small
    assert "a version needs 20 vehicles; 0 are eligible" in small
    assert "cannot be checked for poisoning" in small
    assert "the cloud is trusted" in small
    large = "; ".join(create(client, "large", epsilon=4, vehicles=1000).json()["warnings"])
    assert "too few" not in large
    assert "too short" not in large
    assert "too short" in "; ".join(create(client, "short", versions=8).json()["warnings"])
    assert "poisoning" in large
    assert "can still read single updates" in "; ".join(create(client, "masks").json()["warnings"])


def test_job_create_warns_that_a_depots_vehicles_report_only_with_its_uplink(bench):
    centre = Centre(bench)
    centre.enrol("depot")
    assert "uplink" not in str(create(centre.admin, "before").json()["warnings"])
    centre.check_in("depot", is_depot=True)
    assert "uplink" in str(create(centre.admin, "after").json()["warnings"])


def test_a_job_keeps_the_fleet_size_and_the_privacy_of_its_creation(bench):
    client = bench.client()
    enrol(bench, client, ["car-1", "car-2"])
    assert create(client, epsilon=4).json()["specification"]["privacy"]["vehicles"] == 2
    enrol(bench, client, ["car-3"])
    assert create(client, epsilon=4).json()["specification"]["privacy"]["vehicles"] == 2

    def change(**options):
        headers = {"If-Match": client.get("/api/v1/jobs/co2").headers["ETag"]}
        return client.put("/api/v1/jobs/co2", json={"task": TASK, **options}, headers=headers)

    assert change(privacy={"epsilon": 4}, priority=1).status_code == 200
    assert code(change(privacy={"epsilon": 8})) == "privacy_fixed"
    assert code(change()) == "privacy_fixed"


def test_a_stored_job_keeps_its_defaults_when_its_file_is_sent_again(bench):
    client, given = bench.client(), {"epsilon": 4, "vehicles": 300}
    new = create(client, **given).json()["specification"]["privacy"]
    assert (new["reports"], new["noise"], new.pop("defaults")) == (5, "correlated", 2)
    stored = new | {"reports": 10, "noise": "independent"}
    with bench.plane.change("test") as change:
        job = change.find(Job, "co2")
        job.specification = job.specification | {"privacy": stored}

    assert create(client, **given).is_success
    headers = {"If-Match": client.get("/api/v1/jobs/co2").headers["ETag"]}
    body = {"task": TASK, "privacy": given, "priority": 1}
    changed = client.put("/api/v1/jobs/co2", json=body, headers=headers).json()
    assert changed["specification"]["privacy"] == stored | {"defaults": None}


def test_an_unknown_key_holder_and_impossible_noise_are_refused(bench):
    client = bench.client()
    assert code(create(client, key_holder="trustee")) == "key_holder_unusable"
    assert code(create(client, epsilon=0.01, reports=64)) == "privacy_invalid"
    assert create(client, noise="correlated").status_code == 422


@pytest.mark.parametrize("privacy", [{}, {"epsilon": 4.0, "noise": "correlated"}])
def test_the_form_keeps_a_job_private(privacy):
    stored = JobSpecification(task=TASK, privacy=privacy).model_dump(mode="json")
    kept = form.without_defaults(stored, OPTIONS)
    assert form.read_toml(form.write_toml(kept)) == {"task": TASK, "privacy": privacy}
    assert form.read_entries(form.entries_of(kept, OPTIONS), OPTIONS) == (kept, {})


def test_the_form_refuses_an_epsilon_while_privacy_is_off():
    entries = form.entries_of({"task": TASK}, OPTIONS) | {"privacy.epsilon": "4"}
    assert "switch on privacy" in form.read_entries(entries, OPTIONS)[1]["privacy.epsilon"]


def test_an_aggregator_takes_privacy_options_as_flags():
    parser = argparse.ArgumentParser()
    config.add_flags(parser, AggregatorSettings)
    flags = parser.parse_args(["--job=co2", "--privacy=epsilon=4", "--privacy=reports=3"])
    loaded = config.load(AggregatorSettings, config.flags_of(flags, AggregatorSettings), None)
    assert (loaded.settings.privacy.epsilon, loaded.settings.privacy.reports) == (4, 3)


def test_an_option_that_needs_metrics_is_refused_where_nobody_evaluates(bench):
    client, options = bench.client(), {"privacy": {}, "stop_when": "r2 > 0.9"}
    packaged = {"task": TASK, "package": "a" * 64, "initial_model": "b" * 64}
    body = {"name": "co2", "specification": packaged | options}
    refused = client.post("/api/v1/jobs", json=body)
    assert refused.status_code == 422
    assert "stop_when needs metrics" in refused.text
    body = {"name": "co2", "specification": {"task": TASK} | options}
    assert client.post("/api/v1/jobs", json=body).status_code == 201


def test_versions_show_their_epsilon_and_deleting_the_job_ends_its_plan(bench, tmp_path):
    client, world = bench.client(), World(tmp_path / "world", epsilon=4)
    create(client, JOB, epsilon=4)
    world.trustee.holder = keys = bench.plane.key_holders.reach().port
    world.start(bench.plane.jobs_directory / JOB).online(4, fingerprint=None)
    world.until(lambda: world.version == 1)
    terms = world.cloud.batches.plan.terms
    world.stop()

    shown = client.get(f"/api/v1/jobs/{JOB}/versions").json()["items"]
    assert [each["privacy"]["epsilon"] for each in shown] == [terms.epsilon(1), 0]
    assert client.get(f"/api/v1/jobs/{JOB}/versions/1").json()["privacy"]["batch_size"] == 4
    assert client.delete(f"/api/v1/jobs/{JOB}?confirm=true").status_code == 204
    with pytest.raises(PrivacyError, match="plan_ended"):
        keys.make_plan(terms)
