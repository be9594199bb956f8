"""A real ``Connection`` in virtual time, at a broker that closes connections at a refusal."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NAME_PATTERN
from hetertrain_core.transport import mqtt, suspects
from hetertrain_core.transport.dialect import RABBITMQ, STANDARD

HOUR = 3600.0
BEAT_SECONDS = 2.0
RABBITMQ_CONNACK = SimpleNamespace(MaximumQoS=1, SharedSubscriptionAvailable=0)
LOST = ReasonCode(PacketTypes.DISCONNECT, identifier=0x80)


@dataclass
class World:
    """The clock, the broker's rules, and what was seen of the node."""

    ends_at: float
    refused: set[str] = field(default_factory=set)
    granted_at: float = inf
    life_seconds: float = inf
    """After this, the broker drops each connection."""
    beats: tuple[Outgoing, ...] = ()
    now: float = 0.0
    beat_at: float = 0.0
    connects: list[float] = field(default_factory=list)
    wills: list[str] = field(default_factory=list)
    tried: list[Outgoing] = field(default_factory=list)
    tried_at: dict[str, float] = field(default_factory=dict)
    """When each topic was last published on."""
    taken: list[str] = field(default_factory=list)
    subscribed: set[str] = field(default_factory=set)
    events: list[mqtt.Event] = field(default_factory=list)

    def refuses(self, topic: str) -> bool:
        return topic in self.refused and self.now < self.granted_at

    def is_set(self) -> bool:
        return self.now >= self.ends_at

    def wait(self, seconds: float) -> bool:
        self.now += seconds
        return self.is_set()

    def reasons(self) -> set[str]:
        return {each.reason for each in self.events if isinstance(each, mqtt.Disconnected)}


class Client:
    """Stands for the library's client, with RabbitMQ behind it."""

    on_connect: Any
    on_subscribe: Any
    on_publish: Any
    on_disconnect: Any

    def __init__(self, world: World) -> None:
        self.world, self.is_open, self.mid = world, False, 0
        self.answers: list[Callable[[], None]] = []

    def max_inflight_messages_set(self, _number: int) -> None:
        """The connection keeps its own window."""

    def loop_write(self) -> None:
        """Nothing is buffered."""

    def loop_misc(self) -> int:
        return 0

    def will_set(self, topic: str, *_: object) -> None:
        self.will = topic

    def connect(self, *_: object, **__: object) -> None:
        self.is_open = True
        self.world.connects.append(self.world.now)
        self.world.wills.append(getattr(self, "will", ""))
        self.world.subscribed.clear()
        code = ReasonCode(PacketTypes.CONNACK)
        self.answers.append(lambda: self.on_connect(self, None, None, code, RABBITMQ_CONNACK))

    def socket(self) -> object:
        return SimpleNamespace(setsockopt=lambda *_: None) if self.is_open else None

    def close(self, code: ReasonCode = LOST) -> None:
        self.is_open = False
        self.answers.clear()
        self.on_disconnect(self, None, None, code, None)

    def disconnect(self, **_: object) -> None:
        self.answers.append(lambda: self.close(ReasonCode(PacketTypes.DISCONNECT)))

    def subscribe(self, filters: list[tuple[str, object]]) -> tuple[int, int]:
        mid = self.mid = self.mid + 1
        codes: list[ReasonCode] = []
        for topic, _ in filters:
            is_refused = self.world.refuses(topic) or any(code.is_failure for code in codes)
            codes.append(ReasonCode(PacketTypes.SUBACK, identifier=0x87 if is_refused else 1))
            self.world.subscribed |= set() if is_refused else {topic}
        self.answers.append(lambda: self.on_subscribe(self, None, mid, codes, None))
        if codes[-1].is_failure:
            self.answers.append(self.close)
        return 0, mid

    def publish(self, topic: str, frame: bytes, **_: object) -> object:
        mid = self.mid = self.mid + 1
        self.world.tried.append(Outgoing(topic, frame))
        self.world.tried_at[topic] = self.world.now

        def take() -> None:
            self.world.taken.append(topic)
            self.on_publish(self, None, mid, ReasonCode(PacketTypes.PUBACK), None)

        if self.world.refuses(topic):
            self.answers.insert(0, self.close)  # Before the PUBACKs of earlier frames.
        else:
            self.answers.append(take)
        return SimpleNamespace(mid=mid)


Run = Callable[..., None]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    def run(world: World, *heard: str, first: tuple[Outgoing, ...] = (), **more: Any) -> None:
        def wait(*_: object) -> None:
            client: Any = connection._client
            if client.answers:
                world.now += 0.01
                client.answers.pop(0)()
            elif world.now >= world.connects[-1] + world.life_seconds:
                client.close()
            elif world.now >= world.beat_at:
                world.beat_at = world.now + BEAT_SECONDS
                connection.publish(world.beats)
            else:
                world.now += 1.0

        monkeypatch.setattr(mqtt, "time", SimpleNamespace(monotonic=lambda: world.now))
        monkeypatch.setattr("paho.mqtt.client.Client", lambda *_, **__: Client(world))
        endpoint = mqtt.Endpoint(host="127.0.0.1", port=1, client_id="node")
        connection = mqtt.Connection(endpoint, heard, world.events.append, **more)
        monkeypatch.setattr(connection, "_stopping", world)
        monkeypatch.setattr(connection, "_wait", wait)
        connection.publish(first)
        connection.run()

    return run


def test_a_frame_that_closes_the_connection_is_given_up_and_the_others_arrive(run: Run) -> None:
    world = World(ends_at=HOUR, refused={"bad"})
    frames = [Outgoing(topic, b"") for topic in ("before", "bad", "after")]

    run(world, "in", first=tuple(frames))

    assert world.taken == ["before", "after"]
    assert world.tried.count(frames[1]) == suspects.SUSPENDED_AFTER
    assert len(world.connects) == suspects.SUSPENDED_AFTER + 1
    assert any(reason.endswith("attempt to publish on bad") for reason in world.reasons())
    assert [e.what for e in world.events if isinstance(e, mqtt.Denied)] == ["publish on bad"]


def test_a_refused_topic_is_tried_ever_less_often_until_it_is_granted(run: Run) -> None:
    beats = (Outgoing("bad", b""), Outgoing("state", b""))
    world = World(ends_at=1.3 * HOUR, refused={"bad"}, granted_at=HOUR, beats=beats)

    run(world, "in")

    assert len(world.connects) < 20
    assert world.connects[-1] - world.connects[-2] > 600
    assert world.taken.count("state") > 0.6 * HOUR / BEAT_SECONDS
    assert "bad" in world.taken


@pytest.mark.parametrize("heard", [("bad", "in", "sync"), ("in", "sync", "bad")])
def test_a_node_works_without_a_refused_subscription_until_it_is_granted(
    run: Run, heard: tuple[str, ...]
) -> None:
    beats = (Outgoing("state", b""),)
    world = World(ends_at=1.3 * HOUR, refused={"bad"}, granted_at=HOUR, beats=beats)

    run(world, *heard)

    assert len(world.connects) < 15
    assert world.taken.count("state") > 0.6 * HOUR / BEAT_SECONDS
    assert {e.what for e in world.events if isinstance(e, mqtt.Denied)} == {"bad"}
    assert any(reason.endswith("attempt to subscribe to bad") for reason in world.reasons())
    assert world.subscribed == set(heard)


def test_a_refused_subscription_is_retried_only_on_a_connection_that_has_settled(run: Run) -> None:
    world = World(ends_at=600, refused={"bad", "worse"})

    run(world, "bad", "in", first=(Outgoing("worse", b""), Outgoing("state", b"")))

    assert world.taken == ["state"]
    assert world.tried_at["state"] < 30


def test_a_node_that_may_hear_nothing_backs_off_like_a_revoked_one(run: Run) -> None:
    world = World(ends_at=3 * HOUR, refused={"in", "sync"})

    run(world, "in", "sync")

    assert len(world.connects) < 12


@pytest.mark.parametrize(("life_seconds", "least", "most"), [(1.0, 15, 33), (10.0, 10, 12)])
def test_only_short_lived_connections_make_the_waits_grow(
    run: Run, life_seconds: float, least: float, most: float
) -> None:
    world = World(ends_at=600, life_seconds=life_seconds)

    run(world, "in")

    periods = [later - earlier for earlier, later in pairwise(world.connects)]
    assert periods[0] < life_seconds + 2
    assert all(least <= period <= most for period in periods[-10:])


def test_a_will_with_a_dot_is_registered_again_in_the_brokers_spelling(run: Run) -> None:
    world = World(ends_at=60)

    run(world, topics.inbox("car.2"), will=Outgoing(topics.state("car.2", "j", "cloud"), b""))

    assert world.wills == ["ht/1/node/car.2/state/j/cloud", "ht/1/node/car~2/state/j/cloud"]
    assert world.subscribed == {"ht/1/node/car~2/in"}
    assert world.events == [mqtt.Connected()]


NAMES = st.from_regex(NAME_PATTERN, fullmatch=True)


@settings(max_examples=20)
@given(NAMES, NAMES)
def test_every_name_crosses_rabbitmq_as_itself(job: str, node: str) -> None:
    topic = topics.up(job, "edge-1.own", "t1", node)
    delivered = RABBITMQ.to_broker(topic).replace(".", "/")

    assert RABBITMQ.from_broker(delivered) == topic
    assert STANDARD.to_broker(topic) == topic


def test_a_tilde_stands_for_a_dot_only_in_our_topics_on_rabbitmq() -> None:
    assert not topics.is_name("car~2")
    assert STANDARD.from_broker("ht/1/node/car~2/in") == "ht/1/node/car~2/in"
    assert RABBITMQ.from_broker("signals/a~b") == "signals/a~b"
    assert RABBITMQ.to_broker("signals/a.b") == "signals/a.b"
