"""Vehicles that are parked, or have left, in the control plane's lists and alerts."""

from datetime import timedelta

from hetertrain_cloud.control.alerts import alerts
from hetertrain_cloud.control.alerts.jobs import job_alerts
from hetertrain_cloud.control.db.tables import Job
from tests.support.cloud.control import enrol, say


def test_a_revoked_car_on_standby_is_online_only_while_it_is_heard(bench):
    client, live, time = bench.client(), bench.plane.live, [1000.0]
    live.clock = lambda: time[0]
    enrol(bench, client, ["kept", "sold"])
    for name in ("kept", "sold"):
        say(bench, name, doing="standby", heartbeat_seconds=240.0)
    time[0] += 60
    assert client.post("/api/v1/nodes/sold/revoke").is_success

    def online():
        found = client.get("/api/v1/nodes", params={"is_online": True}).json()["items"]
        return [each["name"] for each in found], client.get("/api/v1/fleet").json()

    names, fleet = online()
    assert (names, fleet["online_not_active"]) == (["kept"], 0)
    assert not client.get("/api/v1/nodes/sold").json()["live"]["is_online"]

    say(bench, "sold", doing="standby", heartbeat_seconds=240.0)
    names, fleet = online()
    assert (names, fleet["online_not_active"]) == (["kept", "sold"], 1)


def test_a_job_whose_cars_are_parked_as_usual_raises_no_warning(bench):
    now, live = bench.plane.now(), bench.plane.live
    live.broker_error = ""
    job = Job(name="fleet", wanted="running", state="running", state_at=now - timedelta(days=30))

    def severities(*hours_ago):
        times = [now.timestamp() - 3600 * hours for hours in hours_ago]
        return [
            each.severity for each in job_alerts(job, ("no_active_nodes", ""), times, live, now)
        ]

    assert severities(40, 30, 20) == ["info"]
    assert severities(140, 130, 120) == ["warning"]
    assert severities(20.02, 20.01, 20) == ["warning"]  # Its nodes were always on.


def test_a_gateway_that_is_silent_for_a_day_is_a_warning_and_a_car_is_not(bench):
    client = bench.client()
    enrol(bench, client, ["car"])
    enrol(bench, client, ["stop"], role="edge")
    bench.clock.move(hours=25)
    found = [(a.code, a.severity, a.name) for a in alerts(bench.plane) if a.kind == "node"]
    assert found == [("gateways_unseen", "warning", "stop")]
