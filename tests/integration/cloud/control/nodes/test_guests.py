"""The control plane admits members where it hears them, and forgets what no broker needs."""

from dataclasses import replace

import pytest

from hetertrain_cloud.control.broker import rosters
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_core.link.service import first_state
from tests.support.cloud.control import JOB, Bench

NORTH = {"region": "north"}


@pytest.fixture
def fleet(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Two members and an outsider, a shard and a depot, whose brokers list nobody unasked."""
    monkeypatch.setattr(rosters, "MEMBERS_MAX", 0)
    monkeypatch.setattr(rosters, "UNLISTED_MEMBERS_MAX", 0)
    admin = bench.client()
    job = JOB | {"specification": JOB["specification"] | {"eligible_labels": NORTH}}
    assert admin.post("/api/v1/jobs", json=job).is_success
    for name, labels in (("car-1", NORTH), ("car-2", NORTH), ("car-3", {})):
        bench.enrol(admin, name, labels=labels)
    for name in ("shard", "depot"):
        bench.enrol(admin, name, role="edge")
        with bench.plane.database.begin() as transaction:
            usual = {"port": 1, "state": "serving", "seen_at": bench.clock.now()}
            transaction.add(Shard(name=name, host=name, is_listed=name == "shard", **usual))
    return bench


def listed(bench: Bench, shard: str = "") -> list[str]:
    bench.plane.guests.review(bench.clock.now())
    acl = bench.plane.acl.files("", [shard] if shard else [], shard).acl
    return [line[5:] for line in acl.splitlines() if line.startswith("user car")]


def test_a_depot_keeps_its_vehicles_for_months_also_one_that_joins_the_job_later(fleet):
    assert (listed(fleet, "shard"), listed(fleet, "depot")) == (["car-1", "car-2"], [])
    fleet.plane.guests.hear("depot", ["car-1", "car-3"])
    assert listed(fleet, "depot") == ["car-1"]
    fleet.clock.move(days=100)
    with fleet.plane.database.begin() as transaction:
        transaction.get(Node, "car-3").labels = NORTH
    fleet.clock.move(minutes=1)
    fleet.plane.guests.hear("depot", ["car-1"])
    assert listed(fleet, "depot") == ["car-1", "car-3"]
    fleet.clock.move(days=100)
    assert listed(fleet, "depot") == ["car-1"]


def test_the_clouds_broker_lists_those_that_stay_there(fleet):
    state = first_state(node="car-1", job="none", cell="cloud", tier="t2", role="vehicle")
    fleet.plane.live.see(state)
    fleet.plane.live.see(replace(state, node="car-2", is_online=False))
    fleet.plane.guests.hear("cloud", ["car-1", "car-2"])
    assert listed(fleet) == []
    assert listed(fleet) == ["car-1"]
    assert listed(fleet, "depot") == []


def test_a_revoked_node_is_locked_out_until_long_after_its_certificates_have_expired(fleet):
    assert fleet.client().post("/api/v1/nodes/car-3/revoke").is_success
    for days, names in ((0, ["car-3"]), (89, ["car-3"]), (3, [])):
        fleet.clock.move(days=days)
        fleet.plane.forget_expired()
        assert listed(fleet, "depot") == names
