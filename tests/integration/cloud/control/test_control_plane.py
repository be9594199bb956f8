"""What holds everywhere in the control plane, on SQLite and on PostgreSQL."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from threading import Event
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import func, select, text
from sqlalchemy.exc import DatabaseError

from hetertrain_cloud.control.db import audit
from hetertrain_cloud.control.db.tables import FleetSample, Table
from hetertrain_cloud.control.upkeep import history
from hetertrain_core.protocol.messages import NodeState
from tests.support.builders import make_status
from tests.support.cloud.control import JOB, PASSWORD, Bench, code, say
from tests.support.paths import ROOT


def test_who_changes_what_another_has_changed_meanwhile_is_told(any_bench: Bench) -> None:
    client = any_bench.client()
    any_bench.enrol(client, "car-1")
    etag = client.get("/api/v1/nodes/car-1").headers["etag"]
    body = {"labels": {"a": "b"}}

    assert code(client.patch("/api/v1/nodes/car-1", json=body)) == "if_match_missing"
    first = client.patch("/api/v1/nodes/car-1", json=body, headers={"If-Match": etag})
    second = client.patch("/api/v1/nodes/car-1", json=body, headers={"If-Match": etag})
    assert first.status_code == 200
    assert code(second) == "changed_meanwhile"


def test_the_same_job_created_twice_is_one_job_and_another_is_a_conflict(any_bench: Bench) -> None:
    client = any_bench.client()
    first = client.post("/api/v1/jobs", json=JOB)
    again = client.post("/api/v1/jobs", json=JOB)
    other = JOB | {"specification": JOB["specification"] | {"policy": "fedavg"}}

    assert (again.status_code, again.json()) == (first.status_code, first.json())
    assert code(client.post("/api/v1/jobs", json=other)) == "job_exists"
    entries = client.get("/api/v1/audit?kind=job").json()["items"]
    assert [entry["action"] for entry in entries] == ["job_created"]


def test_a_job_that_was_stored_with_the_former_default_strategy_is_still_the_same_job(
    bench: Bench,
) -> None:
    def create(**options: str) -> Any:
        body = JOB | {"specification": JOB["specification"] | options}
        return bench.client().post("/api/v1/jobs", json=body)

    first = create(strategy="fedavg")

    assert create().json() == first.json()
    assert code(create(strategy="auto")) == "job_exists"


def test_pages_of_nodes_are_whole_though_nodes_come_meanwhile(any_bench: Bench) -> None:
    client = any_bench.client()
    secret = any_bench.claim(client, uses=100)
    for number in range(5):
        body = {"claim": secret, "request": any_bench.request(f"car-{number}")}
        client.post("/api/v1/enrolments", json=body)
    first = client.get("/api/v1/nodes?limit=2").json()
    body = {"claim": secret, "request": any_bench.request("car-00")}
    client.post("/api/v1/enrolments", json=body)
    rest = client.get(f"/api/v1/nodes?limit=10&cursor={first['next_cursor']}").json()

    names = [node["name"] for node in first["items"] + rest["items"]]
    assert names == ["car-0", "car-1", "car-2", "car-3", "car-4"]
    assert rest["next_cursor"] is None


def test_nodes_are_filtered_by_state_role_label_and_name(any_bench: Bench) -> None:
    client = any_bench.client()
    any_bench.enrol(client, "car-1", labels={"region": "north"})
    any_bench.enrol(client, "car-2", labels={"region": "south"})
    any_bench.enrol(client, "edge-1", role="edge")
    client.post("/api/v1/nodes/car-2/revoke")

    def names(query: str) -> list[str]:
        return [n["name"] for n in client.get(f"/api/v1/nodes?{query}").json()["items"]]

    assert names("state=revoked") == ["car-2"]
    assert names("role=edge") == ["edge-1"]
    assert names("label=region=north") == ["car-1"]
    assert names("prefix=car") == ["car-1", "car-2"]


def test_the_audit_trail_cannot_be_changed_and_shows_where_it_was(any_bench: Bench) -> None:
    client = any_bench.client()
    any_bench.enrol(client, "car-1")
    database = any_bench.plane.database
    change = text("UPDATE audit_entry SET actor = 'nobody' WHERE number = 3")
    with pytest.raises(DatabaseError, match="append-only"), database.begin() as transaction:
        transaction.execute(change)

    assert client.get("/api/v1/audit/verification").json()["broken_at"] is None
    with database.begin() as transaction:
        if database.url.get_backend_name() == "sqlite":
            transaction.execute(text("DROP TRIGGER audit_entry_no_update"))
        else:
            transaction.execute(
                text("ALTER TABLE audit_entry DISABLE TRIGGER audit_entry_append_only")
            )
        transaction.execute(change)
    assert client.get("/api/v1/audit/verification").json()["broken_at"] == 3


def test_a_removed_end_of_the_audit_trail_is_noticed(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    with bench.plane.database.begin() as transaction:
        before = audit.verify(transaction)
        transaction.execute(text("DROP TRIGGER audit_entry_no_delete"))
        transaction.execute(text(f"DELETE FROM audit_entry WHERE number = {before.entries}"))
        assert audit.verify(transaction).broken_at == before.entries


def test_the_audit_trail_says_who_changed_what_from_what_to_what(bench: Bench) -> None:
    client = bench.client("operator")
    bench.enrol(client, "car-1")
    client.patch("/api/v1/nodes/car-1", json={"labels": {"a": "b"}}, headers={"If-Match": "*"})
    admin = bench.client("admin")
    newest = admin.get("/api/v1/audit?kind=node&object=car-1").json()["items"][0]

    assert (newest["actor"], newest["action"]) == ("a-operator", "node_relabelled")
    assert (newest["before"]["labels"], newest["after"]["labels"]) == ({}, {"a": "b"})


def test_a_new_database_has_the_schema_that_the_code_expects(any_bench: Bench) -> None:
    with any_bench.plane.database.engine.begin() as connection:
        differences = compare_metadata(MigrationContext.configure(connection), Table.metadata)
    assert differences == []
    any_bench.plane.database.migrate()  # Again, with what is there: nothing to do.


def test_secrets_are_nowhere_in_the_database(bench: Bench) -> None:
    client = bench.client()
    secret = bench.claim(client).split(".")[2]
    made = client.post("/api/v1/tokens", json={"label": "x", "scopes": ["nodes:read"]}).json()
    dump = b"".join(path.read_bytes() for path in bench.directory.glob("control.db*"))
    for hidden in (secret, made["secret"].split("_", 2)[2], PASSWORD):
        assert hidden.encode() not in dump


def test_alerts_are_figures_for_prometheus_and_its_rules_use_them(bench: Bench) -> None:
    bench.plane.live.broker_error = "refused"
    text = bench.client("viewer").get("/metrics").text
    assert 'hetertrain_alerts{code="broker_unreachable",severity="critical"} 1.0' in text
    assert 'hetertrain_alerts{code="job_failed",severity="critical"} 0.0' in text
    rules = (ROOT / "cloud" / "compose" / "alerts.yml").read_text()
    used = set(re.findall(r"hetertrain_\w+{[^}]*}", rules))
    assert used == {f'hetertrain_alerts{{severity="{each}"}}' for each in ("critical", "warning")}


@pytest.mark.slow
def test_the_fleet_of_the_last_day_is_kept_and_no_more(any_bench: Bench) -> None:
    client, live = any_bench.client(), any_bench.plane.live
    any_bench.enrol(client, "car-1")

    def kept() -> list[dict[str, Any]]:
        items: list[dict[str, Any]] = client.get("/api/v1/fleet/history").json()["items"]
        return items

    history.record(any_bench.plane)
    assert kept() == [], "who is there is not known yet"
    clock = live.clock
    live.clock = lambda: clock() + 100
    say(any_bench, "car-1", doing="training")
    for _ in range(26):
        any_bench.clock.move(hours=1)
        history.record(any_bench.plane)
        history.record(any_bench.plane)  # It is not time for another one yet.
    found = kept()
    assert [(each["online"], each["training"]) for each in found] == [(1, 1)] * 25
    assert found == sorted(found, key=lambda each: str(each["at"]))
    with any_bench.plane.database.read() as transaction:
        assert transaction.scalar(select(func.count()).select_from(FleetSample)) == 25


PUBLIC = {
    *("/healthz", "/readyz", "/api/v1/authority", "/api/v1/authority/revocations"),
    *(
        "/api/v1/bootstrap",
        "/api/v1/broker",
        "/api/v1/sessions",
        "/api/v1/sso",
        "/api/v1/sso/sessions",
        "/api/v1/enrolments",
        "/api/v1/renewals",
        "/api/v1/broker-renewals",
        "/api/v1/broker-rights",
        "/api/v1/cell-check-ins",
        "/api/v1/time",
    ),
}
ONES_OWN = {
    *("/api/v1/me", "/api/v1/me/password", "/api/v1/sessions/current"),
    *("/api/v1/tokens", "/api/v1/tokens/{identifier}"),
}


def test_every_call_names_the_rights_that_it_needs(bench: Bench) -> None:
    calls = [
        (method, path, operation.get("security"))
        for path, operations in bench.app.openapi()["paths"].items()
        for method, operation in operations.items()
    ]
    rights = {(method, path): each[0]["token"] for method, path, each in calls if each}
    assert {path for _, path, each in calls if not each} == PUBLIC
    assert {path for (_, path), needed in rights.items() if not needed} == ONES_OWN
    for (method, path), needed in rights.items():
        if method not in ("get", "head") and path not in ONES_OWN and "/me/" not in path:
            verb = "rollback" if path.endswith("/take-back") else "write"
            assert [right.partition(":")[2] for right in needed] == [verb], path


def test_figures_for_prometheus_need_a_token(bench: Bench) -> None:
    bench.enrol(bench.client(), "car-1")
    assert code(bench.client(None).get("/metrics")) == "credential_missing"
    text = bench.client("viewer").get("/metrics").text
    assert 'hetertrain_nodes{role="vehicle",state="active"} 1.0' in text
    assert "hetertrain_node_events_lost 0.0" in text


def test_a_change_of_rights_that_comes_just_after_the_wait_for_it_is_not_forgotten(
    bench: Bench,
) -> None:
    class Late(Event):
        def wait(self, timeout: float | None = None) -> bool:
            del timeout
            self.set()
            return False

    bench.plane.access_changed = Late()
    assert not bench.plane.wait_for_change(1.0)
    assert bench.plane.access_changed.is_set()


def test_readiness_names_what_is_wrong(bench: Bench) -> None:
    client = bench.client(None)
    assert client.get("/readyz").json()["is_ready"] is True
    bench.plane.live.broker_error = "connection refused"
    assert client.get("/readyz").status_code == 200, "no other replica would do better"
    assert client.get("/readyz").json()["broker"] == "connection refused"
    assert client.get("/healthz").status_code == 200


def test_live_events_carry_the_newest_state_of_what_changed(bench: Bench) -> None:
    bench.plane.live.clock = time.monotonic  # The stream ends by it.
    state = {"node": "car-1", "job": "fleet", "cell": "cloud", "tier": "t2", "role": "vehicle"}
    bench.plane.live.see(NodeState(**state, is_online=True, doing="training"))
    text = bench.client().get("/api/v1/events?seconds=0.1").text
    assert "event: node" in text
    assert '"doing": "training"' in text


def test_live_events_leave_out_the_last_status_of_a_job_that_has_stopped(bench):
    live = bench.plane.live
    for job, at in (("stopped", 0.0), ("running", 60.0)):
        live.clock = lambda at=at: at
        live.on_status(make_status(job=job, cell="cloud"))
    assert [status.job for status in live.since(0)[2]] == ["running"]


@pytest.mark.parametrize("end", ["token revoked", "token expired", "logged out", "deactivated"])
@pytest.mark.slow
def test_live_events_end_with_the_credential_that_they_were_asked_for_with(
    bench: Bench, end: str
) -> None:
    bench.plane.live.clock = time.monotonic
    admin, viewer = bench.client("admin"), bench.client("viewer")
    if end == "logged out":
        viewer = bench.log_in("viewer")
    tokens = admin.get("/api/v1/tokens?user=a-viewer").json()["items"]
    ends: dict[str, Callable[[], object]] = {
        "token revoked": lambda: admin.delete(f"/api/v1/tokens/{tokens[0]['id']}"),
        "token expired": lambda: bench.clock.move(days=901),
        "logged out": lambda: viewer.delete("/api/v1/sessions/current"),
        "deactivated": lambda: admin.patch(
            "/api/v1/users/a-viewer",
            json={"is_active": False, "own_password": PASSWORD},
            headers={"If-Match": "*"},
        ),
    }
    with viewer.stream("GET", "/api/v1/events?seconds=5") as stream:
        lines = stream.iter_lines()
        assert next(lines) == ": the fleet, live"
        ends[end]()
        say(bench, "car-1")
        assert "event: node" not in list(lines)


def test_a_body_that_is_too_large_is_refused(bench: Bench) -> None:
    answer = bench.client().post("/api/v1/jobs", content=b"x" * (65 << 10))
    assert code(answer) == "body_too_large"
