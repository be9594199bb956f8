"""The cloud asks for each inventory once, and counts parked vehicles by what they lack."""

import zlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.job_libraries import find_libraries, machine_of
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.server.leader.inventories import Inventories
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_core.base.bundles import own_bundle
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.inventory import Inventory
from hetertrain_core.protocol.frames import pack
from hetertrain_core.releases.packages.machine import this_machine
from hetertrain_core.releases.packages.package_outline import Libraries
from hetertrain_core.releases.packages.packages import write_package
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_queries import CellQueries
from hetertrain_vehicle.releases.own_inventory import OwnInventory
from tests.support.builders import make_state
from tests.support.cloud.control import TASK, enrol, say
from tests.support.cloud.depot import relay
from tests.support.nodes.publishers import ANNA, LIST


def test_parked_vehicles_are_counted_and_those_without_an_inventory_are_unknown(any_bench):
    client, inventories = any_bench.client(), Inventories(any_bench.plane)
    client.post("/api/v1/jobs", json={"name": "fleet", "specification": {"task": TASK}})
    with any_bench.plane.change("test") as change:
        change.find(Job, "fleet").libraries = {"requirements": ["kit>=2"]}
    versions = {"a": "1", "b": "1", "c": "2", "downgraded": "2"}
    enrol(any_bench, client, [*versions, "old"])
    enrol(any_bench, client, ["gateway"], role="edge")
    machines = {n: replace(this_machine(), distributions={"kit": v}) for n, v in versions.items()}
    inventories.review(Inventory(node=n, payload=each.packed()) for n, each in machines.items())
    say(any_bench, "a", is_online=False)
    say(any_bench, "downgraded")

    assert not inventories.review([])
    job = client.get("/api/v1/jobs/fleet").json()
    assert [job["libraries"][key] for key in ("met", "unmet", "unknown")] == [1, 2, 2]
    assert job["libraries"]["reasons"] == {"kit>=2 is missing (found 1)": 2}
    assert (job["vehicles_eligible"], job["nodes_eligible"]) == (5, 6)
    assert client.get("/api/v1/nodes/a").json()["inventory"]["distributions"] == {"kit": "1"}


def test_an_inventory_crosses_a_gateway_once_and_only_from_its_vehicle(bench):
    enrol(bench, bench.client(), ["car"])
    own, inventories, sent = OwnInventory("car", is_shared=True), Inventories(bench.plane), []
    link = SimpleNamespace(publish=sent.extend)
    questions = CellQueries("edge", "fleet", link, link)
    listener = Listener(bench.plane, None, None, lambda *_: False, None)
    say(bench, "edge", role="edge")
    relay(bench.plane.live, "edge", make_state("car", inventory=own.poll(0)))

    (request,), (answer,) = inventories.review([]), own.answer(0)
    questions.handle_north(mqtt.Received(request.topic, request.frame), 0.0)
    questions.handle_south(mqtt.Received(answer.topic, answer.frame), 0)
    assert [each.topic for each in sent] == [topics.inbox("car"), topics.log("edge")]
    listener._take(sent[1].topic, sent[1].frame)
    listener._take(topics.log("other"), pack(Inventory(node="car", payload=b"x")))
    assert not inventories.review(listener.take_inventories())
    assert not Inventories(bench.plane).review([])  # As after a restart.
    assert not own.answer(1)


def test_a_vehicle_that_takes_no_code_tells_nothing():
    own = OwnInventory("car", is_shared=False)
    assert (own.poll(0), own.answer(0)) == (0, ())


@pytest.mark.parametrize("plain", [b"[]", b"\xff", b"[" * 99_999], ids=["list", "bytes", "large"])
def test_a_malformed_inventory_is_unknown(plain):
    assert machine_of(plain) is machine_of(zlib.compress(plain)) is None


def test_the_cloud_names_only_what_its_export_lacks(tmp_path):
    (file := tmp_path / "lens.py").touch()
    needed = Libraries(requirements=("video",), for_export=("absent", "lens", "rich"))
    write_package(
        tmp_path / "made", {f"{own_bundle()}/lens.py": file}, needed, ("anna", ANNA, LIST)
    )
    stored, (warning,) = find_libraries(StoredPackage(tmp_path / "made", True))
    assert Libraries(**stored) == needed
    assert "the cloud lacks absent" in warning


@pytest.mark.variations
@pytest.mark.parametrize(
    ("lines", "verdict"),
    [
        (["onnxruntime>=1.20"], "met"),
        (['stats; "tegra" in platform_release'], "unknown"),
        (['stats; platform_release >= "5" and python_version < "3"'], "met"),
        (['stats; "x" not in platform_version or python_version > "3"'], "unmet"),
        (["kit[video]"], "unknown"),
        (["kit[video]", "absent"], "unmet"),
    ],
)
def test_what_only_a_vehicle_can_check_is_unknown(bench, lines, verdict):
    client = bench.client()
    client.post("/api/v1/jobs", json={"name": "fleet", "specification": {"task": TASK}})
    with bench.plane.change("test") as change:
        change.find(Job, "fleet").libraries = {"requirements": lines}
    enrol(bench, client, ["car"])
    machine = replace(this_machine(), distributions={"kit": "1", "onnxruntime-gpu": "1.23"})
    Inventories(bench.plane).review([Inventory(node="car", payload=machine.packed())])
    assert client.get("/api/v1/jobs/fleet").json()["libraries"][verdict] == 1
