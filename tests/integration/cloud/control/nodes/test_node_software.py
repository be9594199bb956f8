"""The fleet by software version, and what nodes are understood to say."""

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_core.base.reasons import Code, Coded, reasons_in
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.protocol.rules.eligibility import parse_rules
from hetertrain_edge.local_trainer import LocalTrainer
from hetertrain_vehicle.rules.permission import unmet
from tests.support.cloud.control import enrol, say
from tests.support.cloud.depot import relay

STATE = NodeState(node="car", job="fleet", cell="cloud", tier="t2", role="vehicle", is_online=True)


def hear(bench, frame):
    listener = Listener(bench.plane, MagicMock(), MagicMock(), lambda *_: False, MagicMock())
    listener._take(topics.state("car", "fleet", "cloud"), frame)


def counted(bench, client):
    bench.plane.save_seen()
    return client.get("/api/v1/fleet").json()["by_software"]


@pytest.mark.slow
def test_nodes_are_counted_and_filtered_by_version_behind_gateways_and_while_parked(bench):
    client = bench.client()
    enrol(bench, client, ["car", "new", "odd", "behind", "unheard"])
    hear(bench, pack(replace(STATE, agent="0.1.0")))
    say(bench, "new", agent="0.10.0")
    say(bench, "odd", agent="\0<b>")
    behind = replace(STATE, node="behind", agent="0.10.0.dev0", skipped_batches=3)
    relay(bench.plane.live, "gate", behind)
    assert client.get("/api/v1/nodes/behind").json()["live"]["skipped_batches"] == 3
    bench.plane.save_seen()
    bench.plane.live = bench.plane.fleet._live = LiveFleet()  # As after a restart.

    names = {
        "0.1.0": "car",
        "0.10.0.dev0": "behind",
        "0.10.0": "new",
        "other": "odd",
        "unknown": "unheard",
    }
    assert counted(bench, client) == dict.fromkeys(names, 1)
    for version, name in names.items():
        items = client.get("/api/v1/nodes", params={"software": version}).json()["items"]
        assert [(each["name"], each["software"]) for each in items] == [(name, version)]
        assert f'nodes_by_software{{version="{version}"}} 1.0' in client.get("/metrics").text


def test_a_retained_will_does_not_undo_an_upgrade_and_a_rollback_shows(bench):
    client = bench.client()
    enrol(bench, client, ["car"])
    say(bench, "car", agent="0.10.0")
    assert counted(bench, client) == {"0.10.0": 1}

    say(bench, "car", agent="0.1.0", is_online=False)
    assert counted(bench, client) == {"0.10.0": 1}

    say(bench, "car", agent="0.9.0.dev0")
    assert counted(bench, client) == {"0.9.0.dev0": 1}


@pytest.mark.slow
def test_the_metric_names_twenty_versions_and_counts_the_rest_together(bench):
    client, names = bench.client(), [f"car-{number}" for number in range(23)]
    enrol(bench, client, names)
    for name in names:
        say(bench, name, agent=f"1.{name}")
    bench.plane.save_seen()

    text = client.get("/metrics").text
    assert text.count("nodes_by_software{") == 21
    assert 'nodes_by_software{version="other"} 3.0' in text


def test_a_nodes_codes_count_and_its_wording_does_not(bench):
    client = bench.client()
    enrol(bench, client, ["car", "moving", "quoting"])
    refusal = unmet(parse_rules(["Vehicle.Speed < 1"]), {"Vehicle.Speed": 52.0})
    held = replace(
        STATE, doing="not_eligible", waiting_for="zu schnell", reasons=reasons_in(refusal)
    )
    hear(bench, pack(held))
    closed = {"is_online": False, "doing": "link_closed"}
    switches = Coded.of(Code.SWITCHING, "wechselt")
    say(bench, "moving", waiting_for=switches, reasons=reasons_in(switches), **closed)
    say(bench, "quoting", waiting_for="goes over to its budget", reasons={}, **closed)

    assert client.get("/api/v1/fleet").json()["not_eligible_by_rule"] == {"Vehicle.Speed < 1": 1}
    nodes = client.get("/api/v1/nodes").json()["items"]
    assert [(each["doing"], each["live"]["reasons"]) for each in nodes] == [
        ("not_eligible", ["rule"]),
        ("offline", ["switching"]),
        ("link_closed", []),
    ]
    assert bench.plane.live.node("car").state.reasons == {"rule": ("Vehicle.Speed < 1", "52")}


@pytest.mark.variations
@pytest.mark.parametrize("labels", [{"a b": "x"}, {"": "x"}, {"a": "x\ny"}, {"a": "x" * 129}])
def test_a_job_cannot_ask_for_a_label_that_no_node_can_have_but_a_stored_one_opens(bench, labels):
    client, path = bench.client(), "/api/v1/jobs"
    good = {"task": "hetertrain_lab.driving:DrivingTask"}
    bad = good | {"eligible_labels": labels}

    def change(specification):
        tag = client.get(f"{path}/a").headers["etag"]
        return client.put(f"{path}/a", json=specification, headers={"If-Match": tag})

    refused = [client.post(path, json={"name": "a", "specification": bad})]
    assert client.post(path, json={"name": "a", "specification": good}).is_success
    refused.append(change(bad))
    assert [(r.status_code, r.json()["code"]) for r in refused] == [(422, "label_invalid")] * 2

    with bench.plane.database.begin() as transaction:
        job = transaction.get(Job, "a")
        job.specification = job.specification | bad
    assert change(bad | {"priority": 1}).is_success


def test_a_gateways_local_trainer_has_a_code_while_it_does_not_run(monkeypatch):
    monkeypatch.setattr("hetertrain_core.base.child_process.ChildProcess.poll", lambda *_: "")
    trainer = LocalTrainer((), MagicMock())
    assert reasons_in(trainer.state) == {"trainer_starting": ()}
    trainer.poll(0.0)
    assert reasons_in(trainer.state) == {"trainer_ended": ()}
