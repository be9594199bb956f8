"""The access rights of a cell's broker, as we ship them, without a cloud or a gateway."""

from __future__ import annotations

import queue
from collections.abc import Iterator

import pytest

from hetertrain_cloud.control.access.pki.authority import OWN_LIFETIME, Authority
from hetertrain_cloud.control.broker.first_files import write_broker_files
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.processes.production import shipped_cell_mosquitto
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.broker


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[mqtt.Endpoint]:
    """How a vehicle of the fleet, ``hostile``, reaches the broker."""
    folder, now = tmp_path_factory.mktemp("cell"), utc_now()
    authority = Authority(folder / "authority", now)
    write_broker_files(authority, folder, ("localhost",), now)
    key, certificate = folder / "node.key", folder / "node.crt"
    public = load_or_make_key(key).public_key()
    certificate.write_text(
        authority.issue_node("hostile", "vehicle", public, now, OWN_LIFETIME).pem
    )
    broker = shipped_cell_mosquitto(folder, checks_revocations=False)
    broker.start()
    yield mqtt.Endpoint(
        host="localhost",
        port=broker.port,
        client_id="hostile",
        ca_file=str(folder / "authority.crt"),
        certificate_file=str(certificate),
        key_file=str(key),
    )
    broker.stop()


@pytest.mark.parametrize(
    "topic",
    [
        topics.up("fleet", "edge-1", "t1", "car-1"),
        topics.up("fleet", "another", "t1", "hostile"),
        topics.down("fleet", "edge-1", "t1"),
        topics.sync("fleet", "edge-1"),
        topics.order("fleet"),
        topics.inbox("car-1"),
        topics.state("car-1", "fleet", "edge-1"),
    ],
)
def test_at_the_cells_broker_a_node_writes_in_its_own_name_only_and_hears_so(
    endpoint: mqtt.Endpoint, topic: str
) -> None:
    events: queue.Queue[mqtt.Event] = queue.Queue()
    connection = mqtt.Connection(endpoint, (), events.put)
    connection.start()
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        connection.publish((Outgoing(topics.state("hostile", "fleet", "edge-1"), b"own", token=2),))
        assert events.get(timeout=WAIT_SECONDS) == mqtt.Delivered(2)
        connection.publish((Outgoing(topic, b"forged", token=1),))
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Denied)
    finally:
        connection.stop()
