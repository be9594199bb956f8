"""A data centre's cells at the control plane: hosts, gateways, the list, and operators' orders."""

from __future__ import annotations

import pytest
from cryptography import x509

from hetertrain_cloud.control.access.pki.authority import hosts_of
from hetertrain_cloud.control.upkeep.shard_list import ShardWatch
from tests.support.cloud.centre import API, Centre
from tests.support.cloud.control import Bench, code


@pytest.mark.slow
def test_a_cell_gets_a_certificate_for_its_own_host_only(bench: Bench) -> None:
    centre = Centre(bench, "{node}.cells", "{node}", "10.0.0.0/24")
    centre.join("a", "b", "broker")
    assert centre.check_in("a", host="10.0.0.7").is_success
    for name, host in (("b", "a.cells"), ("b", "10.0.0.7"), ("b", "10.0.1.7"), ("broker",) * 2):
        assert code(centre.check_in(name, host=host)) == "cell_host_refused"
    bench.enrol(centre.admin, "roadside", role="edge")
    assert code(centre.check_in("roadside")) == "cell_host_refused"

    pem = centre.check_in("b", host="b").json()["certificate"]
    certificate = x509.load_pem_x509_certificate(pem.encode())
    assert hosts_of(certificate) == ("b",)
    assert "CN=b" not in certificate.subject.rfc4514_string()
    body = {"certificate": pem, "request": bench.request("b")}
    assert code(centre.admin.post(f"{API}/broker-renewals", json=body)) == "broker_refused"
    assert centre.check_in("b", host="b", broker_certificate=pem).json()["certificate"] == pem
    bench.clock.move(days=61)
    assert centre.check_in("b", host="b", broker_certificate=pem).json()["certificate"] != pem


def test_a_check_in_needs_the_cells_key_and_the_time(bench: Bench) -> None:
    centre = Centre(bench)
    centre.start_job()
    centre.join("a")
    assert code(centre.check_in("a", key="other")) == "cell_refused"
    assert code(centre.check_in("nobody")) == "cell_refused"
    assert code(centre.check_in("a_fleet", key="a", host="x.cells")) == "cell_refused"
    assert code(centre.check_in("a", at=5)) == "cell_clock_wrong"
    body = {"check_in": "{}", "signature": "zz"}
    assert code(centre.admin.post(f"{API}/cell-check-ins", json=body)) == "request_invalid"


@pytest.mark.parametrize(
    "wanted",
    [
        {"role": "vehicle", "cell_hosts": ["a"]},
        {"role": "edge", "cell_hosts": ["*.a"]},
        {"role": "edge", "cell_hosts": ["10.0.0.1/99"]},
    ],
)
def test_a_claim_with_hosts_that_cannot_apply_is_refused(bench: Bench, wanted: dict) -> None:
    assert code(bench.client().post(f"{API}/claims", json=wanted)) == "request_invalid"


@pytest.mark.slow
def test_a_cell_gets_a_gateway_for_each_job_and_loses_all_when_revoked(any_bench: Bench) -> None:
    centre = Centre(any_bench)
    any_bench.enrol(centre.admin, "b_fleet")
    centre.start_job(eligible_labels={"region": "north"})
    centre.join("a", "b")
    assert centre.node("a_fleet")["labels"] == {"region": "north"}
    assert centre.node("b_fleet")["role"] == "vehicle"
    assert [bool(job["certificate"]) for job in centre.check_in("b").json()["jobs"]] == [
        True,
        False,
    ]
    assert "user a_fleet\n" in centre.check_in("a").json()["rights"]["acl"]

    assert centre.admin.post(f"{API}/nodes/a/revoke").is_success
    assert centre.listed() == {"b": False}
    assert centre.node("a_fleet")["state"] == "revoked"
    assert code(centre.check_in("a")) == "cell_refused"
    assert centre.admin.delete(f"{API}/cells/a?force=true").is_success
    assert code(centre.enrol("a", key="new")) == "node_exists"


def test_the_list_is_numbered_by_its_changes_and_any_replica_has_the_same(bench: Bench) -> None:
    centre = Centre(bench)
    assert centre.watch.poll() is None
    centre.join("a", "b")
    first = centre.watch.poll()
    centre.check_in("a", state="starting", boot="2")
    assert ShardWatch(bench.plane).poll() == first
    centre.check_in("a", boot="2")
    second = centre.watch.poll()
    assert second.number > first.number
    assert [old != new for old, new in zip(first.cells, second.cells, strict=True)] == [True, False]
    centre.check_in("b", gateways=[{"job": "fleet", "is_up": True}])
    assert centre.watch.poll().cells[1].epoch > second.cells[1].epoch
    centre.check_in("a", state="draining")
    assert centre.listed() == {"a": True, "b": False}
    centre.check_in("a", state="drained")
    assert centre.listed() == {"b": False}


@pytest.mark.slow
def test_a_silent_cell_leaves_the_list_but_not_for_the_control_planes_outage(bench: Bench) -> None:
    centre = Centre(bench)
    centre.join("a", "b")
    centre.check_in("a", gateways=[{"job": "none", "sessions": 7, "backlog_updates": 3}])
    assert 'hetertrain_cell_sessions{cell="a"} 7' in centre.admin.get("/metrics").text
    assert len(centre.listed()) == 2
    bench.clock.move(hours=1)
    for _ in range(6):
        assert len(centre.listed()) == 2
        bench.clock.move(seconds=20)
        centre.check_in("b")
    assert centre.listed() == {"b": False}
    shown = centre.admin.get(f"{API}/cells/a").json()
    assert (shown["state"], shown["sessions"], shown["backlog_updates"]) == ("lost", 0, 3)
    assert 'hetertrain_cell_up{cell="a"} 0' in centre.admin.get("/metrics").text
    centre.check_in("a")
    assert len(centre.listed()) == 2


@pytest.mark.slow
def test_a_silent_cell_raises_an_alert_unless_it_drained_completely(bench: Bench) -> None:
    centre = Centre(bench)
    centre.join("killed", "drained", "stranded", "well")
    centre.check_in("drained", state="drained")
    centre.check_in("stranded", state="drained", gateways=[{"job": "fleet", "backlog_updates": 3}])

    def alerts() -> dict[str, str]:
        centre.listed()
        items = centre.admin.get(f"{API}/alerts").json()["items"]
        return {each["name"]: each["text"] for each in items if each["code"] == "cell_lost"}

    for _ in range(7):
        assert alerts() == {}
        bench.clock.move(seconds=20)
        centre.check_in("well")
    assert alerts() == {
        "killed": "The shard killed has stopped responding.",
        "stranded": "The shard stranded has stopped responding, and holds 3 acknowledged updates.",
    }
    centre.check_in("killed")
    assert list(alerts()) == ["stranded"]


@pytest.mark.slow
def test_only_a_drained_cell_is_removed_and_its_name_enrols_again(any_bench: Bench) -> None:
    centre = Centre(any_bench)
    centre.start_job()
    centre.join("a")
    assert code(centre.enrol("a", key="new")) == "node_exists"
    assert any_bench.client("viewer").post(f"{API}/cells/a/drain").status_code == 403
    assert centre.admin.post(f"{API}/cells/a/drain").is_success
    assert centre.listed() == {"a": True}
    held = [{"job": "fleet", "backlog_updates": 1}]
    for said, why in (({}, "still draining"), ({"state": "drained"}, "1 update of job fleet")):
        assert centre.check_in("a", gateways=held, **said).json()["is_to_drain"]
        refusal = centre.admin.delete(f"{API}/cells/a")
        assert code(refusal) == "cell_not_drained"
        assert why in refusal.text
    centre.check_in("a", state="drained")
    assert centre.admin.delete(f"{API}/cells/a").is_success
    assert centre.node("a_fleet")["state"] == "decommissioned"
    assert code(centre.check_in("a")) == "cell_removed"

    assert centre.enrol("a", key="new").is_success
    assert code(centre.check_in("a")) == "cell_refused"
    assert all(job["certificate"] for job in centre.check_in("a", key="new").json()["jobs"])
    assert centre.listed() == {"a": False}
