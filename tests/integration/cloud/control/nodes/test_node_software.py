"""The fleet by software version, and what nodes of each version are understood to say."""

import json
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from hetertrain.core.frames import pack, unpack
from hetertrain.core.messages import NodeState
from hetertrain.core.reasons import Code, Coded, reasons_in
from hetertrain.core.rules.eligibility import first_unmet, parse_rules
from hetertrain.upgrade.old_members import member_of
from hetertrain.wire import topics
from hetertrain.wire.reports import CellMembers
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.nodes.node_reasons import reasons_of
from hetertrain_cloud.server.listener import Listener
from hetertrain_edge.local_trainer import LocalTrainer
from hetertrain_vehicle.rules.permission import unmet
from tests.support.cloud.control import enrol, say
from tests.support.compat.releases import extract

FRAMES = """
import json
from hetertrain.core.frames import pack
from hetertrain.core.tiers import TIERS
from hetertrain.service import first_state
from hetertrain.wire.node.uplink import Uplink
state = first_state(node="car", job="fleet", cell="cloud", tier="t2", role="vehicle")
uplink = Uplink(state, TIERS["t2"])
will = uplink.will.frame
uplink.report(state)
print(json.dumps([will.hex(), pack(uplink.state).hex()]))
"""
STATE = NodeState(node="car", job="fleet", cell="cloud", tier="t2", role="vehicle", is_online=True)


def hear(bench, frame, topic=None):
    listener = Listener(bench.plane, MagicMock(), MagicMock(), lambda *_: False, MagicMock())
    listener._take(topic or topics.state("car", "fleet", "cloud"), frame)


def counted(bench, client):
    bench.plane.save_seen()
    return client.get("/api/v1/fleet").json()["by_software"]


@pytest.mark.slow
@pytest.mark.parametrize(("commit", "version"), [("9600e20", "0.2.0"), ("2f97f46", "0.3.0")])
def test_a_release_is_told_by_its_own_heartbeat_and_last_will(bench, commit, version):
    will, beat = map(bytes.fromhex, json.loads(extract(commit).python("-Pc", FRAMES)))
    client = bench.client()
    enrol(bench, client, ["car"])
    assert unpack(beat).agent == "0.1.0"

    for frame in (will, beat):
        hear(bench, frame)
        assert counted(bench, client) == {version: 1}
    assert member_of(unpack(beat), 0.0).agent == version


@pytest.mark.slow
def test_nodes_are_counted_and_filtered_by_version_behind_gateways_and_while_parked(bench):
    client = bench.client()
    enrol(bench, client, ["car", "new", "odd", "behind", "unheard"])
    hear(bench, pack(replace(STATE, agent="0.1.0")), topics.first_state("car"))
    say(bench, "new", agent="0.4.0")
    say(bench, "odd", agent="\0<b>")
    member = member_of(
        replace(STATE, node="behind", agent="0.1.0", plan="", skipped_batches=3), 0.0
    )
    report = CellMembers(job="fleet", cell="gate", number=1, part=0, parts=1, members=(member,))
    bench.plane.live.on_members(unpack(pack(report)), {"behind"})
    assert client.get("/api/v1/nodes/behind").json()["live"]["skipped_batches"] == 3
    bench.plane.save_seen()
    bench.plane.live = bench.plane.fleet._live = LiveFleet()  # As after a restart.

    names = {
        "0.1.0": "car",
        "0.3.0": "behind",
        "0.4.0": "new",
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
    say(bench, "car", agent="0.4.0")
    assert counted(bench, client) == {"0.4.0": 1}

    say(bench, "car", agent="0.1.0", is_online=False)
    hear(bench, pack(replace(STATE, is_online=False)), topics.first_state("car"))
    assert counted(bench, client) == {"0.4.0": 1}

    say(bench, "car", agent="0.1.0", plan="")
    assert counted(bench, client) == {"0.3.0": 1}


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
    assert member_of(held, 0.0).reasons == {"rule": ("Vehicle.Speed < 1", "52")}


@pytest.mark.parametrize(
    ("rule", "signals", "wording"),
    [
        ("a < 1", {"a": 52.0}, "a < 1: it is 52"),
        ("a < 1 or b == true", {"b": False}, "a < 1: it is not known; or b == true: it is false"),
    ],
)
def test_an_older_nodes_wording_gives_the_codes_that_a_new_one_sends(rule, signals, wording):
    older = replace(STATE, doing="not_eligible", waiting_for=wording)
    assert reasons_of(older) == reasons_in(first_unmet(parse_rules([rule]), signals))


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
    monkeypatch.setattr("hetertrain.child_process.ChildProcess.poll", lambda *_: "")
    trainer = LocalTrainer((), MagicMock())
    assert reasons_in(trainer.state) == {"trainer_starting": ()}
    trainer.poll(0.0)
    assert reasons_in(trainer.state) == {"trainer_ended": ()}
