"""What the API says needs a human, from database, disk and what is heard."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hetertrain_cloud.aggregator.refusals import RefusalLog
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.store.history import open_store
from tests.support.builders import make_state, make_update, refusal
from tests.support.cloud.control import JOB, Bench, control_plane
from tests.support.cloud.jobs.job_driver import LAYOUT, make_versions, start

pytestmark = pytest.mark.usefixtures("route")


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with control_plane(tmp_path) as made:
        yield made


def asked(bench: Bench) -> dict[str, Any]:
    answer = bench.client("viewer").get("/api/v1/alerts")
    assert answer.status_code == 200, answer.text
    found: dict[str, Any] = answer.json()
    return found


def codes(bench: Bench) -> set[str]:
    return set(asked(bench)["by_code"]) - {"disk_low"}  # of this machine


@pytest.mark.slow
def test_alerts_come_and_go_with_their_causes(bench: Bench) -> None:
    client = bench.client()
    assert codes(bench) == {"no_job"}
    client.post("/api/v1/jobs", json=JOB)
    assert codes(bench) == set()

    bench.claim(client, hours=3)
    bench.enrol(client, "car-0")
    bench.enrol(client, "car-1", needs_approval=True)
    assert codes(bench) == {"nodes_pending"}
    bench.clock.move(hours=2.5)
    assert codes(bench) == {"claim_expiring", "nodes_pending"}
    client.post("/api/v1/nodes/car-1/approve")
    bench.clock.move(days=3)
    assert codes(bench) == set()
    bench.clock.move(days=5)
    assert codes(bench) == {"nodes_unseen"}
    bench.clock.move(days=16)
    assert codes(bench) == {"nodes_unseen", "certificates_expiring"}
    assert {each["severity"] for each in asked(bench)["items"]} == {"info"}  # Both are parked.
    for name in ("car-0", "car-1"):
        client.post(f"/api/v1/nodes/{name}/decommission")
    assert codes(bench) == set()

    bench.plane.live.broker_error = "connection refused"
    bench.plane.bootstrap_file.write_text("the token")
    assert asked(bench)["items"][0]["code"] == "broker_unreachable"
    assert codes(bench) == {"broker_unreachable", "no_admin"}


def test_what_was_refused_lately_is_an_alert_for_ten_minutes(bench: Bench) -> None:
    bench.client().post("/api/v1/jobs", json=JOB)
    directory = bench.directory / "jobs" / "fleet"
    directory.mkdir(parents=True)
    store = open_store(directory)
    book = RefusalLog(store)
    at = bench.clock.now().timestamp()
    book.note(refusal(node="car-3", reason="lag", detail="lag 90 is over 64"), at - 3600)
    for node in ("car-1", "car-2"):
        book.note(refusal(node=node, reason="norm", detail="norm 9 is over 3"), at)
    book.flush(0.0, is_last=True)
    store.close(0.0)

    (alert,) = (each for each in asked(bench)["items"] if each["code"] == "updates_refused")
    assert "refused 2 messages of car-1, car-2 in the last 10 minutes (norm)" in alert["text"]
    bench.clock.move(minutes=11)
    assert codes(bench) == set()


def test_a_failure_of_hours_ago_is_not_told_again_when_a_version_is_promoted(bench: Bench) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    client.post("/api/v1/jobs/fleet/start")
    with bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").restarts = 1
    assert "job_restarted" in codes(bench)
    bench.clock.move(hours=5)
    with bench.plane.change("anna") as change:
        jobs.keep_version(change, "fleet", 7)
    assert "job_restarted" not in codes(bench)


def test_a_rollback_that_failed_is_an_alert_until_the_job_has_another_order(bench: Bench) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    with bench.plane.change("anna") as change:
        jobs.roll_back(change, "fleet", 7)
        jobs.end_rollback(change, "fleet", 7, "the disk is full")

    (alert,) = (each for each in asked(bench)["items"] if each["code"] == "rollback_failed")
    assert alert["text"] == "fleet could not be rolled back to version 7: the disk is full."
    assert client.get("/api/v1/jobs/fleet").json()["rollback_to"] is None
    newest = client.get("/api/v1/audit?kind=job").json()["items"][0]
    assert newest["action"] == "version_rollback_failed"
    with bench.plane.change("anna") as change:
        jobs.roll_back(change, "fleet", 6)
    assert "rollback_failed" not in codes(bench)


@pytest.mark.variations
@pytest.mark.slow
def test_ten_thousand_nodes_are_counted_and_a_few_named(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-0")
    with bench.plane.database.begin() as transaction:
        one = transaction.get(Node, "car-0")
        assert one is not None
        fields = {
            column.name: getattr(one, column.name)
            for column in Node.__table__.columns
            if column.name != "name"
        }
        fields["expires_at"] = bench.clock.now() + datetime.timedelta(days=1)
        transaction.add_all(Node(name=f"n{number:05}", **fields) for number in range(10_000))

    found = asked(bench)
    (alert,) = (each for each in found["items"] if each["code"] == "certificates_expiring")
    assert "n00000, n00001, n00002, n00003, n00004 and 9,995 more" in alert["text"]
    assert found["by_code"]["certificates_expiring"] == 1


def test_alerts_need_the_right_to_see_what_they_are_about(bench: Bench) -> None:
    assert bench.client(None).get("/api/v1/alerts").status_code == 401


def test_a_reflashed_vehicle_raises_an_alert_for_a_week(bench):
    bench.client().post("/api/v1/jobs", json=JOB)
    driver = start(folder := bench.directory / "jobs" / "fleet", keep_journal=True)
    driver._wall_seconds = bench.plane.now().timestamp
    make_versions(driver, 3)
    again = make_update("n0", 1, base_version=3)
    driver._take_cell(replace(again, layout=LAYOUT.digest, run_id=driver.machine.gate.run_id), 4.0)
    driver.close(5.0)

    assert driver.machine.checkpoint.version == 4
    assert replay(folder, LAYOUT).is_clean
    assert codes(bench) == {"state_copied"}
    assert "reflashed state: n0." in str(asked(bench))
    bench.clock.move(days=8)
    assert "state_copied" not in codes(bench)


def test_skipped_batches_are_reported(bench):
    for car, count in (("car-1", 0), ("car-2", 3)):
        bench.plane.live.see(make_state(car, skipped_batches=count))
    (alert,) = (each for each in asked(bench)["items"] if each["code"] == "batches_skipped")
    assert ("car-1" in alert["text"], "car-2" in alert["text"]) == (False, True)


def test_a_jobs_status_counts_the_vehicles_that_have_given_up_the_class_offset(bench):
    (client := bench.client()).post("/api/v1/jobs", json=JOB)

    def warnings_after(car, **said):
        bench.plane.live.see(make_state(car, job="fleet", **said))
        return str(client.get("/api/v1/jobs/fleet").json()["warnings"])

    assert "offset" not in warnings_after("car-0", steps=8, offset_failure="of-a-later-release")
    assert "off on 1 vehicle," in warnings_after("car-1", steps=8, offset_failure="tensors")
    assert "off on 2 vehicles," in warnings_after("car-2", steps=8, offset_failure="tensors")
    assert "off on 2 vehicles," in warnings_after("car-2", is_online=False)
    assert "off on 2 vehicles," in warnings_after("car-2", steps=0)
    assert "off on 1 vehicle," in warnings_after("car-2", steps=8)
    assert "outside compiled code" in warnings_after("car-2", steps=9, offset_failure="compiled")


def test_a_jobs_status_warns_of_a_collapsed_rate_until_its_vehicles_train_with_another(bench):
    (client := bench.client()).post("/api/v1/jobs", json=JOB)

    def warnings_after(**said):
        bench.plane.live.see(make_state("car", job="fleet", **said))
        return str(client.get("/api/v1/jobs/fleet").json()["warnings"])

    assert "on 1 vehicle: after 13 steps" in warnings_after(steps=40, rate_collapsed_after=13)
    assert "collapsed" in warnings_after(is_online=False)
    assert "collapsed" in warnings_after(steps=0)
    assert "collapsed" not in warnings_after(steps=8)
