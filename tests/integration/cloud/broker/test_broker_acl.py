"""Access rights from an ACL file, at a real Mosquitto with the configuration that we ship."""

from __future__ import annotations

import queue
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from hetertrain_cloud.control.access.pki.authority import OWN_LIFETIME
from hetertrain_cloud.control.broker import acl_access
from hetertrain_cloud.control.broker.access import AGGREGATOR, CONTROL
from hetertrain_cloud.control.broker.acl_access import AclAccess
from hetertrain_cloud.control.broker.dynamic_security import RESPONSE_TOPIC
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_core.base.errors import TransportError
from hetertrain_core.identity.acl_folder import ACL_FILE, SESSIONS_FILE, AclFiles, AclFolder
from hetertrain_core.identity.security import make_request, read_key
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.reload import reload_until_confirmed
from tests.support.cloud.control import TASK, Bench, code, say
from tests.support.processes.production import Production, shipped_mosquitto
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
Events = queue.Queue[mqtt.Event]


class Rig:
    """A control plane in process, the shipped Mosquitto, and a thread that reloads it."""

    def __init__(self, bench: Bench, ends: ExitStack) -> None:
        bench.clock.at = datetime.now(UTC)
        self.bench, self.ends, self.client = bench, ends, bench.client()
        self.folder, self.source = bench.directory / "broker", bench.plane.acl
        write_broker_files(bench.plane.authority, self.folder, ("localhost",), bench.clock.at)
        (self.folder / SESSIONS_FILE).write_text("")  # As a crash may leave it.
        self.broker = shipped_mosquitto(self.folder, "mosquitto.conf")
        self.broker.start()
        ends.callback(self.broker.stop)
        bench.request(CONTROL, key="cloud")
        self.access = bench.plane.access = self.administer(self.broker)
        self.num_reloads, self.is_reloading = 0, True
        stopping = threading.Event()
        thread = threading.Thread(target=self._reload, args=(stopping,))
        thread.start()
        ends.callback(thread.join)
        ends.callback(stopping.set)

    def administer(self, broker: Mosquitto) -> AclAccess:
        access = AclAccess(self.source, lambda frames: connection.publish(frames))  # noqa: PLW0108  # made next
        connection = mqtt.Connection(self.endpoint(CONTROL, broker), (RESPONSE_TOPIC,), access.hear)
        connection.start()
        self.ends.callback(connection.stop)
        return access

    def _reload(self, stopping: threading.Event) -> None:
        folder = AclFolder(self.folder)
        while not stopping.wait(0.05):
            if self.is_reloading and (files := self.source.files(folder.known(float("inf")))):
                folder.install(files, 0.0)
                self.num_reloads += 1
                reload_until_confirmed(
                    self.folder, partial(self.broker._process.send_signal, signal.SIGHUP)
                )

    def settle(self) -> None:
        """Wait until the broker has the newest rights."""
        digest = self.source.rights(is_exact=True).digest
        wait_until(lambda: self.access._is_loaded(digest), "the reload")
        self.access.reconcile(dict)

    def enrol(self, name: str, **claim: object) -> None:
        pem = self.bench.enrol(self.client, name, **claim)["certificate"]
        (self.folder / f"{name}.crt").write_text(pem)

    def add_job(self, name: str, **labels: str) -> None:
        body = {"name": name, "specification": {"task": TASK, "eligible_labels": labels}}
        assert self.client.post("/api/v1/jobs", json=body).is_success

    def endpoint(self, user: str, broker: Mosquitto | None = None) -> mqtt.Endpoint:
        """Return an enrolled node's; anybody else gets a certificate that the database lacks."""
        file, key = self.folder / f"{user}.crt", self.bench.directory / "keys" / f"{user}.key"
        if not file.exists():
            self.bench.request(user)
            public, authority = read_key(key).public_key(), self.bench.plane.authority
            issued = authority.issue_node(user, None, public, self.bench.clock.at, OWN_LIFETIME)
            file.write_text(issued.pem)
        return mqtt.Endpoint(
            host="localhost",
            port=(broker or self.broker).port,
            client_id=f"{user}-{time.monotonic_ns()}",
            ca_file=str(self.folder / "authority.crt"),
            certificate_file=str(file),
            key_file=str(key),
        )

    def connect(
        self, user: str, *heard: str, broker: Mosquitto | None = None
    ) -> tuple[mqtt.Connection, Events]:
        events: Events = queue.Queue()
        connection = mqtt.Connection(self.endpoint(user, broker), heard, events.put)
        connection.start()
        self.ends.callback(connection.stop)
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        return connection, events

    def sends(self, user: str, *sent: str, broker: Mosquitto | None = None) -> list[bool]:
        """Publish on each topic, retained; return whether the broker took it."""
        connection, events = self.connect(user, broker=broker)
        taken = []
        for topic in sent:
            connection.publish((Outgoing(topic, b"x", retain=True, token=1),))
            answer = events.get(timeout=WAIT_SECONDS)
            assert isinstance(answer, mqtt.Delivered | mqtt.Denied), "a refusal ends no session"
            taken.append(isinstance(answer, mqtt.Delivered))
        return taken

    def hears(self, node: str, broker: Mosquitto | None = None) -> set[str]:
        """Return the retained topics that a node gets if it subscribes to everything."""
        connection, events = self.connect(node, "#", "$SYS/#", "$share/all/#", broker=broker)
        last, heard = topics.probe(node, "cloud"), set()
        connection.publish((Outgoing(last, b"last"),))
        while (topic := events.get(timeout=WAIT_SECONDS).topic) != last:
            heard.add(topic)
        return heard


@pytest.fixture
def rig(bench: Bench) -> Iterator[Rig]:
    with ExitStack() as ends:
        yield Rig(bench, ends)


def work_on(job: str, node: str, cell: str = "cloud") -> tuple[str, str]:
    """A heartbeat is enough to be sent a job's model, so it needs the job's rights too."""
    return topics.state(node, job, cell), topics.up(job, cell, "t1", node)


def test_a_vehicle_can_use_its_own_jobs_only_whatever_its_name(rig: Rig) -> None:
    rig.add_job("node")
    rig.add_job("north", region="north")
    rig.enrol("car.1", labels={"region": "north"})
    rig.enrol("down")
    rig.settle()
    told = {job: {topics.down(job, "cloud", "t1"), topics.order(job)} for job in ("node", "north")}
    assert all(rig.sends(AGGREGATOR, *(topics.down(job, "cloud", "t1") for job in told)))
    assert all(rig.sends(CONTROL, *map(topics.order, told), topics.jobs("car.1")))

    assert rig.hears("car.1") == told["node"] | told["north"] | {topics.jobs("car.1")}
    assert all(rig.sends("car.1", *work_on("north", "car.1"), *work_on("node", "car.1")))
    assert rig.hears("down") == told["node"]
    forged = (*told["node"], topics.inbox("car.1"), *work_on("node", "car.1"), acl_access.mark("x"))
    assert not any(rig.sends("down", *work_on("north", "down"), *forged))
    assert not any(rig.sends("down", RESPONSE_TOPIC.removesuffix("/response")))


def test_a_plain_enrolment_costs_the_broker_nothing(rig: Rig) -> None:
    rig.add_job("open")
    rig.settle()
    num_reloads, rig.bench.plane.live.broker_error = rig.num_reloads, "away"
    rig.enrol("car-1")
    rig.settle()
    assert rig.num_reloads == num_reloads
    assert all(rig.sends("car-1", *work_on("open", "car-1")))


def test_a_revocation_ends_the_session_and_keeps_the_node_out_until_it_enrols_again(
    rig: Rig,
) -> None:
    rig.enrol("car-1")
    rig.enrol("car-2")
    rig.settle()
    (_, events), (_, others) = (rig.connect(car, topics.inbox(car)) for car in ("car-1", "car-2"))

    answer = rig.client.post("/api/v1/nodes/car-1/revoke")
    assert answer.json().get("warning") == "", answer.text

    seen = [events.get(timeout=WAIT_SECONDS)]
    # An attempt that is refused, after which it backs off to hours.
    while not (getattr(seen[-1], "error", None) and seen[-1].error.is_refusal):
        assert isinstance(seen[-1], mqtt.Disconnected), seen
        assert len(seen) < 8, seen
        seen.append(events.get(timeout=WAIT_SECONDS))
    assert others.empty()
    (rig.folder / "car-1.crt").unlink()  # One that the revocation list cannot name.
    assert rig.sends("car-1", topics.log("car-1")) == [False]
    rig.enrol("car-1", node="car-1")
    assert rig.sends("car-1", topics.log("car-1")) == [True]


def test_a_revocation_is_not_reported_as_in_force_before_the_broker_has_loaded_it(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.enrol("car-1")
    rig.settle()
    _, events = rig.connect("car-1", topics.inbox("car-1"))
    rig.is_reloading = False
    with monkeypatch.context() as patch:
        patch.setattr(acl_access, "CONFIRM_SECONDS", 0.3)
        assert code(rig.client.post("/api/v1/nodes/car-1/revoke")) == "broker_unreachable"
        with pytest.raises(TransportError):
            rig.access.reconcile(dict)
    assert events.empty()

    rig.is_reloading = True
    rig.settle()
    assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)


def test_a_broker_without_an_acl_confirms_nothing(rig: Rig, tmp_path: Path) -> None:
    text = (rig.folder / "mosquitto.conf").read_text().split("user root\n")[1]
    broker = Mosquitto(tmp_path / "open", text.replace("acl_file", "#"))
    broker.start()
    rig.ends.callback(broker.stop)
    with pytest.raises(TransportError):
        rig.administer(broker).apply("car-1", lambda: None)


def test_the_order_of_a_job_that_gains_a_node_is_to_be_sent_again(rig: Rig) -> None:
    rig.add_job("open")
    rig.add_job("north", region="north")
    rig.enrol("car-1")
    rig.settle()
    rig.access.take_widened()
    order = {"action": "label", "nodes": ["car-1"], "labels": {"region": "north"}}
    rig.client.post("/api/v1/nodes/actions", json=order)
    rig.settle()
    assert rig.access.take_widened() == {"north"}


def test_a_certificate_that_the_database_does_not_know_is_locked_out_once_heard(rig: Rig) -> None:
    rig.add_job("open")
    rig.settle()
    _, events = rig.connect("stranger", topics.inbox("stranger"))
    say(rig.bench, "stranger")
    rig.bench.plane.save_seen()
    rig.settle()
    assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)
    assert not any(rig.sends("stranger", *work_on("open", "stranger")))
    rig.enrol("stranger")
    assert all(rig.sends("stranger", *work_on("open", "stranger")))


def test_a_cells_broker_keeps_the_jobs_of_its_gateways_apart(rig: Rig, tmp_path: Path) -> None:
    for name in ("north", "south"):
        rig.add_job(name, region=name)
        rig.enrol(f"edge-{name}", role="edge", labels={"region": name})
    rig.enrol("elsewhere", role="edge", labels={"region": "north"})
    rig.enrol("car-1", labels={"region": "north"})
    folder = tmp_path / "cell"
    write_broker_files(rig.bench.plane.authority, folder, ("localhost",), rig.bench.clock.at)
    body = {
        "certificate": (folder / "broker.crt").read_text(),
        "request": make_request(read_key(folder / "broker.key"), "broker"),
        "gateways": ["edge-north", "edge-south", "car-1"],
    }
    files = AclFiles(**rig.client.post("/api/v1/broker-rights", json=body).json()["files"])
    AclFolder(folder).install(files, 0.0)
    again = rig.client.post("/api/v1/broker-rights", json=body | {"known": files.digest})
    assert again.json() == {"files": None}
    cell = shipped_mosquitto(folder, "mosquitto.conf")
    cell.start()
    rig.ends.callback(cell.stop)

    told = {
        job: (topics.down(job, f"edge-{job}", "t1"), topics.order(job))
        for job in ("north", "south")
    }
    for job, sent in told.items():
        assert all(rig.sends(f"edge-{job}", *sent, topics.jobs("car-1"), broker=cell))
    assert rig.hears("car-1", cell) == {*told["north"], topics.jobs("car-1")}
    assert all(rig.sends("car-1", *work_on("north", "car-1", "edge-north"), broker=cell))
    foreign = (*work_on("south", "car-1", "edge-south"), topics.order("north"))
    assert not any(rig.sends("car-1", *foreign, broker=cell))
    assert not any(rig.sends("elsewhere", topics.order("north"), broker=cell))


def test_reloads_take_a_bounded_share_of_the_time_and_revocations_come_first(
    bench: Bench, tmp_path: Path
) -> None:
    made = bench.plane.acl.files()
    files = AclFiles(
        acl="", revocations=made.revocations, digest="all", urgent_digest="urgent", reload_seconds=2
    )
    folder = AclFolder(tmp_path)
    folder.install(files, 100.0)
    assert (folder.urgent_at, folder.known(119.0), folder.known(120.0)) == (104.0, "urgent", "all")


def test_the_revocation_list_is_signed_again_each_day(bench: Bench) -> None:
    before = bench.plane.acl.files()
    assert bench.plane.acl.files(before.digest) is None
    bench.clock.move(days=40)
    bench.plane.acl.rights(is_exact=True)
    after = bench.plane.acl.files(before.urgent_digest)
    is_current = bench.plane.authority.is_current_list
    assert [is_current(f.revocations.encode(), bench.clock.at) for f in (before, after)] == [0, 1]


def test_a_revocation_says_that_an_external_broker_does_not_enforce_it(bench: Bench) -> None:
    bench.plane.broker_kind, client = "external", bench.client()
    assert bench.enrol(client, "car-1")["certificate"]
    assert "not enforced" in client.post("/api/v1/nodes/car-1/revoke").json()["warning"]


@pytest.mark.slow
def test_a_sidecar_fills_an_empty_folder_and_keeps_its_broker_current(tmp_path: Path) -> None:
    fleet = Production(tmp_path, broker="mosquitto-acl")
    try:
        fleet.start()
        assert (fleet.mosquitto.directory / ACL_FILE).exists()
        fleet.create_job("north", eligible_labels={"region": "north"})
        fleet.run("job", "stop", "north")
        fleet.enrol("car-1")
        connection, events = fleet.connect("car-1", topics.order("north"))
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        with suppress(queue.Empty):
            assert not events.get(timeout=0.5)

        fleet.run("node", "label", "car-1", "--label", "region=north")
        assert events.get(timeout=WAIT_SECONDS).topic == topics.order("north")
        fleet.run("node", "revoke", "car-1")
        wait_until(
            lambda: isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected), "its end"
        )
        connection.stop()
    finally:
        codes = fleet.stop()
    assert set(codes.values()) == {0}, {name: fleet.logs(name)[-2000:] for name in codes}
