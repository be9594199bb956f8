"""A node whose link really changes and breaks, between a real broker and a proxy."""

from __future__ import annotations

import queue
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from hetertrain_bench.cost import transfer
from hetertrain_bench.harness import Bench
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Begin
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.proxy import ShapingProxy
from tests.support.processes.pair import Pair
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.mute_broker import MuteBroker
from tests.support.servers.paho_loop import turn_loop
from tests.support.servers.websocket_proxy import WebSocketProxy
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
UPDATE_BYTES_MAX = 24_000
"""On the slow link not the budget of a fast tier, which takes it minutes."""
TRANSFER_BYTES = 1 << 20
SETTLED_TRANSFERS, TRANSFERS_MAX = 4, 40
"""A busy machine delays some transfers, and its node learns of a faster link later."""
CUT_BITS_PER_SECOND = 16e6
RESENT_MAX = TIERS["t2"].window_chunks
"""What was on its way when the link broke may come twice."""
EXTRA_MIB_MAX = 32
"""Half of the model: one more copy of it would be noticed."""


Start = Callable[..., tuple[Pair, ShapingProxy]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a pair on a link of some rate; it ends with the test."""
    with (
        EmbeddedBroker(tmp_path / "broker") as broker,
        ShapingProxy(broker.host, broker.port) as proxy,
        ExitStack() as ends,
    ):

        def start(bits_per_second: float, **settings: Any) -> tuple[Pair, ShapingProxy]:
            proxy.bits_per_second = bits_per_second
            pair = Pair(broker.host, broker.port, proxy.port, **settings)
            ends.callback(pair.stop)
            return pair, proxy

        yield start


def is_settled(tiers: list[str], expected: set[str]) -> bool:
    """Tell whether the newest transfers all ended in an expected tier."""
    return len(tiers) >= SETTLED_TRANSFERS and expected.issuperset(tiers[-SETTLED_TRANSFERS:])


@pytest.mark.slow
def test_the_tier_follows_a_link_from_64_kilobits_to_50_megabits_and_back(start: Start) -> None:
    pair, link = start(64e3, tier="t0", model_size=3_000, follows_link=True)
    seqs = iter(range(100))
    pair.run_until(lambda: bool(pair.models), "the first model")
    for name, expected in (("t0", {"t0"}), ("t3", {"t2", "t3"}), ("t0", {"t0"})):
        link.bits_per_second = TIERS[name].rate_bits_per_second
        seen: list[str] = []
        while len(seen) < TRANSFERS_MAX and not is_settled(seen, expected):
            pair.move()
            most = UPDATE_BYTES_MAX if name == "t0" else TRANSFER_BYTES
            pair.transfer(next(seqs), min(pair.uplink.tier.budget_bytes(1.0, 0.5), most))
            seen.append(pair.uplink.tier.name)
        assert is_settled(seen, expected), f"on a link of {name}: {seen}"
    pair.run_until(lambda: pair.models[-1].version == pair.version, "the newest version")
    held = pair.downlink.broadcaster.feeds[pair.uplink.tier.name].held
    assert held is not None
    assert pair.models[-1].checkpoint.vector.tobytes() == held.vector.tobytes()


@pytest.mark.parametrize("share", [0.01, 0.5, 0.99])
def test_an_upload_that_is_cut_goes_on_where_it_stood_and_counts_once(
    start: Start, share: float
) -> None:
    pair, link = start(CUT_BITS_PER_SECOND, tier="t2", model_size=1_000)
    pair.run_until(lambda: bool(pair.models), "the first model")
    begun = link.bytes_up
    content = pair.offer(1, TRANSFER_BYTES)
    pair.run_until(lambda: link.bytes_up - begun > share * TRANSFER_BYTES, "the cut")
    link.cut()
    pair.run_until(lambda: pair.settled == [1], "the verdict")

    assert pair.contents == {1: content}
    assert pair.chunks_up.keys() == set(range(TRANSFER_BYTES // TIERS["t2"].chunk_bytes))
    assert pair.chunks_up.total() - len(pair.chunks_up) <= RESENT_MAX


@pytest.mark.slow
def test_a_model_goes_through_small_packets_in_little_memory(tmp_path: Path) -> None:
    """64 MiB here; ``hetertrain bench transfer`` sends 1 GiB."""
    measure = transfer.run(Bench(directory=tmp_path, is_quick=True))

    assert measure["aggregator_extra_mib"] < EXTRA_MIB_MAX
    assert measure["node_extra_mib"] < EXTRA_MIB_MAX


def test_a_node_behind_a_web_server_speaks_over_websocket(tmp_path: Path) -> None:
    with (
        EmbeddedBroker(tmp_path) as broker,
        WebSocketProxy(broker.host, broker.port) as proxy,
    ):
        pair = Pair(
            broker.host,
            broker.port,
            proxy.port,
            tier="t3",
            model_size=100_000,
            websocket_path="/mqtt",
        )
        try:
            pair.run_until(lambda: bool(pair.models), "the first model")
            pair.transfer(1, TRANSFER_BYTES)
            assert proxy.paths == ["/mqtt"]
        finally:
            pair.stop()


def test_chunks_are_no_larger_than_a_brokers_packets(tmp_path: Path) -> None:
    """Mosquitto ends the connection of who sends a larger packet."""
    broker = Mosquitto(tmp_path, "allow_anonymous true\nmax_packet_size 20000\n")
    broker.start()
    pair = Pair(broker.host, broker.port, broker.port, tier="t3", model_size=100_000)
    try:
        pair.run_until(lambda: bool(pair.models), "the first model")
        pair.transfer(1, TRANSFER_BYTES)
        assert len(pair.chunks_up) > TRANSFER_BYTES / 20_000
    finally:
        pair.stop()
        broker.stop()


@pytest.mark.parametrize("tier", ["t3", "t4"])
def test_chunks_fit_a_payload_limit_of_128_kib_that_is_not_announced(
    tmp_path: Path, tier: str
) -> None:
    """AWS IoT Core has this limit, and a larger one for whole packets."""
    limits = "max_packet_size 149504\nmessage_size_limit 131072"
    broker = Mosquitto(tmp_path, f"allow_anonymous true\n{limits}\n")
    broker.start()
    pair = Pair(broker.host, broker.port, broker.port, tier=tier, model_size=100_000)
    try:
        pair.run_until(lambda: bool(pair.models), "the first model")
        pair.transfer(1, TRANSFER_BYTES)
        assert len(pair.contents[1]) > 131_072
    finally:
        pair.stop()
        broker.stop()


@pytest.mark.parametrize("share", [0.01, 0.5, 0.99])
def test_a_download_that_is_cut_goes_on_where_it_stood(start: Start, share: float) -> None:
    # This is the largest model that is sent whole.
    pair, link = start(CUT_BITS_PER_SECOND, tier="t2", model_size=TRANSFER_BYTES // 4 - 1)
    pair.run_until(lambda: link.bytes_down > share * TRANSFER_BYTES, "the cut")
    assert not pair.models
    link.cut()
    pair.run_until(lambda: bool(pair.models), "the model")
    pair.move()
    pair.run_until(lambda: pair.models[-1].version == 1, "the next version")

    again = sum(times - 1 for times in pair.chunks_down.values())
    assert again <= RESENT_MAX + TIERS["t2"].window_chunks


def test_topics_that_are_wanted_and_given_up_at_once_are_not_subscribed_to(
    tmp_path: Path,
) -> None:
    with EmbeddedBroker(tmp_path / "broker") as broker:
        events: queue.Queue[mqtt.Event] = queue.Queue()
        endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="n0")
        changed = threading.Event()

        def take(event: mqtt.Event) -> None:
            events.put(event)
            changed.wait(WAIT_SECONDS)  # The connection acts on all changes together.

        connection = mqtt.Connection(endpoint, ("a",), take)
        connection.resubscribe(("a", "b"))
        connection.resubscribe(("a",))
        connection.resubscribe(("a", "c"))
        connection.start()
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)

        connection.resubscribe(("a", "c", "d"))
        connection.resubscribe(("a", "c"))
        changed.set()
        sent = tuple(Outgoing(topic, topic.encode()) for topic in ("b", "d", "a", "c"))
        connection.publish(sent)
        received: list[str] = []
        while len(received) < 2:
            event = events.get(timeout=WAIT_SECONDS)
            assert isinstance(event, mqtt.Received)
            received.append(event.topic)
        connection.stop()

    assert sorted(received) == ["a", "c"]


def test_a_connection_leaves_no_session_and_resumes_none(broker: Mosquitto) -> None:
    def visit() -> bool:
        """Leave a session as an older agent does, and tell whether the broker had one."""
        expiry = Properties(PacketTypes.CONNECT)
        expiry.SessionExpiryInterval = 60
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, "n0", protocol=paho.MQTTv5)
        found: list[bool] = []
        client.on_connect = lambda _client, _data, flags, *_: found.append(flags.session_present)
        client.connect(broker.host, broker.port, clean_start=False, properties=expiry)
        wait_until(lambda: turn_loop(client) or found, "the broker's answer")
        client.subscribe("versions", qos=1)
        client.publish("versions", b"old", qos=1)
        client.disconnect()
        return found[0]

    assert (visit(), visit()) == (False, True)
    events: queue.Queue[mqtt.Event] = queue.Queue()
    endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="n0")
    node = mqtt.Connection(endpoint, ("else",), events.put)
    node.start()
    try:
        node.publish((Outgoing("else", b"new"),))
        while not isinstance(event := events.get(timeout=WAIT_SECONDS), mqtt.Received):
            continue
    finally:
        node.stop()

    assert (event.frame, visit()) == (b"new", False)


def test_a_slow_broker_keeps_the_farewell_of_a_node_and_not_its_will(broker: Mosquitto) -> None:
    def connect(name: str, topic: str, will: Outgoing | None) -> tuple[mqtt.Connection, Any]:
        events: queue.Queue[mqtt.Event] = queue.Queue()
        endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id=name)
        connection = mqtt.Connection(endpoint, (topic,), events.put, will)
        connection.start()
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        return connection, events

    node, _ = connect("node", "orders", Outgoing("state", b"will", retain=True))
    broker._process.send_signal(signal.SIGSTOP)
    threading.Timer(0.5, broker._process.send_signal, (signal.SIGCONT,)).start()
    updates = (Outgoing("up", bytes([number])) for number in range(5))
    node.publish((*updates, Outgoing("state", b"farewell", retain=True)))
    node.stop(WAIT_SECONDS)

    cloud, events = connect("cloud", "state", None)
    try:
        assert events.get(timeout=WAIT_SECONDS).frame == b"farewell"
    finally:
        cloud.stop()


def test_a_broker_that_acknowledges_nothing_for_a_while_loses_no_frame_and_stalls_nobody() -> None:
    broker = MuteBroker(num_mute=4)
    broker.start()
    endpoint = mqtt.Endpoint(host="127.0.0.1", port=broker.port, client_id="node")
    connection = mqtt.Connection(endpoint, ("topic",), lambda _: None)
    frames = {f"frame {number}".encode() for number in range(400)}
    connection.start()
    try:
        connection.publish(tuple(Outgoing("up", frame, token=1) for frame in sorted(frames)))
        wait_until(lambda: broker.seen >= frames, "all frames")
    finally:
        connection.stop()
    assert broker.num_connections > 4


def test_no_more_frames_are_in_flight_than_a_broker_allows_nor_after_a_reconnect() -> None:
    broker = MuteBroker(num_mute=2, receive_maximums=(64, 10))
    broker.start()
    endpoint = mqtt.Endpoint(host="127.0.0.1", port=broker.port, client_id="node")
    connection = mqtt.Connection(endpoint, ("topic",), lambda _: None)
    frames = [f"frame {number}".encode() for number in range(100)]
    connection.publish(tuple(Outgoing("up", frame) for frame in frames))
    connection.start()
    try:
        wait_until(lambda: broker.seen >= set(frames), "all frames")
    finally:
        connection.stop()
        broker.stop()
    assert broker.num_published[:2] == [64, 10]


def test_frames_that_a_broker_takes_no_longer_keep_no_node_from_it(tmp_path: Path) -> None:
    """Mosquitto ends the session of who sends a larger packet, and what was not acknowledged is
    sent again.
    """
    small = Mosquitto(tmp_path, "allow_anonymous true\nmax_packet_size 20000\n")
    mute = MuteBroker(num_mute=99, port=small.port)
    mute.start()
    events: list[mqtt.Event] = []
    endpoint = mqtt.Endpoint(host="127.0.0.1", port=small.port, client_id="node")
    connection = mqtt.Connection(endpoint, ("up",), events.append)
    connection.start()
    try:
        connection.publish((Outgoing("up", bytes(30_000), token=1),) * 64)
        wait_until(lambda: mute.num_connections > 1, "a first connection that broke")
        mute.stop()
        small.start()
        connection.publish((Outgoing("up", b"small", token=2),))
        wait_until(lambda: mqtt.Delivered(2) in events, "a frame that is small enough")
        assert any(isinstance(e, mqtt.Denied) and e.what == "up" for e in events)
    finally:
        connection.stop()
        small.stop()


@pytest.mark.slow
def test_no_answer_is_larger_than_its_brokers_packets(tmp_path: Path) -> None:
    """However small the chunks of what a node announces."""
    broker = Mosquitto(tmp_path, "allow_anonymous true\nmax_packet_size 20000\n")
    broker.start()
    pair = Pair(broker.host, broker.port, broker.port, tier="t3", model_size=2_000_000)
    try:
        pair.run_until(lambda: bool(pair.models), "the first model")
        begin = Begin(node="n0", seq=9, size_bytes=10**9, chunk_bytes=256, digest="x", relays=True)
        pair.node.publish((Outgoing(topics.up("job", "cloud", "t3", "n0"), pack(begin)),) * 2)
        pair.transfer(10, TRANSFER_BYTES)
        assert pair.num_broken == 0
    finally:
        pair.stop()
        broker.stop()
