"""What the API says of the fleet and does to many nodes, on SQLite and on PostgreSQL."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import event, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.broker.access import Rights
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.nodes import fleet
from hetertrain_core.base.errors import TransportError
from tests.support.builders import unmet_rule
from tests.support.cloud.control import JOB, Bench, code, control_plane, enrol, say
from tests.support.servers.postgres import Postgres, num_waiting
from tests.support.waiting import wait_until


class Broker:
    """A broker's rules, as far as it is told of them."""

    def __init__(self) -> None:
        self.rights: dict[str, Rights | None] = {}
        self.is_reached = True

    def reconcile(self, read: Callable[[], Any]) -> int:
        return len(read())

    def apply(self, user: str, read: Callable[[], Rights | None]) -> None:
        if not self.is_reached:
            raise TransportError("it does not answer")
        self.rights[user] = read()


@pytest.fixture
def told(any_bench: Bench) -> tuple[Bench, TestClient]:
    """A fleet of which some nodes say something, and a viewer."""
    client = any_bench.client()
    enrol(any_bench, client, ["bus-1", "bus-2", "Bus-3"], labels={"region": "north"})
    enrol(any_bench, client, ["car-1", "car_2"], labels={"region": "south", "kind": "car"})
    client.post("/api/v1/nodes/bus-2/revoke")
    say(any_bench, "car-1", doing="training")
    any_bench.plane.save_seen()
    held = unmet_rule("Vehicle.Speed < 1", "52")
    gone: dict[str, Any] = {"doing": "link_closed", "waiting_for": held, "is_online": False}
    say(any_bench, "car-1", **gone, cell="rsu-1", version=7, updates=2)
    figures: dict[str, Any] = {"bytes_up": 10, "bytes_down": 1, "version": 7, "updates": 1}
    say(any_bench, "bus-1", doing="training", tier="t1", **figures)
    stopped: dict[str, Any] = {"doing": "not_eligible", "waiting_for": held, "job": "other"}
    say(any_bench, "Bus-3", **stopped, bytes_up=5, version=9, updates=4)
    say(any_bench, "bus-2", doing="training")
    say(any_bench, "stranger", doing="training")
    return any_bench, any_bench.client("viewer")


FOUND: dict[str, set[str]] = {
    "doing=training": {"bus-1", "bus-2"},
    "doing=training&state=active": {"bus-1"},
    "doing=offline": {"car_2"},
    "doing=link_closed": {"car-1"},
    "tier=t1": {"bus-1"},
    "cell=rsu-1": {"car-1"},
    "job=other": {"Bus-3"},
    "is_online=true": {"bus-1", "bus-2", "Bus-3"},
    "is_online=false": {"car-1", "car_2"},
    "is_online=true&label=region=north&contains=BUS&state=active": {"bus-1", "Bus-3"},
    "contains=bus": {"bus-1", "bus-2", "Bus-3"},
    "held_by=Vehicle.Speed %3C 1": {"Bus-3"},
    "held_by=Vehicle.Speed %3C 2": set(),
    "contains=_": {"car_2"},
    "expires_within_days=29": set(),
    "expires_within_days=31": {"bus-1", "Bus-3", "car-1", "car_2"},
    "expires_within_days=31&is_online=true": {"bus-1", "Bus-3"},
}


@pytest.mark.slow
def test_nodes_are_found_by_all_that_is_asked_for_and_counted(
    told: tuple[Bench, TestClient],
) -> None:
    answers = {query: told[1].get(f"/api/v1/nodes?{query}").json() for query in FOUND}
    found = {q: {node["name"] for node in answer["items"]} for q, answer in answers.items()}
    assert found == FOUND
    totals = {query: answer["total"] for query, answer in answers.items()}
    assert totals == {query: len(names) for query, names in FOUND.items()}


IN_ORDER = {
    "sort=bytes_up": ["bus-2", "car-1", "Bus-3", "bus-1", "car_2"],
    "sort=bytes_up&descending=true": ["bus-1", "Bus-3", "bus-2", "car-1", "car_2"],
    "sort=bytes_up&descending=true&is_online=true": ["bus-1", "Bus-3", "bus-2"],
    "sort=version": ["bus-1", "car-1", "Bus-3", "bus-2", "car_2"],
    "sort=version&descending=true": ["Bus-3", "bus-1", "car-1", "bus-2", "car_2"],
    "sort=updates&descending=true": ["Bus-3", "car-1", "bus-1", "bus-2", "car_2"],
    "sort=seen": ["car-1", "Bus-3", "bus-1", "bus-2", "car_2"],
    "sort=seen&descending=true": ["Bus-3", "bus-1", "bus-2", "car-1", "car_2"],
}


@pytest.mark.slow
def test_nodes_are_sorted_by_what_they_said_and_who_said_nothing_is_last(
    told: tuple[Bench, TestClient],
) -> None:
    answers = {query: told[1].get(f"/api/v1/nodes?{query}").json() for query in IN_ORDER}
    found = {q: [node["name"] for node in answer["items"]] for q, answer in answers.items()}
    assert found == IN_ORDER


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize(
    "query",
    [
        "is_online=true",
        "",
        "sort=name&descending=true",
        "is_online=true&sort=name&descending=true",
        *IN_ORDER,
    ],
)
def test_pages_of_what_is_asked_for_are_whole_and_say_how_many_there_are(
    told: tuple[Bench, TestClient], query: str
) -> None:
    whole = told[1].get(f"/api/v1/nodes?{query}").json()
    names, cursor, totals = [], "", set()
    while cursor is not None:
        more = f"&cursor={cursor}" if cursor else ""
        page = told[1].get(f"/api/v1/nodes?limit=1&{query}{more}").json()
        names += [node["name"] for node in page["items"]]
        totals.add(page["total"])
        cursor = page["next_cursor"]
    assert names == [node["name"] for node in whole["items"]]
    assert totals == {len(names)}


@pytest.mark.parametrize("direction", ["", "&descending=true"])
def test_the_second_page_has_nodes_though_all_have_moved_on_since_the_first(
    bench: Bench, direction: str
) -> None:
    client = bench.client()
    names = [f"car-{number}" for number in range(6)]
    enrol(bench, client, names)

    def page(query: str) -> dict[str, Any]:
        for name in names:
            updates[name] += 100
            say(bench, name, updates=updates[name])
        answer: dict[str, Any] = client.get(f"/api/v1/nodes?sort=updates{query}").json()
        return answer

    updates = {name: number for number, name in enumerate(names)}
    first = page(f"&limit=3{direction}")
    second = page(f"&limit=3{direction}&cursor={first['next_cursor']}")

    found = [node["name"] for node in first["items"] + second["items"]]
    assert found == sorted(names, reverse=bool(direction))
    assert second["next_cursor"] is None


def test_a_cursor_of_another_order_is_refused(bench: Bench) -> None:
    answer = bench.client().get("/api/v1/nodes?sort=version&cursor=car-1")
    assert code(answer) == "cursor_invalid"


def test_the_fleet_is_counted_as_lists_of_active_nodes_find_it(
    told: tuple[Bench, TestClient],
) -> None:
    viewer = told[1]
    fleet = viewer.get("/api/v1/fleet").json()

    assert fleet["by_state"] == {"active": 4, "revoked": 1}
    assert fleet["by_role"] == {"vehicle": 4}
    assert (fleet["online"], fleet["online_not_active"]) == (2, 2)
    assert fleet["by_doing"] == {
        "link_closed": 1,
        "not_eligible": 1,
        "offline": 1,
        "training": 1,
    }
    assert fleet["not_eligible_by_rule"] == {"Vehicle.Speed < 1": 1}
    assert fleet["labels"] == {"region": {"north": 2, "south": 2}, "kind": {"car": 2}}
    assert (fleet["bytes_up"], fleet["bytes_down"]) == (15, 1)
    assert fleet["certificates_expiring"] == 0
    menus = {"by_doing": "doing", "by_tier": "tier", "by_cell": "cell"}
    for menu, name in (menus | {"not_eligible_by_rule": "held_by"}).items():
        for choice, count in fleet[menu].items():
            asked = {"state": "active", name: choice}
            found = viewer.get("/api/v1/nodes", params=asked).json()
            assert (choice, found["total"]) == (choice, count)


def test_only_who_says_where_it_is_stands_on_the_map(told: tuple[Bench, TestClient]) -> None:
    bench, viewer = told
    say(bench, "bus-1", doing="training", latitude=48.1, longitude=11.5)
    say(bench, "car-1", is_online=False, latitude=48.2, longitude=0.0)
    say(bench, "stranger", latitude=1.0, longitude=1.0)
    every = viewer.get("/api/v1/fleet/positions").json()
    assert every["total"] == 2
    assert [(each["node"], each["doing"]) for each in every["items"]] == [
        ("bus-1", "training"),
        ("car-1", "offline"),
    ]
    found = viewer.get("/api/v1/fleet/positions?is_online=true").json()["items"]
    assert found == [{"node": "bus-1", "latitude": 48.1, "longitude": 11.5, "doing": "training"}]


def test_those_are_counted_for_which_all_that_is_asked_for_holds(
    told: tuple[Bench, TestClient],
) -> None:
    bench, viewer = told
    of_job = viewer.get("/api/v1/fleet?job=fleet").json()
    assert of_job["by_state"] == {"active": 2, "revoked": 1}
    assert of_job["by_doing"] == {"link_closed": 1, "training": 1}
    assert of_job["labels"] == {"kind": {"car": 1}, "region": {"north": 1, "south": 1}}
    north = viewer.get("/api/v1/fleet?label=region=north").json()
    assert north["by_doing"] == {"not_eligible": 1, "training": 1}
    assert (north["online"], north["online_not_active"]) == (2, 1)
    assert viewer.get("/api/v1/fleet?contains=car").json()["by_doing"] == {
        "link_closed": 1,
        "offline": 1,
    }
    bench.clock.move(days=24)
    assert viewer.get("/api/v1/fleet?contains=car").json()["certificates_expiring"] == 2


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_fleet_is_counted_now_and_then_and_a_small_one_for_each_look(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    client, seconds = bench.client(), itertools.count()
    monkeypatch.setattr(fleet, "LARGE", 2 if is_large else 1000)
    bench.plane.live.clock = lambda: next(seconds) / 1000  # Time that passes with each look at it.
    enrol(bench, client, ["car-1", "car-2"])

    def online() -> int:
        return int(client.get("/api/v1/fleet").json()["online"])

    assert online() == 0
    say(bench, "car-1")
    assert online() == (0 if is_large else 1)
    for _ in range(round(1000 * fleet.CENSUS_SECONDS_MAX)):
        bench.plane.live.clock()
    assert online() == 1


def test_a_list_by_what_nodes_do_takes_as_many_queries_whatever_the_fleets_size(
    bench: Bench,
) -> None:
    client = bench.client()
    enrol(bench, client, [f"car-{number:02}" for number in range(20)])
    statements: list[str] = []
    event.listen(
        bench.plane.database.engine,
        "before_cursor_execute",
        lambda _conn, _cursor, statement, *_: statements.append(statement),
    )
    for limit in (1, 20):
        client.get(f"/api/v1/nodes?is_online=false&limit={limit}")
    assert len([each for each in statements if " FROM node" in each.replace("\n", " ")]) == 6


def test_a_node_shows_what_it_does_as_it_is_counted(told: tuple[Bench, TestClient]) -> None:
    shown = {node["name"]: node["doing"] for node in told[1].get("/api/v1/nodes").json()["items"]}
    assert shown == {
        "bus-1": "training",
        "bus-2": "training",
        "Bus-3": "not_eligible",
        "car-1": "link_closed",
        "car_2": "offline",
    }


# Explanations


def test_a_node_says_why_it_does_not_train(bench: Bench) -> None:
    client = bench.client()

    def why(node: str = "car-1") -> dict[str, Any]:
        answer: dict[str, Any] = client.get(f"/api/v1/nodes/{node}/explanation").json()
        return answer

    enrol(bench, client, ["car-1"])
    assert why()["summary"] == "There is no job yet."
    client.post("/api/v1/jobs", json=JOB)
    stopped = why()
    assert stopped["summary"] == "Job fleet has not been started."
    first = next(check for check in stopped["checks"] if check["state"] != "ok")
    assert (first["state"], first["code"], first["link"]) == ("waiting", "job", "/jobs/fleet")
    assert client.get("/api/v1/nodes/nobody/explanation").status_code == 404


# Actions


def test_an_action_on_many_nodes_does_what_can_be_done_and_says_what_not(any_bench: Bench) -> None:
    client = any_bench.client("operator")
    broker = Broker()
    any_bench.plane.access = broker
    enrol(any_bench, client, ["car-1", "car-2"], needs_approval=True)
    enrol(any_bench, client, ["car-3"])

    def act(action: str, *nodes: str, **more: Any) -> list[tuple[str, bool, str]]:
        body = {"action": action, "nodes": nodes} | more
        results = client.post("/api/v1/nodes/actions", json=body).json()["results"]
        return [(each["node"], each["is_done"], each["code"]) for each in results]

    assert act("approve", "car-1", "nobody", "car-3", "car-1") == [
        ("car-1", True, "done"),
        ("nobody", False, "node_unknown"),
        ("car-3", False, "node_not_pending"),
    ]
    assert broker.rights["car-1"] is not None
    any_bench.plane.access_changed.clear()
    labels = {"region": "north", "kind": None}
    assert act("label", "car-1", "car-3", labels=labels) == [
        ("car-1", True, "done"),
        ("car-3", True, "done"),
    ]
    assert any_bench.plane.access_changed.is_set()
    assert client.get("/api/v1/nodes/car-3").json()["labels"] == {"region": "north"}
    assert act("label", "car-3", labels={"region": None, "kind": "car"})[0][1]
    assert client.get("/api/v1/nodes/car-3").json()["labels"] == {"kind": "car"}
    assert act("revoke", "car-1", "car-2") == [("car-1", True, "done"), ("car-2", True, "done")]
    assert broker.rights["car-1"] is broker.rights["car-2"] is None
    entries = client.get("/api/v1/audit?kind=node&object=car-1").json()["items"]
    assert [entry["action"] for entry in entries] == [
        "node_revoked",
        "node_relabelled",
        "node_approved",
        "node_enrolled",
    ]
    assert client.get("/api/v1/audit/verification").json()["broken_at"] is None


def test_an_action_on_many_nodes_is_done_though_others_write_to_them_in_another_order(
    tmp_path: Path, postgres: Postgres
) -> None:
    with control_plane(tmp_path, postgres.database("actions")) as bench:
        client = bench.client()
        names = [f"car-{number}" for number in range(3)]
        enrol(bench, client, names)
        with ThreadPoolExecutor(1) as pool, bench.plane.database.begin() as others:
            lock(others, "car-1")
            order = {"action": "label", "nodes": names, "labels": {"region": "north"}}
            answer = pool.submit(client.post, "/api/v1/nodes/actions", json=order)
            wait_until(
                lambda: num_waiting(bench.plane.database) == 1, "the action at the locked node"
            )
            lock(others, "car-0")
            others.commit()
            results = answer.result(30).json()["results"]
        assert [each["code"] for each in results] == ["done"] * 3


def lock(transaction: Transaction, node: str) -> None:
    """Lock a node as whoever changes it."""
    transaction.execute(select(Node.name).where(Node.name == node).with_for_update())


def test_a_broker_that_is_away_is_told_of_revoked_nodes_later(bench: Bench) -> None:
    client = bench.client()
    enrol(bench, client, ["car-1", "car-2"])
    broker = Broker()
    broker.is_reached = False
    bench.plane.access = broker
    bench.plane.access_changed.clear()
    body = {"action": "revoke", "nodes": ["car-1", "car-2"]}
    results = client.post("/api/v1/nodes/actions", json=body).json()["results"]
    assert {(each["is_done"], each["code"]) for each in results} == {(False, "broker_unreachable")}
    assert bench.plane.access_changed.is_set()
    assert client.get("/api/v1/nodes?state=revoked").json()["total"] == 2


@pytest.mark.parametrize(
    "body",
    [
        {"action": "label", "nodes": ["car-1"]},
        {"action": "revoke", "nodes": ["car-1"], "labels": {}},
        {"action": "revoke", "nodes": []},
        {"action": "revoke", "nodes": [f"car-{number}" for number in range(501)]},
        {"action": "paint", "nodes": ["car-1"]},
    ],
)
def test_a_wrong_action_is_refused_before_anything_is_done(
    bench: Bench, body: dict[str, Any]
) -> None:
    client = bench.client()
    assert client.post("/api/v1/nodes/actions", json=body).status_code == 422
    viewer = bench.client("viewer").post(
        "/api/v1/nodes/actions", json={"action": "revoke", "nodes": ["car-1"]}
    )
    assert viewer.json()["code"] == "right_missing"


def test_a_node_takes_no_more_labels_than_it_may_have(bench: Bench) -> None:
    client = bench.client()
    enrol(bench, client, ["car-1"], labels={f"a{number}": "x" for number in range(10)})
    body = {"action": "label", "nodes": ["car-1"], "labels": dict.fromkeys("bcdefgh", "x")}
    (result,) = client.post("/api/v1/nodes/actions", json=body).json()["results"]
    assert (result["is_done"], result["code"]) == (False, "labels_too_many")


# Saved filters


def test_anybody_with_a_login_keeps_filters_of_their_own(any_bench: Bench) -> None:
    viewer, operator = any_bench.log_in("viewer"), any_bench.log_in("operator")

    def names(client: TestClient) -> list[str]:
        return [item["name"] for item in client.get("/api/v1/me/filters").json()["items"]]

    kept = viewer.put("/api/v1/me/filters/Slow links", json={"query": "state=active&tier=t0"})
    assert kept.json()["query"] == "state=active&tier=t0"
    viewer.put("/api/v1/me/filters/Slow links", json={"query": "tier=t1"})
    viewer.put("/api/v1/me/filters/all", json={"query": ""})
    assert names(viewer) == ["Slow links", "all"]
    assert viewer.get("/api/v1/me/filters").json()["items"][0]["query"] == "tier=t1"
    assert names(operator) == []
    assert operator.delete("/api/v1/me/filters/all").status_code == 404
    assert viewer.delete("/api/v1/me/filters/all").status_code == 204
    assert names(viewer) == ["Slow links"]
    bad = viewer.put("/api/v1/me/filters/x", json={"query": "<script>"})
    assert bad.status_code == 422


def test_a_token_reads_its_users_filters_and_changes_none(bench: Bench) -> None:
    bench.log_in("viewer").put("/api/v1/me/filters/mine", json={"query": "tier=t0"})
    token = bench.client("viewer")
    assert len(token.get("/api/v1/me/filters").json()["items"]) == 1
    assert token.delete("/api/v1/me/filters/mine").json()["code"] == "login_needed"
    assert token.put("/api/v1/me/filters/x", json={"query": ""}).json()["code"] == "login_needed"


@pytest.mark.slow
def test_a_user_keeps_so_many_filters(bench: Bench) -> None:
    viewer = bench.log_in("viewer")
    for number in range(50):
        viewer.put(f"/api/v1/me/filters/{number}", json={"query": ""})
    more = viewer.put("/api/v1/me/filters/more", json={"query": ""})
    assert more.json()["code"] == "filters_too_many"
    assert viewer.put("/api/v1/me/filters/7", json={"query": "tier=t0"}).status_code == 200
