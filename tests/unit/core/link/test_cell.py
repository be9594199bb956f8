"""What a cell lets through to its machine."""

from __future__ import annotations

import json

import numpy as np
import pytest

from hetertrain_core.aggregation.relay import bundle_of
from hetertrain_core.base.logging import Logger, configure, get_logger, silent_logger
from hetertrain_core.link.cell import Cell
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Begin, Chunk, Sync, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.worker.worker import Event
from tests.support.builders import SIZE, SilentLink, make_config, make_state, make_update

CONFIG = make_config(statistics={}, run_id="run")


class OpenCell:
    """A cell with its first version out, and what comes of what is sent to it."""

    def __init__(self, log: Logger | None = None) -> None:
        self.wire, self.events = SilentLink(), list[Event]()
        self.cell = Cell(
            Downlink("job", "cloud"),
            self.wire,
            lambda event, _now: self.events.append(event),
            log or silent_logger(),
        )
        checkpoint = Checkpoint(0, np.zeros(SIZE, np.float32), np.empty(0, np.int64))
        self.cell.announce(Model(checkpoint, CONFIG), 0.0)

    def send(self, node: str, seq: int, content: bytes, relays: bool = False) -> None:
        topic = topics.up("job", "cloud", "t1", node)
        begin = Begin(
            node=node,
            seq=seq,
            size_bytes=len(content),
            chunk_bytes=1 << 16,
            digest=content_digest(content),
            relays=relays,
        )
        self.cell.take(mqtt.Received(topic, pack(begin)), 1.0)
        chunk = pack(Chunk(node=node, seq=seq, index=0, payload=content))
        self.cell.take(mqtt.Received(topic, chunk), 1.0)

    def last_verdict(self) -> Verdict:
        verdict = unpack(self.wire.sent[-1].frame)
        assert isinstance(verdict, Verdict)
        return verdict


def test_a_content_that_could_not_be_read_back_from_a_journal_is_quarantined() -> None:
    """Its chunks are what was announced, but the frame inside is not what it says of itself."""
    open_cell = OpenCell()
    content = bytearray(pack(make_update("n0", 2)))
    content[-1] ^= 1
    open_cell.send("n0", 1, pack(make_update("n0", 1)))
    open_cell.send("n0", 2, bytes(content))

    assert len(open_cell.events) == 1
    assert open_cell.cell.refused == {"quarantined": 1}
    verdict = open_cell.last_verdict()
    assert (verdict.seq, verdict.outcome) == (2, "quarantined")
    assert "digest" in verdict.detail


def test_other_nodes_work_that_was_not_announced_as_such_is_quarantined() -> None:
    """What is announced as relayed must be signed by a gateway; so nothing else may be relayed."""
    open_cell = OpenCell()
    update = pack(make_update("n1", 1))
    open_cell.send("n0", 1, pack(bundle_of("n0", 1, None, [update], "", {})))
    assert open_cell.events == []
    verdict = open_cell.last_verdict()
    assert (verdict.seq, verdict.outcome) == (1, "quarantined")
    assert "unannounced" in verdict.detail

    open_cell.send("n0", 2, pack(bundle_of("n0", 2, None, [update], "", {})), relays=True)
    assert len(open_cell.events) == 1


def test_nothing_piles_up_for_a_broker_that_is_away() -> None:
    open_cell = OpenCell()
    cell, wire = open_cell.cell, open_cell.wire
    state = pack(make_state("n0", job="job"))
    cell.take(mqtt.Received(topics.state("n0", "job", "cloud"), state), 1.0)
    cell.take(mqtt.Disconnected("the broker is away"), 2.0)
    before = len(wire.sent)
    for version in range(1, 50):
        vector = np.full(SIZE, version, np.float32)
        cell.begin_sync(Sync(sync=version, deadline_seconds=1.0), float(version))
        cell.announce(
            Model(Checkpoint(version, vector, np.empty(0, np.int64)), CONFIG, version), 2.0
        )
    assert len(wire.sent) == before

    cell.take(mqtt.Connected(), 100.0)
    cell.take(mqtt.Received(topics.state("n0", "job", "cloud"), state), 100.0)
    cell.tick(101.0)
    assert len(wire.sent) > before


def test_the_aggregators_log_names_a_node_whose_training_fails_once_for_each_way(
    capsys: pytest.CaptureFixture[str],
) -> None:
    reasons = (
        "ValueError: line 17 (peak 300 MiB)",
        "ValueError: line 18 (peak 301 MiB)",
        "killed, as where memory ran out; children had up to 900 MiB",
    )
    configure(json=True)
    open_cell = OpenCell(get_logger())
    for reason in reasons:
        state = make_state("n0", job="job", doing="train_failed", failure=reason)
        open_cell.cell.take(mqtt.Received(topics.state("n0", "job", "cloud"), pack(state)), 1.0)
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [(line["event"], line["node"], line["reason"]) for line in lines] == [
        ("train_failed", "n0", reasons[0]),
        ("train_failed", "n0", reasons[2]),
    ]
