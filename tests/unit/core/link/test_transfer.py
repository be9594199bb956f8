"""Frames and transfers: windows, resume, and room."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.base.errors import FrameError
from hetertrain_core.link.downlink.downlink import AWAY_MAX, Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack, unpack_as
from hetertrain_core.protocol.link_events import FrameRefused, TransferDeferred
from hetertrain_core.protocol.messages import Begin, Chunk, Missing, Update, UpdateOutcome, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.transfer import Receiver, Sender
from tests.support.nodes.conversation import CONFIG, STATE, Conversation, content_of, heard


def test_a_frame_returns_what_went_in() -> None:
    chunk = Chunk(node="n0", seq=1, index=2, payload=b"payload")
    assert unpack(pack(chunk)) == chunk
    assert unpack(pack(STATE)) == STATE


def test_no_cut_and_no_flipped_bit_of_a_frame_gets_past_the_border() -> None:
    frame = pack(Chunk(node="n0", seq=1, index=2, payload=b"payload"))
    for length in range(len(frame)):
        with pytest.raises(FrameError):
            unpack(frame[:length])
    for bit in range(8 * len(frame)):
        damaged = bytearray(frame)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(FrameError):
            unpack(bytes(damaged))


@pytest.mark.parametrize(
    "change", [{"node": ""}, {"node": "x" * 65}, {"seq": -1}, {"chunk_bytes": 1}, {"seq": 1 << 62}]
)
def test_a_header_out_of_bounds_is_refused(change: dict) -> None:
    begin = Begin(node="n0", seq=1, size_bytes=3, chunk_bytes=512, digest="x")
    with pytest.raises(FrameError, match="header"):
        unpack(pack(replace(begin, **change)))


def make_sender(content: bytes, window: int = 2) -> Sender:
    return Sender("n0", 1, content, chunk_bytes=256, window=window, airtime_seconds=1.0)


def test_a_sender_never_has_more_than_its_window_unacknowledged() -> None:
    sender = make_sender(bytes(2000), window=3)
    assert len(sender.due(0.0)) == 3
    assert sender.due(0.1) == []
    sender.delivered(0.1)
    assert len(sender.due(0.2)) == 1


def test_a_sender_without_a_verdict_asks_again() -> None:
    sender = make_sender(bytes(100), window=9)
    assert len(sender.due(0.0)) == 2
    sender.delivered(0.1)
    sender.delivered(0.1)
    assert sender.due(1.0) == []
    assert [type(message) for message in sender.due(sender.ask_at)] == [Begin]


@pytest.mark.parametrize("lost", [[0], [0, 1, 2, 3, 4], [4], [1, 3]])
def test_lost_chunks_and_only_those_are_sent_again(lost: list[int]) -> None:
    content = random.Random(1).randbytes(1100)
    sender = make_sender(content, window=99)
    begin, *chunks = sender.due(0.0)
    receiver = Receiver(begin)
    for index, chunk in enumerate(chunks):
        if index not in lost:
            assert receiver.take(chunk, 0.0) is None
    for _ in range(6):
        sender.delivered(0.1)
    sender.missing(receiver.missing())
    again = sender.due(0.1)
    assert [chunk.index for chunk in again] == lost
    results = [receiver.take(chunk, 0.1) for chunk in again]
    assert results[-1] == content


def chunk(index: int, num_bytes: int) -> Chunk:
    return Chunk(node="n0", seq=1, index=index, payload=bytes(num_bytes))


def test_a_receiver_refuses_chunks_that_do_not_fit() -> None:
    begin = Begin(node="n0", seq=1, size_bytes=300, chunk_bytes=256, digest="wrong")
    receiver = Receiver(begin)
    for index, size in ((2, 44), (0, 255), (1, 256), (1 << 40, 1)):
        with pytest.raises(FrameError, match="chunk"):
            receiver.take(chunk(index, size), 0.0)
    receiver.take(chunk(0, 256), 0.0)
    with pytest.raises(FrameError, match="content"):
        receiver.take(chunk(1, 44), 0.0)


def test_what_is_missing_is_asked_for_in_messages_no_larger_than_a_chunk() -> None:
    sender = make_sender(random.Random(1).randbytes(256 * 8 * 256 + 5000), window=9999)
    begin, *chunks = sender.due(0.0)
    receiver = Receiver(begin)
    for _ in chunks:
        sender.delivered(0.1)
    contents = []
    while not any(contents):
        asked = receiver.missing()
        assert len(asked.payload) <= begin.chunk_bytes
        sender.missing(asked)
        contents = [receiver.take(chunk, 0.1) for chunk in sender.due(0.1)]
        for _ in contents:
            sender.delivered(0.1)
    assert contents[-1] == sender.content


def test_a_transfer_goes_on_after_a_publish_was_denied() -> None:
    sender = make_sender(bytes(2000), window=3)
    assert len(sender.due(0.0)) == 3
    for _ in range(3):
        sender.denied(1.0)
    assert sender.due(1.0) == []
    assert [type(message) for message in sender.due(sender.ask_at)] == [Begin]


def ready_to_take(room_bytes: int | None = None) -> Downlink:
    aggregator = Downlink("job", "cloud", room_bytes=room_bytes)
    aggregator.announce(
        Model(Checkpoint(0, np.zeros(9, np.float32), np.empty(0, np.int64)), CONFIG), 0
    )
    return aggregator


def frames_of(node: str, content: bytes) -> tuple[str, list[bytes]]:
    sender = Sender(node, 1, content, chunk_bytes=256, window=99, airtime_seconds=1.0)
    frames = [pack(message) for message in sender.due(0.0)]
    return topics.up("job", "cloud", "t1", node), frames


def test_a_transfer_goes_on_where_it_stood_when_its_node_comes_back_to_the_cell() -> None:
    aggregator, content = ready_to_take(), content_of(1, 1000)
    topic, (begin, *chunks) = frames_of("n0", content)
    heard(aggregator, STATE)
    for frame in (begin, *chunks[:3]):
        aggregator.received(topic, frame, 1.0)
    heard(aggregator, replace(STATE, is_online=False))
    heard(aggregator, STATE, 90.0)
    asked = [unpack(item.frame) for item in aggregator.received(topic, begin, 90.0).send]
    (missing,) = [message for message in asked if isinstance(message, Missing)]
    assert np.unpackbits(np.frombuffer(missing.payload, np.uint8)).sum() == 1
    events = aggregator.received(topic, chunks[3], 90.0).events
    assert [bytes(each.frame) for each in events if isinstance(each, Update)] == [content]


def test_half_arrived_transfers_of_nodes_that_left_are_bounded() -> None:
    aggregator = ready_to_take()
    for number in range(3 * AWAY_MAX):
        node = f"n{number}"
        topic, (begin, *_) = frames_of(node, bytes(1000))
        heard(aggregator, replace(STATE, node=node))
        aggregator.received(topic, begin, 1.0)
        heard(aggregator, replace(STATE, node=node, is_online=False))
    assert len(aggregator._receivers) == AWAY_MAX


def test_without_room_a_node_keeps_its_content_and_is_taken_when_there_is_room() -> None:
    talk = Conversation(1, loss=0.0)
    talk.aggregator.room_bytes = 1000
    talk.up(talk.node.offer(5, content_of(5, 2000), talk.now))
    talk.run(60.0)
    deferred = talk.of(TransferDeferred)
    assert {(event.node, event.size_bytes) for event in deferred} == {("n0", 2000)}
    assert talk.of(Update) == talk.of(Verdict) == []
    talk.aggregator.room_bytes = 2000
    talk.run(60.0)
    assert [event.seq for event in talk.of(Verdict)] == [5]


def test_what_is_under_way_takes_of_the_room_and_who_left_does_not() -> None:
    aggregator = ready_to_take(room_bytes=1500)
    one, (begin_one, *chunks_one) = frames_of("n1", content_of(1, 1000, "n1"))
    two, (begin_two, *_) = frames_of("n2", bytes(1000))
    heard(aggregator, replace(STATE, node="n1"))
    assert aggregator.received(one, begin_one, 1.0).events == ()
    assert aggregator.received(two, begin_two, 1.0).events == (TransferDeferred("n2", 1000),)
    heard(aggregator, replace(STATE, node="n1", is_online=False))
    assert aggregator.received(two, begin_two, 2.0).events == ()
    heard(aggregator, replace(STATE, node="n1"))
    for frame in (begin_one, *chunks_one):
        events = aggregator.received(one, frame, 3.0).events
        assert not [each for each in events if isinstance(each, Update)], "two took it"
    aggregator.room_bytes = 2000
    for frame in (begin_one, *chunks_one):
        events = aggregator.received(one, frame, 4.0).events
    assert [type(each) for each in events] == [Update]


def test_a_vehicle_may_announce_one_dense_update_and_blocks_nobody() -> None:
    aggregator = ready_to_take(room_bytes=6 << 20)
    begin = Begin(node="n1", seq=1, size_bytes=6 << 20, chunk_bytes=256, digest="x")
    refused = aggregator.received(topics.up("job", "cloud", "t1", "n1"), pack(begin), 1.0).events
    assert [event.reason for event in refused if isinstance(event, FrameRefused)] == ["frame_size"]
    begin = replace(begin, size_bytes=5 << 20)
    assert aggregator.received(topics.up("job", "cloud", "t1", "n1"), pack(begin), 1.0).events == ()

    topic, (honest, *_) = frames_of("n2", bytes(2 << 20))
    assert aggregator.received(topic, honest, 2.0).events == (TransferDeferred("n2", 2 << 20),)
    for second in range(3, 70, 10):
        aggregator.received(topics.up("job", "cloud", "t1", "n1"), pack(begin), float(second))
    assert aggregator.received(topic, honest, 70.0).events == ()


def test_what_is_larger_than_the_memory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def take(*_: object) -> None:
        raise MemoryError

    topic, (begin, *_) = frames_of("n1", bytes(1000))
    node, aggregator = Conversation(1, 0.0).node, ready_to_take()
    monkeypatch.setattr("hetertrain_core.protocol.transfer.np.zeros", take)
    down = topics.down("job", "cloud", "t1")
    for ready in (aggregator.received(topic, begin, 1.0), node.received(down, begin, 1.0)):
        assert [each.reason for each in ready.events] == ["frame_size"]


def test_a_verdict_fits_a_packet_however_many_contributions_it_names() -> None:
    known = tuple((f"vehicle-{number}", number) for number in range(32_768))
    verdict = Verdict(
        node="edge-1", seq=1, outcome=UpdateOutcome.REJECTED, detail="known", known=known
    )
    aggregator = ready_to_take()
    aggregator.connected(262_144)
    (sent,) = [item.frame for item in aggregator.answer(verdict, 1.0).send]
    assert len(sent) < 262_144
    assert known[:1000] == unpack_as(Verdict, sent).known[:1000]


def test_the_last_verdict_does_not_answer_another_content_with_its_number():
    aggregator, arrived = ready_to_take(), []
    heard(aggregator, STATE)
    for size in (1000, 1000, 900, 900):
        topic, frames = frames_of("n0", content_of(1, size))
        events = [
            each for frame in frames for each in aggregator.received(topic, frame, 1.0).events
        ]
        arrived.append(any(isinstance(each, Update) for each in events))
        aggregator.answer(Verdict(node="n0", seq=1, outcome=UpdateOutcome.MERGED), 1.0)
    assert arrived == [True, False, True, False]
