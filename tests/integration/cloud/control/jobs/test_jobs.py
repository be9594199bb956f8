"""A job and its versions, through the API: why it does not go on, and what it made."""

from __future__ import annotations

import re
import sys
import tracemalloc
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load
from sqlalchemy import select

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import order_to_nodes, wanted_jobs
from hetertrain_cloud.schemas.nodes import NodeShown
from hetertrain_cloud.store.checkpoints import OLDER, CheckpointStore, kept_versions, read_model
from hetertrain_cloud.text import node_text
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.messages import Assignment, NodeState
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import make_state, make_status, note_metrics, note_version, unmet_rule
from tests.support.cloud.control import JOB, TASK, Bench, code, enrol, say
from tests.support.nodes.assignments import choice, taken


def test_labels_decide_which_jobs_a_node_may_hear(bench: Bench) -> None:
    client = bench.client()
    north = {"name": "north", "specification": {"task": TASK, "eligible_labels": {"r": "n"}}}
    client.post("/api/v1/jobs", json=north)
    client.post("/api/v1/jobs", json=JOB)

    assert bench.enrol(client, "car-1", labels={"r": "n"})["jobs"] == ["fleet", "north"]
    assert bench.enrol(client, "car-2", labels={"r": "s"})["jobs"] == ["fleet"]
    client.patch("/api/v1/nodes/car-2", json={"labels": {"r": "n"}}, headers={"If-Match": '"1"'})
    assert "ht/1/north/+/sync" in set().union(*bench.plane.rights()["car-2"].shared.values())


def test_a_vehicle_is_told_to_take_the_running_job_of_the_highest_priority_that_wants_it(
    bench: Bench, tmp_path: Path
) -> None:
    client, numbers = bench.client(), count(1)
    vehicles = {region: choice(tmp_path / region) for region in ("north", "south")}

    def jobs_taken() -> list[str | None]:
        with bench.plane.database.read() as transaction:
            jobs = list(transaction.scalars(select(Job)))
        for region, vehicle in vehicles.items():
            wanted = wanted_jobs({"region": region}, jobs)
            vehicle.take(Assignment(node="car-1", number=next(numbers), jobs=wanted))
        return [taken(vehicle) for vehicle in vehicles.values()]

    urgent = {"task": TASK, "priority": 5, "eligible_labels": {"region": "north"}}
    for job in (JOB, {"name": "urgent", "specification": urgent}):
        bench.clock.move(seconds=1)
        client.post("/api/v1/jobs", json=job)
        client.post(f"/api/v1/jobs/{job['name']}/start")
    assert jobs_taken() == ["urgent", "fleet"]
    client.post("/api/v1/jobs/urgent/stop")
    assert jobs_taken() == ["fleet", "fleet"]


@pytest.mark.slow
def test_a_custom_strategy_is_tried_outside_the_control_plane(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "class Half:\n    def step(self, weights, delta, state): return weights + delta / 2"
    (tmp_path / "own_strategy.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    client, good = bench.client(), {"task": TASK, "strategy": "own_strategy:Half"}

    bad = good | {"strategy_options": {"rate": "1"}}
    refused = client.post("/api/v1/jobs", json={"name": "own", "specification": bad})
    created = client.post("/api/v1/jobs", json={"name": "own", "specification": good})

    assert (refused.status_code, created.status_code) == (422, 201)
    assert "takes no arguments" in refused.json()["detail"]
    assert "own_strategy" not in sys.modules


def test_a_job_says_why_it_does_not_go_on(bench: Bench) -> None:
    client = bench.client()

    def waiting() -> str:
        return str(client.get("/api/v1/jobs/fleet").json()["waiting_for"]["code"])

    client.post("/api/v1/jobs", json=JOB)
    enrol(bench, client, ["car-0", "car-1", "car-2"])
    assert waiting() == "job_stopped"
    client.post("/api/v1/jobs/fleet/start")
    assert waiting() == "aggregator_starting"
    seen = {"job": "fleet", "cell": "cloud", "tier": "t2", "role": "vehicle", "is_online": True}
    for number, speed in enumerate((52, 70, 0)):
        resting = unmet_rule("Vehicle.Speed < 1", str(speed))
        doing = {"doing": "not_eligible", "waiting_for": resting} if speed else {}
        bench.plane.live.see(make_state(f"car-{number}", **seen, **doing))
    heard = make_status()
    bench.plane.live.on_status(heard)
    text = client.get("/api/v1/jobs/fleet").json()["waiting_for"]["text"]
    assert text.startswith("2 needed, 1 present (3 eligible, 3 online, 2 blocked by a rule")
    assert text.endswith(": Vehicle.Speed < 1)")
    client.post("/api/v1/jobs", json=JOB | {"name": "second"})
    client.post("/api/v1/jobs/second/start")
    bench.plane.live.on_status(replace(heard, job="second", active=0))
    second = client.get("/api/v1/jobs/second").json()["waiting_for"]
    assert second["code"] == "nodes_elsewhere"
    assert "3 nodes are online, but set to job fleet" in second["text"]
    declined = {"job": "none", "doing": "no_job", "refused_jobs": {"second": "timm is missing"}}
    bench.plane.live.see(NodeState(node="car-2", **seen | declined))
    second = client.get("/api/v1/jobs/second").json()["waiting_for"]
    assert second["code"] == "nodes_decline"
    assert second["text"].endswith("1 declines it: timm is missing")
    assert (
        "timm is missing"
        in node_text.state(parse(NodeShown, client.get("/api/v1/nodes/car-2").json())).note
    )
    bench.plane.live.broker_error = "connection refused"
    assert waiting() == "broker_unreachable"
    assert client.post("/api/v1/jobs/fleet/pause").status_code == 200
    assert waiting() == "job_paused"


def test_a_job_says_how_many_vehicles_spent_its_budget_on_something_else(bench: Bench) -> None:
    client = bench.client()
    enrol(bench, client, ["car-1", "car-2"])
    client.post("/api/v1/jobs", json=JOB)
    client.post("/api/v1/jobs/fleet/start")
    bench.plane.live.on_status(make_status(active=0, waiting_code="budget"))
    say(bench, "car-1", doing="standby", reasons={"overhead": ()})
    say(bench, "car-2", doing="standby")

    waiting = client.get("/api/v1/jobs/fleet").json()["waiting_for"]

    assert waiting["code"] == "budget"
    assert re.search(r"\b1 vehicle .*heartbeats", waiting["text"])


def test_a_job_whose_nodes_have_closed_their_links_says_so_and_misses_nobody(
    bench: Bench,
) -> None:
    client = bench.client()
    enrol(bench, client, ["car-1", "car-2", "car-3"])
    client.post("/api/v1/nodes/car-3/decommission")
    client.post("/api/v1/jobs", json=JOB)
    client.post("/api/v1/jobs/fleet/start")
    bench.plane.live.on_status(make_status(active=0))
    for number in (1, 2, 3):
        waits = unmet_rule("network in wifi", "cellular")
        say(bench, f"car-{number}", is_online=False, doing="link_closed", waiting_for=waits)

    waiting = client.get("/api/v1/jobs/fleet").json()["waiting_for"]

    assert waiting["code"] == "nodes_held"
    assert waiting["text"].endswith("0 online, 2 with a closed link: network in wifi")
    bench.clock.move(days=2)
    bench.plane.live.on_status(make_status(active=0))
    found = client.get("/api/v1/alerts").json()["by_code"]
    assert found.keys() - {"disk_low"} == {"nodes_held"}
    say(bench, "car-1", doing="train_failed")
    waiting = client.get("/api/v1/jobs/fleet").json()["waiting_for"]
    assert waiting["code"] == "no_active_nodes", "one that is held hides no trouble of the others"


def test_an_order_is_newer_than_the_one_before_whatever_the_clock_says(bench: Bench) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)

    def order(action: str) -> int:
        bench.clock.move(hours=-1)
        assert client.post(f"/api/v1/jobs/fleet/{action}").is_success
        with bench.plane.database.read() as transaction:
            return order_to_nodes(transaction.get_one(Job, "fleet")).number

    numbers = [order(action) for action in ("start", "pause", "start", "stop")]
    assert numbers == sorted(set(numbers))


@pytest.mark.slow
def test_jobs_are_listed_with_those_first_that_run(any_bench: Bench) -> None:
    client = any_bench.client()
    for name, orders in {
        "a-stopped": (),
        "b-paused": ("start", "pause"),
        "c-runs": ("start",),
        "d-completed": ("start",),
        "e-runs": ("start",),
    }.items():
        client.post("/api/v1/jobs", json=JOB | {"name": name})
        for order in orders:
            client.post(f"/api/v1/jobs/{name}/{order}")
    with any_bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "d-completed").state = "completed"

    first = client.get("/api/v1/jobs?sort=state&limit=2").json()
    rest = client.get(f"/api/v1/jobs?sort=state&cursor={first['next_cursor']}").json()

    assert [job["name"] for job in first["items"]] == ["c-runs", "e-runs"]
    assert [job["name"] for job in rest["items"]] == ["b-paused", "a-stopped", "d-completed"]
    assert rest["next_cursor"] is None
    assert code(client.get("/api/v1/jobs?sort=state&cursor=c-runs")) == "cursor_invalid"


def test_each_job_says_what_its_nodes_do_as_the_fleet_counts_them(bench: Bench) -> None:
    client = bench.client()
    enrol(bench, client, [f"car-{number}" for number in range(5)])
    for name in ("fleet", "other"):
        client.post("/api/v1/jobs", json=JOB | {"name": name})
    say(bench, "car-0", doing="training")
    say(bench, "car-1", doing="training")
    say(bench, "car-2", is_online=False)
    say(bench, "car-3", doing="training", job="other")
    say(bench, "stranger", doing="training")

    shown = {
        job["name"]: job["nodes_by_doing"] for job in client.get("/api/v1/jobs").json()["items"]
    }

    assert shown == {"fleet": {"training": 2, "offline": 1}, "other": {"training": 1}}
    for name, counts in shown.items():
        assert client.get(f"/api/v1/fleet?job={name}").json()["by_doing"] == counts


@pytest.mark.parametrize(
    "specification",
    [
        {"task": "no-colon"},
        {"task": TASK, "stop_when": "accuracy ~ 3"},
        {"task": TASK, "cut_fraction": 1.5},
        {"task": TASK, "unknown": 1},
        {"task": TASK, "train_when": ["Vehicle.Speed is low"]},
    ],
)
def test_a_wrong_specification_is_refused_and_says_where(
    bench: Bench, specification: dict[str, Any]
) -> None:
    answer = bench.client().post(
        "/api/v1/jobs", json={"name": "fleet", "specification": specification}
    )
    assert code(answer) == "request_invalid"
    assert answer.json()["errors"][0]["where"].startswith("body.specification")


def test_versions_are_paged_newest_first_with_their_metrics_and_updates(
    bench: Bench, tmp_path: Path
) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    directory = tmp_path / "jobs" / "fleet"
    directory.mkdir(parents=True)
    for version in range(1, 6):
        note_version(directory, version, ["car-1", version, version - 1, 10, 5, 10.0])
    note_metrics(directory, 5)

    first = client.get("/api/v1/jobs/fleet/versions?limit=3").json()
    rest = client.get(f"/api/v1/jobs/fleet/versions?cursor={first['next_cursor']}").json()
    one = client.get("/api/v1/jobs/fleet/versions/5").json()

    assert [row["version"] for row in first["items"] + rest["items"]] == [5, 4, 3, 2, 1]
    assert first["items"][0]["metrics"] == {"r2": 0.5}
    assert one["contributions"][0] | {"lag": 0} == one["contributions"][0]
    assert code(client.get("/api/v1/jobs/fleet/versions/9")) == "version_unknown"
    assert code(client.post("/api/v1/jobs/fleet/versions/5/rollback")) == "version_unknown"


def test_a_model_is_downloaded_whole_or_in_parts_and_without_what_is_not_the_models(
    bench: Bench, tmp_path: Path
) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    tensors = {"w": np.zeros((4, 2), np.float32), "steps": np.zeros((), np.int64)}
    layout = ParameterLayout.of(tensors, {"w"}, ())
    checkpoint = Checkpoint(3, np.arange(8, dtype=np.float32), np.array([7]))
    store = CheckpointStore(tmp_path / "jobs" / "fleet" / "checkpoints", layout)
    store.save(checkpoint, {"secret": "contributors"})
    url = "/api/v1/jobs/fleet/versions/3/model"

    whole = client.get(url)
    part = client.get(url, headers={"Range": "bytes=10-19", "If-Range": whole.headers["etag"]})
    beyond = client.get(url, headers={"Range": "bytes=999999-"})

    copy = tmp_path / "copy.safetensors"
    copy.write_bytes(whole.content)
    assert read_model(copy, layout).digest() == checkpoint.digest()
    assert load(whole.content).keys() == tensors.keys()
    assert b"contributors" not in whole.content
    assert (part.status_code, part.content) == (206, whole.content[10:20])
    assert beyond.status_code == 416
    assert client.head(url).headers["content-length"] == str(len(whole.content))
    promoted = client.post("/api/v1/jobs/fleet/versions/3/promote").json()
    assert promoted["promoted"] == [3]


def test_a_first_download_takes_little_memory_however_large_the_model_is(
    bench: Bench, tmp_path: Path
) -> None:
    bench.client().post("/api/v1/jobs", json=JOB)
    layout = ParameterLayout.of({"w": np.zeros(1 << 22, np.float32)}, {"w"}, ())
    checkpoint = Checkpoint(3, np.zeros(1 << 22, np.float32), np.empty(0, np.int64))
    CheckpointStore(tmp_path / "jobs" / "fleet" / "checkpoints", layout).save(checkpoint, {})
    tracemalloc.start()
    try:
        answer = bench.client("viewer").head("/api/v1/jobs/fleet/versions/3/model")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert int(answer.headers["content-length"]) > 16 << 20
    assert peak_bytes < 4 << 20


def test_a_version_that_was_asked_for_can_be_rolled_back_to_though_others_overtake_it(
    bench: Bench, tmp_path: Path
) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    layout = ParameterLayout.of({"w": np.zeros(8, np.float32)}, {"w"}, ())
    store = CheckpointStore(tmp_path / "jobs" / "fleet" / "checkpoints", layout)

    def make(versions: range) -> None:
        for version in versions:
            checkpoint = Checkpoint(version, np.zeros(8, np.float32), np.empty(0, np.int64))
            store.save(checkpoint, {})

    def of(version: int) -> str:
        return f"/api/v1/jobs/fleet/versions/{version}"

    make(range(9))
    passed_by, asked_for = kept_versions(store.directory)[:2]
    assert client.head(f"{of(asked_for)}/model").status_code == 200
    make(range(9, 40))
    (first, *_) = kept_versions(store.directory / OLDER)
    assert client.head(f"{of(first)}/model").status_code == 200
    assert client.head(f"{of(passed_by)}/model").status_code == 404
    answer = client.post(f"{of(asked_for)}/rollback").json()
    assert answer["rollback_to"] == asked_for
    goes_on = f"the job is stopped: it continues from version {asked_for} when you start it"
    assert answer["waiting_for"]["text"] == goes_on


@pytest.mark.slow
def test_a_job_that_does_not_run_is_deleted_with_all_that_it_made(any_bench: Bench) -> None:
    client = any_bench.client()
    client.post("/api/v1/jobs", json=JOB)
    directory = any_bench.directory / "jobs" / "fleet"
    directory.mkdir(parents=True)
    note_version(directory, 1)

    def delete() -> str:
        answer = client.delete("/api/v1/jobs/fleet?confirm=true")
        return "deleted" if answer.is_success else code(answer)

    client.post("/api/v1/jobs/fleet/start")
    assert delete() == "job_running"
    client.post("/api/v1/jobs/fleet/stop")
    assert delete() == "job_running", "its supervisor has not ended it yet"
    with any_bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").state = "stopped"
    assert delete() == "deleted"
    assert delete() == "job_unknown"

    assert list((any_bench.directory / "jobs").iterdir()) == []
    newest = client.get("/api/v1/audit?kind=job&object=fleet").json()["items"][0]
    assert (newest["action"], newest["before"]["wanted"]) == ("job_deleted", "stopped")
    again = client.post("/api/v1/jobs", json=JOB).json()
    assert again["version"] is None


def test_a_job_says_that_its_vehicles_wait_for_recordings(bench):
    client = bench.client()
    enrol(bench, client, ["car-1"])
    client.post("/api/v1/jobs", json=JOB)
    client.post("/api/v1/jobs/fleet/start")
    bench.plane.live.on_status(make_status(active=0))
    waits = {"waiting_for": "enough recordings", "reasons": {"recordings": ()}}
    say(bench, "car-1", doing="not_eligible", **waits)

    text = client.get("/api/v1/jobs/fleet").json()["waiting_for"]["text"]

    assert re.search(r"\b1 online, 1 .*recordings", text)


def test_a_job_without_nodes_counts_no_gateways(bench: Bench) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB)
    client.post("/api/v1/jobs/fleet/start")
    enrol(bench, client, ["car-1", "car-2"])
    enrol(bench, client, ["depot"], role="edge")
    say(bench, "depot", role="edge")
    bench.plane.live.on_status(make_status(active=0))
    text = client.get("/api/v1/jobs/fleet").json()["waiting_for"]["text"]
    assert re.findall(r"\d+ \w+", text) == ["2 eligible", "0 online"]
