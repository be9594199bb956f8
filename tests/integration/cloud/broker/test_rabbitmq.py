"""The product on one RabbitMQ node, with TLS, certificate login and the shipped permissions."""

from __future__ import annotations

import queue
import socket
import ssl
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import httpx2
import pytest

from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.control.access.pki.authority import OWN_LIFETIME
from hetertrain_core.base.errors import LinkError
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.service import first_state, instance_guard
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt, suspects
from hetertrain_core.transport.dialer import Dialer
from hetertrain_core.transport.endpoint import tls_context
from tests.support.processes.over_the_air import TASK, fleet_of, write_data
from tests.support.processes.production import Production
from tests.support.servers.rabbitmq import RabbitMq
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]

JOB = "fleet.v2"


class Site(Production):
    """A cloud side whose operator runs RabbitMQ. It closes connections at refusals, as it does
    by default.
    """

    def prepare_broker(self, folder: Path) -> int:
        nodes = ("--vehicles", "car", "car.2", "van.1", "--gateways", "edge.1", "--jobs", JOB)
        definitions = self.run("broker", "definitions", "--cloud", "--confine-gateways", *nodes)
        (folder / "rabbitmq-definitions.json").write_text(definitions)
        self.rabbit = RabbitMq(folder)
        self.rabbit.start()
        return self.rabbit.port

    def endpoint(self, user: str, client_id: str = "") -> mqtt.Endpoint:
        """Return a credential of the fleet's authority, without an enrolment."""
        key, file = self.directory / "by-hand.key", self.directory / f"{user}.crt"
        public = load_or_make_key(key).public_key()
        file.write_text(self.authority.issue_node(user, None, public, utc_now(), OWN_LIFETIME).pem)
        return mqtt.Endpoint(
            host="localhost",
            port=self.rabbit.port,
            client_id=client_id or user,
            ca_file=str(self.rabbit.directory / "authority.crt"),
            certificate_file=str(file),
            key_file=str(key),
        )

    def client(self, user: str, *hears: str, client_id: str = "") -> StepwiseClient:
        return StepwiseClient(self.endpoint(user, client_id), hears, lambda: WAIT_SECONDS)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    made = Site(tmp_path_factory.mktemp("rabbitmq"), broker="external")
    try:
        made.start(broker_age_days=70)
        yield made
    finally:
        made.stop()
        if hasattr(made, "rabbit"):
            made.rabbit.stop()


def test_a_refused_publish_and_subscription_are_named_and_given_up(site: Site) -> None:
    events: queue.Queue[mqtt.Event] = queue.Queue()
    foreign, own = topics.state("car.2", JOB, "cloud"), topics.state("car", JOB, "cloud")
    heard = (topics.inbox("car.2"), own)
    connection = mqtt.Connection(site.endpoint("car"), heard, events.put)
    connection.publish((Outgoing(foreign, b""), Outgoing(own, b"")))
    connection.start()
    try:
        seen = [events.get(timeout=WAIT_SECONDS)]
        while seen[-1] != mqtt.Received(own, b""):
            seen.append(events.get(timeout=WAIT_SECONDS))
    finally:
        connection.stop()

    denied = {each.what for each in seen if isinstance(each, mqtt.Denied)}
    assert denied == {heard[0], f"publish on {foreign}"}
    reasons = [each.reason for each in seen if isinstance(each, mqtt.Disconnected)]
    assert any(reason.endswith(f"subscribe to {heard[0]}") for reason in reasons)
    assert any(reason.endswith(f"publish on {foreign}") for reason in reasons)
    assert len(reasons) <= 2 * suspects.SUSPENDED_AFTER


def test_a_subscriber_that_leaves_fails_nobodys_publish(site: Site) -> None:
    """RabbitMQ deletes an ended session's bindings in its worker pool, which is held up here as it
    is on a busy broker. A node's first heartbeat follows its claim's end at once.
    """
    own = topics.state("car", JOB, "cloud")

    def publish_after(leave: str) -> None:
        with site.client("car", own, client_id=leave) as listener:
            getattr(listener.connection, leave)()
        wait_until(lambda: not listener.connection.is_alive(), "the listener's end")
        with site.client("car") as node:
            for _ in range(20):
                node.send(own, b"")

    site.rabbit.control("eval", "sys:suspend(worker_pool).")
    try:
        publish_after("stop")
        with pytest.raises(LinkError, match="failed: Implementation specific error"):
            publish_after("abort")
    finally:
        site.rabbit.control("eval", "sys:resume(worker_pool).")


def test_a_resting_node_is_noticed_without_retained_messages(site: Site) -> None:
    state = first_state(node="van.1", job="none", cell="cloud", tier="t1", role="vehicle")
    claim = instance_guard(Uplink(state, TIERS["t1"]))
    beat = Outgoing(topics.state("van.1", "none", "cloud"), pack(state), retain=True)
    is_ready = threading.Event()

    def answer(event: mqtt.Event) -> None:
        is_ready.set()
        resting.publish((beat,) if isinstance(event, mqtt.Received) else ())

    resting = mqtt.Connection(site.endpoint("van.1"), (claim.probe,), answer)
    resting.start()
    try:
        assert is_ready.wait(WAIT_SECONDS)
        assert replace(claim, seconds=WAIT_SECONDS).has_owner(
            site.endpoint("van.1"), Dialer(), threading.Event()
        )
    finally:
        resting.stop()


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_a_fleet_with_dots_enrols_trains_and_loses_a_revoked_vehicle(site: Site) -> None:
    authority = site.rabbit.directory / "authority.crt"
    trust = ssl.create_default_context(cafile=authority)
    ask = partial(httpx2.get, f"{site.url}/readyz", verify=trust, timeout=WAIT_SECONDS)
    wait_until(lambda: ask().is_success, "readiness")
    site.run("publisher", "create", "anna")
    for node, cell in (("car.2", "cloud"), ("van.1", "edge.1")):
        settings = site.enrol(node)
        write_data(site.directory / node / "state" / node / "data")
        site.spawn(node, "vehicle", "--config", str(settings), "--cell", cell)
    write_data(site.directory / "sample")
    task = site.directory / "slope.py"
    task.write_text(TASK)
    sample = str(site.directory / "sample")
    site.run("job", "create", JOB, "--task", str(task), "--sample", sample, "--start")
    site.spawn("edge.1", "gateway", "--config", str(site.enrol("edge.1", "gateway")), "--job", JOB)

    wait_until(lambda: {"car.2", "van.1"} <= fleet_of(site, JOB), "updates of both vehicles")

    settings = site.directory / "car.2" / "hetertrain.toml"
    report = site.json("broker", "check", "--config", str(settings), "--timeout-seconds", "600")
    absent = {row["name"] for row in report["properties"] if row["outcome"] != "present"}
    assert absent == {"retained_wildcards", "publish_refusal", "subscribe_refusal"}, report
    for name in site.processes:
        for event in ("access_denied", "frame_refused", "disconnected"):
            assert event not in site.logs(name), site.logs(name)

    assert "revoke the node's rights there" in site.json("node", "revoke", "car.2")["warning"]
    with site.client("car.2", topics.inbox("car.2"), client_id="still-admitted"):
        site.rabbit.control("delete_user", "car.2")
    wait_until(lambda: "refused the connection" in site.logs("car.2"), "the end of its session")
    for node in ("car.2", "van.1", "edge.1"):
        site.processes[node].terminate()


def test_a_renewed_certificate_is_served_without_a_restart(site: Site) -> None:
    folder = site.rabbit.directory
    before = (folder / "broker.crt").read_text()
    site.run("broker", "renew", "--url", site.url, "--directory", str(folder), "--no-reload")
    site.rabbit.control("eval", "ssl:clear_pem_cache().")

    context = tls_context(site.endpoint("car"))
    assert context is not None
    with (
        socket.create_connection((site.rabbit.host, site.rabbit.port), WAIT_SECONDS) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as secured,
    ):
        served = secured.getpeercert(binary_form=True)
    renewed = (folder / "broker.crt").read_text()
    assert served == ssl.PEM_cert_to_DER_cert(renewed) != ssl.PEM_cert_to_DER_cert(before)
