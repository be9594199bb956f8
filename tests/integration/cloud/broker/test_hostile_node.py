"""An enrolled node tries what it may not, beside one that trains, under both kinds of rights."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from hetertrain_cloud.control.broker.dynamic_security import initial_configuration
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import backoff, mqtt
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
dynamic_security = pytest.mark.parametrize("fleet", ["mosquitto"], indirect=True)


@pytest.fixture(scope="module", params=["mosquitto", "managed"])
def fleet(request, tmp_path_factory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("hostile"), broker=request.param)
    try:
        made.start()
        made.create_stepping_job()
        for node in ("hostile", "car-0"):
            made.enrol(node)
        made.spawn("edge-1", "gateway", "--config", str(made.enrol("edge-1", "gateway")))
        made.stepping_node("car-0", "--cell", "edge-1", "--share-log")
        made.steps.until(made.contributors, "an update")
        assert not any("access_denied" in made.logs(name) for name in made.processes)
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


@pytest.mark.parametrize(
    "topic",
    [
        topics.up("fleet", "cloud", "t1", "car-0"),
        topics.up("another", "cloud", "t1", "hostile"),
        topics.down("fleet", "cloud", "t1"),
        topics.sync("fleet", "cloud"),
        topics.status("fleet", "cloud"),
        topics.members("fleet", "edge-1"),
        topics.inbox("car-0"),
        topics.log("car-0"),
        topics.state("car-0", "fleet", "cloud"),
        "$CONTROL/dynamic-security/v1",
    ],
)
def test_a_hostile_node_may_not_publish_what_is_not_its_own_and_hears_so(
    fleet: Production, topic: str
) -> None:
    connection, events = fleet.connect("hostile")
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        connection.publish((Outgoing(topic, b"forged", token=1),))
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Denied)
    finally:
        connection.stop()


@dynamic_security  # An ACL file accepts a subscription and delivers nothing: test_broker_acl.py.
@pytest.mark.parametrize(
    "topic",
    [
        "#",
        "ht/1/#",
        topics.down("another", "cloud", "t1"),
        topics.inbox("car-0"),
        topics.log("+"),
        topics.log("hostile"),
        topics.members("fleet", "edge-1"),
        "$share/g/#",
    ],
)
def test_a_hostile_node_may_not_hear_what_is_not_meant_for_it(
    fleet: Production, topic: str
) -> None:
    connection, events = fleet.connect("hostile", topics.inbox("hostile"), topic)
    try:
        denied = events.get(timeout=WAIT_SECONDS)
        assert isinstance(denied, mqtt.Denied)
        assert denied.what == topic
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
    finally:
        connection.stop()


def test_a_revoked_node_is_dropped_and_asks_less_and_less(fleet: Production) -> None:
    connection, events = fleet.connect("hostile", topics.inbox("hostile"))
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        fleet.run("node", "revoke", "hostile")
        seen = [events.get(timeout=WAIT_SECONDS)]
        while not getattr(getattr(seen[-1], "error", None), "is_refusal", False):
            seen.append(events.get(timeout=WAIT_SECONDS))
        assert isinstance(seen[0], mqtt.Disconnected)
        assert backoff.seconds_max(9, 1) == backoff.REFUSED_SECONDS_MIN
        assert backoff.seconds_max(9, 9) == backoff.REFUSED_SECONDS_MAX >= 3600
    finally:
        connection.stop()


@dynamic_security
def test_a_broker_that_forgot_its_rules_is_given_them_again(fleet: Production) -> None:
    rules = fleet.mosquitto.directory / "dynamic-security.json"
    fleet.mosquitto.kill()
    rules.write_text(initial_configuration())
    fleet.mosquitto.start()
    wait_until(lambda: "node-car-0" in rules.read_text(), "the rules")
    version = fleet.version()
    fleet.steps.until(lambda: fleet.version() >= version + 2, "versions after it")
    assert "node-hostile" not in rules.read_text()
    assert fleet.node_log("car-0")
