"""What happened to a node, as the API tells it."""

from __future__ import annotations

import re
from typing import Any

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import func, select, text
from sqlalchemy.exc import OperationalError

from hetertrain_cloud.aggregator.refusals import RefusalLog
from hetertrain_cloud.control.db.tables import NodeEvent
from hetertrain_cloud.control.nodes import events
from hetertrain_cloud.control.nodes.events import Event
from hetertrain_cloud.store.history import open_store
from hetertrain_core.protocol.messages import UpdateOutcome
from hetertrain_core.storage.store import WAIT_SECONDS
from tests.support.builders import note_version, refusal
from tests.support.cloud.control import JOB, Bench, enrol, say


class Seconds:
    """Monotonic seconds that stand still until they are moved."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_nodes_timeline_has_what_was_done_to_it_and_what_it_said(any_bench: Bench) -> None:
    client, live = any_bench.client("operator"), any_bench.plane.live
    enrol(any_bench, client, ["car-1"])
    any_bench.clock.move(seconds=60)
    say(any_bench, "car-1", doing="training")
    say(any_bench, "car-1", doing="not_eligible", waiting_for="Vehicle.Speed < 1: it is 52")
    live.events.add(Event("nobody", "online", "", 0.0))
    any_bench.plane.save_events()
    any_bench.clock.move(days=20)
    patch = {"labels": {"region": "north"}}
    client.patch("/api/v1/nodes/car-1", json=patch, headers={"If-Match": "*"})
    renewed = client.post("/api/v1/renewals", json={"request": any_bench.request("car-1")})
    assert renewed.status_code == 200
    any_bench.clock.move(seconds=60)
    any_bench.plane.save_events()

    def page(query: str, by: TestClient = client) -> dict[str, Any]:
        answer: dict[str, Any] = by.get(f"/api/v1/nodes/car-1/events?{query}").json()
        return answer

    lines = page("limit=10")["items"]
    assert [line["kind"] for line in lines] == ["renewed", "relabelled", "not_eligible", "enrolled"]
    assert (lines[1]["text"], lines[1]["actor"]) == ("region=north", "a-operator")
    assert lines[2]["text"] == "Vehicle.Speed < 1: it is 52"
    first = page("limit=3")
    rest = page(f"limit=3&cursor={first['next_cursor']}")
    assert first["items"] + rest["items"] == lines
    assert rest["next_cursor"] is None
    seen = page("limit=10", any_bench.client("viewer"))["items"]
    assert {line["actor"] for line in seen} == {None}


def test_a_nodes_timeline_has_its_updates_in_a_row_an_hour_and_what_was_refused(
    any_bench: Bench,
) -> None:
    client, plane, clock = any_bench.client(), any_bench.plane, Seconds()
    plane.live.clock = clock
    enrol(any_bench, client, ["car-1", "car-2"])
    client.post("/api/v1/jobs", json=JOB)
    directory = any_bench.directory / "jobs" / "fleet"
    directory.mkdir(parents=True)
    store = open_store(directory)
    book = RefusalLog(store)

    def cut(version: int, *nodes: str) -> None:
        note_version(directory, version, *([node, version, 0, 1, 1, 1.0] for node in nodes))

    cut(1, "car-1")
    plane.save_events()
    for version in range(2, 9):
        cut(version, "car-1", "car-1", "car-2")
        book.note(
            refusal(
                node="car-1",
                reason="norm",
                detail="9 is\0over 3",
                outcome=str(UpdateOutcome.QUARANTINED),
            ),
            0,
        )
        book.flush(60.0 * version)
        store.commit(60.0 * version)
        store.commit(60.0 * version + WAIT_SECONDS)
        plane.save_events()
    clock.now += 3600.0
    plane.save_events()

    lines = client.get("/api/v1/nodes/car-1/events").json()["items"]
    told = {(line["kind"], line["count"], *re.findall(r"\d+", line["text"])) for line in lines}
    assert told == {
        ("enrolled", 1),
        ("contributed", 2, "2"),
        ("contributed", 12, "3", "8"),
        ("quarantined", 1, "9", "3"),
        ("quarantined", 6, "9", "3"),
    }
    assert not any("\0" in line["text"] for line in lines)


def test_the_newest_events_of_each_node_are_kept(
    any_bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "KEPT_MAX", 3)
    client = any_bench.client()
    enrol(any_bench, client, ["car-1", "car-2"])
    any_bench.clock.move(seconds=60)
    for number in range(5):
        told = [Event("car-1", f"kind-{number}", "", 0.0), Event("car-1", "also", "", 0.0)]
        if number == 0:
            told.append(Event("car-2", "only", "", 0.0))
        with any_bench.plane.database.begin() as transaction:
            events.write(transaction, told, any_bench.clock.now())

    with any_bench.plane.database.read() as transaction:
        query = select(NodeEvent.node, func.count()).group_by(NodeEvent.node)
        assert {row[0]: row[1] for row in transaction.execute(query)} == {"car-1": 3, "car-2": 1}
    newest = client.get("/api/v1/nodes/car-1/events?limit=2").json()["items"]
    assert [line["kind"] for line in newest] == ["also", "kind-4"]


def test_what_the_database_does_not_take_now_it_is_given_later(bench: Bench) -> None:
    client, plane = bench.client(), bench.plane
    enrol(bench, client, ["car-1"])
    bench.clock.move(seconds=60)
    plane.live.events.add(Event("car-1", "renewed", "", plane.live.clock()))
    with plane.database.begin() as transaction:
        transaction.execute(text("ALTER TABLE node_event RENAME TO away"))
    with pytest.raises(OperationalError):
        plane.save_events()
    with plane.database.begin() as transaction:
        transaction.execute(text("ALTER TABLE away RENAME TO node_event"))
    plane.save_events()
    lines = client.get("/api/v1/nodes/car-1/events").json()["items"]
    assert [line["kind"] for line in lines] == ["renewed", "enrolled"]
