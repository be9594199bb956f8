"""A node that differs is named: from its results to the API and the commands."""

import json
import re
from contextlib import nullcontext

import pytest

from hetertrain._cli import main
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards.evaluations import job_notices
from hetertrain_cloud.console.screens.alerts import job_findings
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.operator import calls
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.store.records.code_record import CODES_NOTE, CodeRecord, JobCode
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import TASK, control_plane
from tests.support.simulation.outlier_fleet import FAULTY, OutlierFleet


@pytest.fixture
def bench(tmp_path, monkeypatch, request):
    with control_plane(tmp_path) as made:
        client = made.client()
        job = {"name": "fleet", "specification": {"task": TASK, "evaluate_on_nodes": True}}
        assert client.post("/api/v1/jobs", json=job).is_success
        assert client.post("/api/v1/jobs/fleet/start").is_success
        with made.plane.database.begin() as transaction:
            transaction.get_one(Job, "fleet").state = "running"
        made.get = lambda path, **_: client.get(f"/api/v1{path}").json()
        monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(client)))
        fleet = OutlierFleet(tmp_path / "simulated", outliers=getattr(request, "param", "alert"))
        fleet.cloud.directory = made.directory / "jobs" / "fleet"
        fleet.begin()
        fleet.run_for(25)
        fleet.fault = {"mse": 900.0, "~agreement": 0.0}
        made.fleet = fleet
        yield made


def alerted(bench):
    return [alert for alert in bench.get("/alerts")["items"] if alert["code"] == "node_differs"]


@pytest.mark.slow
def test_alert_page_status_and_results_give_the_evidence_and_the_commands(bench, capsys):
    bench.fleet.run_for(25)
    job = bench.get("/jobs/fleet")
    (outlier,) = job["outliers"]
    sound = outlier["sound_version"]
    assert (outlier["node"], outlier["value"], outlier["agreement"]) == (FAULTY, 900, 0)
    assert 0 < sound < outlier["version"]

    found = [*map(dict, job_findings(parse(JobShown, job))), *alerted(bench)]
    assert [alert["node"] for alert in found] == [FAULTY, FAULTY]
    texts = [f"{alert['text']} {alert['advice']}" for alert in found]
    for command in (["job", "status", "fleet"], ["version", "results", "fleet", str(sound)]):
        assert main(command) == 0
        texts.append(re.sub(r"\s+", " ", capsys.readouterr().out))

    assert len(texts) == 4
    for text in texts:
        assert f"{FAULTY} differs from the fleet" in text
        assert "its mse is 900" in text
        assert f"hetertrain job exclude fleet {FAULTY}" in text
        assert f"hetertrain version rollback fleet {sound}" in text
    results = bench.get(f"/jobs/fleet/versions/{sound}/results")["items"]
    assert [each["node"] for each in results if each["outlier"]] == [FAULTY]
    assert "~agreement" not in json.dumps([job, results])
    assert bench.client().post("/api/v1/jobs/fleet/stop").is_success
    assert not alerted(bench)
    assert bench.get("/jobs/fleet")["outliers"] == [outlier]


@pytest.mark.slow
def test_no_rollback_to_a_version_from_before_a_new_model_is_advised(bench):
    bench.fleet.run_for(25)
    (outlier,) = bench.get("/jobs/fleet")["outliers"]
    store = bench.fleet.cloud.driver.store
    CODES_NOTE.write(store, [CodeRecord(outlier["sound_version"] + 1, JobCode(generation=1))])
    bench.fleet.run_for(1)
    assert "version rollback" not in alerted(bench)[0]["advice"]


@pytest.mark.slow
@pytest.mark.parametrize("bench", ["suspend"], indirect=True)
def test_alert_status_and_history_say_that_a_suspension_has_rolled_the_job_back(bench, capsys):
    bench.fleet.harm()
    bench.fleet.run_for(35)

    ((made, to),) = bench.fleet.rollbacks.items()
    assert bench.get(f"/jobs/fleet/versions/{made}")["rolled_back_to"] == to
    assert main(["job", "status", "fleet"]) == 0
    for text in (alerted(bench)[0]["text"], re.sub(r"\s+", " ", capsys.readouterr().out)):
        assert f"than version {to}, so the job rolled back to that, as version {made}" in text


@pytest.mark.slow
def test_one_differing_result_names_a_node_only_if_the_job_completes_with_it(bench):
    for _ in range(30):
        if not bench.fleet.suspects:
            bench.fleet.run_for(1)
    assert not alerted(bench)

    with bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").state = "completed"

    assert [each["node"] for each in bench.get("/jobs/fleet")["outliers"]] == [FAULTY]


@pytest.mark.slow
def test_status_and_page_count_the_outliers_that_they_do_not_name(bench, capsys, monkeypatch):
    bench.fleet.run_for(25)
    monkeypatch.setattr("hetertrain_cloud.control.operations.job_view.NAMED_MAX", 0)
    assert main(["job", "status", "fleet"]) == 0
    assert "1 more node: " in capsys.readouterr().out
    assert "1 more node: " in str(job_notices(parse(JobShown, bench.get("/jobs/fleet"))))
