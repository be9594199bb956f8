"""Access rights at a real Mosquitto: with many jobs, and when it does not confirm a change."""

from __future__ import annotations

import json
import queue
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from hetertrain_cloud.control.access.pki.authority import OWN_LIFETIME
from hetertrain_cloud.control.broker.access import CONTROL, Rights, node_rights
from hetertrain_cloud.control.broker.dynamic_security import (
    RESPONSE_TOPIC,
    DynamicSecurity,
    initial_configuration,
)
from hetertrain_cloud.control.broker.first_files import DYNSEC_FILE, write_broker_files
from hetertrain_core.base.errors import TransportError
from hetertrain_core.identity.security import load_or_make_key
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.cloud.control import TASK, Bench, code, enrol
from tests.support.processes.production import shipped_mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker


class Rig:
    """A control plane in process, and the shipped Mosquitto."""

    def __init__(self, bench: Bench, ends: ExitStack) -> None:
        self.bench, self.ends, self.client = bench, ends, bench.client()
        self.folder = bench.directory / "broker"
        write_broker_files(bench.plane.authority, self.folder, ("localhost",), datetime.now(UTC))
        self.broker = shipped_mosquitto(self.folder)
        self.broker.start()
        ends.callback(self.broker.stop)
        self.access = bench.plane.access = self.administer(CONTROL, RESPONSE_TOPIC)

    def administer(self, user: str, *heard: str) -> DynamicSecurity:
        access = DynamicSecurity(lambda frames: connection.publish(frames))  # noqa: PLW0108  # made next
        connection = mqtt.Connection(self.endpoint(user), heard, access.hear)
        connection.start()
        self.ends.callback(connection.stop)
        return access

    def endpoint(self, user: str) -> mqtt.Endpoint:
        key, file = self.folder / "client.key", self.folder / f"{user}.crt"
        public, now = load_or_make_key(key).public_key(), datetime.now(UTC)
        file.write_text(
            self.bench.plane.authority.issue_node(user, None, public, now, OWN_LIFETIME).pem
        )
        return mqtt.Endpoint(
            host="localhost",
            port=self.broker.port,
            client_id=user,
            ca_file=str(self.folder / "authority.crt"),
            certificate_file=str(file),
            key_file=str(key),
        )

    def connect(self, user: str, *heard: str) -> tuple[mqtt.Connection, queue.Queue[mqtt.Event]]:
        events: queue.Queue[mqtt.Event] = queue.Queue()
        connection = mqtt.Connection(self.endpoint(user), heard, events.put)
        connection.start()
        self.ends.callback(connection.stop)
        return connection, events

    def works_on(self, node: str, job: str) -> bool:
        """Tell whether a node may hear a job and send to it; it may do both or neither."""
        connection, events = self.connect(node, topics.inbox(node), topics.sync(job, "cloud"))
        connection.publish((Outgoing(topics.up(job, "cloud", "t1", node), b"", token=1),))
        seen = [events.get(timeout=WAIT_SECONDS)]
        while getattr(seen[-1], "token", None) != 1:
            assert not isinstance(seen[-1], mqtt.Disconnected), seen
            seen.append(events.get(timeout=WAIT_SECONDS))
        connection.stop()
        return {0: True, 2: False}[sum(isinstance(event, mqtt.Denied) for event in seen)]

    def add_job(self, name: str, **labels: str) -> None:
        body = {"name": name, "specification": {"task": TASK, "eligible_labels": labels}}
        assert self.client.post("/api/v1/jobs", json=body).is_success

    def reconcile(self) -> int:
        return self.access.reconcile(self.bench.plane.rights)

    def users(self) -> set[str]:
        return {
            each["username"]
            for each in json.loads((self.folder / DYNSEC_FILE).read_bytes())["clients"]
        }


@pytest.fixture
def rig(bench: Bench) -> Iterator[Rig]:
    with ExitStack() as ends:
        yield Rig(bench, ends)


@pytest.mark.slow
def test_enrolment_and_revocation_work_with_200_jobs_of_the_longest_names(rig: Rig) -> None:
    jobs, gateway = [f"{number:064}" for number in range(200)], "g" * 64
    enrol(rig.bench, rig.client, [f"car-{number}" for number in range(30)])
    rig.bench.enrol(rig.client, gateway, role="edge")
    for job in jobs:
        rig.add_job(job)
    assert rig.reconcile() > 30
    rig.bench.enrol(rig.client, "late")

    assert all(rig.works_on(n, j) for n in ("car-29", "late", gateway) for j in (jobs[0], jobs[-1]))
    assert rig.reconcile() == 0
    _, events = rig.connect("car-1", topics.inbox("car-1"))
    assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
    assert rig.client.post("/api/v1/nodes/car-1/revoke").json()["warning"] == ""
    assert "car-1" not in rig.users()
    assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)


@pytest.mark.parametrize("restarts", [False, True])
def test_rights_follow_labels_and_jobs_from_a_role_for_each_node_on(
    rig: Rig, restarts: bool
) -> None:
    rig.add_job("north", region="north")
    rig.bench.enrol(rig.client, "car-1", labels={"region": "north"})
    rig.bench.enrol(rig.client, "car-2")
    rig.access.reconcile(lambda: {"car-1": node_rights("car-1", "vehicle", ["north"])})
    rig.reconcile()
    assert [rig.works_on(car, "north") for car in ("car-1", "car-2")] == [True, False]
    if restarts:  # The plugin links users and roles in another way when it reads its file.
        rig.ends.close()
        rig = Rig(rig.bench, rig.ends)

    order = {"action": "label", "nodes": ["car-1"], "labels": {"region": "south"}}
    rig.client.post("/api/v1/nodes/actions", json=order)
    rig.client.post("/api/v1/nodes/car-2/revoke")
    rig.add_job("south", region="south")
    rig.reconcile()

    assert [rig.works_on("car-1", job) for job in ("north", "south")] == [False, True]
    assert "north" not in (rig.folder / DYNSEC_FILE).read_text()
    assert rig.reconcile() == 0


def test_reconciling_restores_the_rights_that_a_broker_lost(rig: Rig) -> None:
    rig.add_job("fleet")
    rig.bench.enrol(rig.client, "car-1")
    rig.reconcile()
    rig.ends.close()
    (rig.folder / DYNSEC_FILE).write_text(initial_configuration())
    rig = Rig(rig.bench, rig.ends)
    assert "car-1" not in rig.users()

    assert rig.reconcile()
    assert rig.works_on("car-1", "fleet")


def test_nothing_that_the_broker_refused_is_reported_as_done(rig: Rig) -> None:
    bench, client = rig.bench, rig.client
    enrol(bench, client, ["car-1", "car-2", "car-3"])
    bench.enrol(client, "waiting", needs_approval=True)
    joining = {"claim": bench.claim(client), "request": bench.request("new")}
    bench.plane.access = rig.administer("without-rights")

    paths = ("car-1/revoke", "car-1/revoke", "car-2/decommission", "waiting/approve")
    answers = [client.post(f"/api/v1/nodes/{path}") for path in paths]
    answers += [client.post("/api/v1/enrolments", json=joining) for _ in range(2)]
    bulk = client.post("/api/v1/nodes/actions", json={"action": "revoke", "nodes": ["car-3"]})

    assert {code(answer) for answer in answers} == {"broker_unreachable"}
    assert not bulk.json()["results"][0]["is_done"]
    alerts = {each["code"]: each for each in client.get("/api/v1/alerts").json()["items"]}
    assert "Not authorized" in alerts["access_outdated"]["text"]

    bench.plane.access = rig.access
    assert client.post("/api/v1/nodes/car-1/revoke").is_success, "despite the earlier error"
    assert client.post("/api/v1/enrolments", json=joining).is_success
    assert {"car-1", "new"} & rig.users() == {"new"}


def test_a_broker_that_is_away_is_not_taken_for_a_missing_plugin(rig: Rig) -> None:
    rig.reconcile()
    rig.broker.kill()
    with pytest.raises(TransportError) as raised:
        rig.reconcile()
    assert "plugin" not in str(raised.value)


def test_a_revocation_says_that_the_embedded_broker_enforces_nothing(bench: Bench) -> None:
    client = bench.client()
    bench.enrol(client, "car-1")
    assert "embedded" in client.post("/api/v1/nodes/car-1/revoke").json()["warning"]


def test_a_subscription_that_was_refused_is_made_once_its_right_is_granted(rig: Rig) -> None:
    """After an upgrade, an aggregator may connect before the control plane has widened its role."""
    rig.access.apply(
        "early", lambda: Rights(publish=frozenset({"late"}), subscribe=frozenset({"first"}))
    )
    connection, events = rig.connect("early", "first", "late")
    connection.publish((Outgoing("late", b"kept", retain=True, token=1),))
    seen: list[mqtt.Event] = []

    def saw(event: mqtt.Event) -> bool:
        seen.extend(events.get() for _ in range(events.qsize()))
        return event in seen

    wait_until(lambda: saw(mqtt.Delivered(1)), "a connection without one of its topics")
    rig.access.apply(
        "early", lambda: Rights(publish=frozenset({"late"}), subscribe=frozenset({"first", "late"}))
    )

    wait_until(lambda: saw(mqtt.Received("late", b"kept", is_retained=True)), "the other topic")
    assert [each.what for each in seen if isinstance(each, mqtt.Denied)] == ["late"]
