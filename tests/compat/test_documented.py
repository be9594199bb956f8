"""Documented features that no guide uses have their effect, and not only their name."""

from __future__ import annotations

import queue
import time
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
import torch

from hetertrain import Node
from hetertrain._task import build_model
from hetertrain_cloud.control.api.users import GUESSES_MAX
from hetertrain_core.aggregation.pacing.clocks import Clocks
from hetertrain_core.learning.policy import HOLD_SECONDS
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Update, UpdateOutcome
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.rate_limit import LimitedConnection
from hetertrain_lab.driving import DrivingTask
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_vehicle.worker.worker import Worker
from tests.support.builders import make_state, merged, note_version, refusal
from tests.support.cloud.control import JOB, PASSWORD, Bench, code
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS

CAR = Node(id="car")


@pytest.mark.parametrize(
    ("method", "given"),
    [
        (lambda _self: "nothing", "nothing"),
        (staticmethod(lambda: "nothing"), "nothing"),
        (lambda _self, width=32: width, 32),
        (lambda _self, *, width=None: width, None),
        (lambda _self, vehicle: vehicle, CAR),
        (lambda _self, vehicle=None: vehicle, CAR),
        (lambda _self, *anything: anything, (CAR,)),
    ],
)
def test_a_task_gets_the_node_only_if_its_model_takes_one(method: object, given: object) -> None:
    assert build_model(type("Own", (DrivingTask,), {"model": method})(), CAR) == given


def test_a_task_can_extend_a_shipped_one_without_a_node() -> None:
    class Squashed(DrivingTask):
        def model(self):
            return torch.nn.Sequential(super().model(), torch.nn.Tanh())

    assert len(build_model(Squashed(), None)) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "gateways", "loss"), [("asgd", 0, 0), ("ssp", 0, 0), ("ssp", 1, 0), ("ssp", 0, 0.05)]
)
def test_a_fast_vehicle_waits_for_a_slow_one_under_ssp_only(
    policy: str, gateways: int, loss: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    updates: list[Update] = []
    handle = Worker.handle

    def recorded(worker, event, now):
        ready = handle(worker, event, now)
        if ready.publish is not None and now < 60:
            updates.append(ready.publish)
        return ready

    monkeypatch.setattr(Worker, "handle", recorded)
    fleet = {"vehicles": [{"count": 2, "step_seconds": (0.1, 4.0), "loss": loss}]}
    fleet |= {"gateways": {"count": gateways}, "learning": {"parameters": 10}}
    simulate(parse_scenario({"name": "uneven", "policy": policy, "seconds": 60.0} | fleet), 1)

    slow, fast = sorted(Counter(update.node for update in updates).values())
    assert slow > 5
    assert 3 <= fast - slow <= 4 if policy == "ssp" else fast > 3 * slow
    assert {update.steps for update in updates} == {1}


@pytest.fixture
def ahead() -> Clocks:
    clocks = Clocks(bound=3)
    for node in ("fast", "slow"):
        clocks.on_heartbeat(make_state(node))
    for seq in range(4):
        assert not clocks.withholds("fast")
        clocks.count(merged("fast", seq), 0.0)
    clocks.count(replace(merged("slow", 0), outcome=UpdateOutcome.DUPLICATE), 0.0)
    assert clocks.due(0.0) == []
    return clocks


@pytest.mark.parametrize(
    "happen",
    [
        lambda clocks: clocks.forget("slow"),
        lambda clocks: clocks.on_heartbeat(make_state("slow", active=0)),
        lambda clocks: clocks.count(refusal("slow", "non_finite"), 0.0),
    ],
)
def test_ssp_waits_for_no_vehicle_that_is_gone_rests_or_is_refused(ahead: Clocks, happen) -> None:
    happen(ahead)
    ahead.on_heartbeat(make_state("late"))

    assert ahead.due(1.0) == [merged("fast", 3)]


def test_the_wait_for_the_slowest_has_a_deadline(ahead: Clocks) -> None:
    assert ahead.due(HOLD_SECONDS) == [merged("fast", 3)]


@pytest.mark.broker
@pytest.mark.parametrize("limited", ["sender", "receiver"])
def test_a_limited_link_is_never_faster_than_its_rate(broker: Mosquitto, limited: str) -> None:
    rate, frames = 512_000, [bytes([index]) * 8000 for index in range(9)]
    events: queue.Queue[mqtt.Event] = queue.Queue()
    ends = {}
    for name in ("sender", "receiver"):
        how = mqtt.Endpoint(host=broker.host, port=broker.port, client_id=name), (name,), events.put
        ends[name] = LimitedConnection(rate, *how) if name == limited else mqtt.Connection(*how)
        ends[name].start()
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)

    began = time.monotonic()
    ends["sender"].publish(tuple(Outgoing("receiver", frame) for frame in frames))
    received = [events.get(timeout=WAIT_SECONDS).frame for _ in frames]
    seconds = time.monotonic() - began
    for end in ends.values():
        end.stop()

    assert received == frames
    assert 8 * sum(map(len, frames[1:])) / seconds <= rate  # A busy machine only lowers it.


@pytest.mark.parametrize("policy", ["asgd", "ssp"])
def test_a_job_takes_the_old_policies_and_shows_its_lineage(bench: Bench, policy: str) -> None:
    client = bench.client()
    job = JOB | {"specification": JOB["specification"] | {"policy": policy}}
    assert client.post("/api/v1/jobs", json=job).status_code == 201
    note_version(bench.plane.jobs_directory / "fleet", 1, run_id="second")

    assert client.get("/api/v1/jobs/fleet/versions").json()["items"][0]["lineage"] == "second"
    assert client.get("/api/v1/jobs/fleet/versions/1").json()["lineage"] == "second"


def test_a_csrf_token_is_good_for_its_own_session_only(bench: Bench) -> None:
    others = bench.log_in("admin").get("/api/v1/me").json()["csrf_token"]
    client = bench.client(None)
    login = client.post("/api/v1/sessions", json={"name": "a-admin", "password": PASSWORD})
    own = login.json()["csrf_token"]

    assert client.get("/api/v1/me").json()["csrf_token"] == own
    assert bench.client().get("/api/v1/me").json()["csrf_token"] is None
    refused = client.post("/api/v1/jobs", json=JOB, headers={"X-CSRF-Token": others})
    assert code(refused) == "csrf_token_missing"
    assert client.post("/api/v1/jobs", json=JOB, headers={"X-CSRF-Token": own}).is_success


@pytest.mark.slow
@pytest.mark.parametrize("ends_by", ["time", "new password"])
def test_locked_until_says_when_a_user_can_log_in_again(bench: Bench, ends_by: str) -> None:
    admin, user = bench.client(), bench.client("viewer")
    bench.limit_calls()

    def log_in(password: str) -> int:
        credentials = {"name": "a-viewer", "password": password}
        return user.post("/api/v1/sessions", json=credentials).status_code

    assert [log_in("mistyped") for _ in range(GUESSES_MAX)] == [401] * GUESSES_MAX
    own, until = (each["locked_until"] for each in admin.get("/api/v1/users").json()["items"])
    bench.clock.at = datetime.fromisoformat(until) - timedelta(seconds=1)
    assert (own, log_in(PASSWORD)) == (None, 429)

    if ends_by == "time":
        bench.clock.move(seconds=1)
    else:
        change = {"own_password": PASSWORD, "password": PASSWORD}
        admin.patch("/api/v1/users/a-viewer", json=change, headers={"If-Match": "*"})
    assert admin.get("/api/v1/users/a-viewer").json()["locked_until"] is None
    assert log_in(PASSWORD) == 201
