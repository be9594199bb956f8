"""How often an aggregator reads and copies a large update, and that it still notices damage."""

from __future__ import annotations

import hashlib
import random
import threading
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_core import codec
from hetertrain_core.base.errors import StoreError
from hetertrain_core.codec import payload
from hetertrain_core.link.downlink.downlink import LARGE_CHUNK_BYTES, Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import HEAD, pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import Chunk, UpdateOutcome
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.transfer import Sender, missing_chunks
from hetertrain_core.storage.inbox import LARGE_BYTES, Inbox
from hetertrain_core.storage.store import Store
from tests.support.builders import make_aggregator, make_checkpoint, make_update
from tests.support.nodes.conversation import CONFIG, STATE, content_of, heard

NUM_CHUNKS = 4
CONTENT = content_of(1, NUM_CHUNKS * LARGE_CHUNK_BYTES)
UPDATE = unpack(CONTENT)
VECTOR = np.ones(1 << 16, np.float32)
RECORD = random.Random(1).randbytes(LARGE_BYTES + 1)


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The lengths of all that this thread gives to BLAKE2b."""
    lengths, blake2b, thread = [], hashlib.blake2b, threading.get_ident()

    class Counting:
        def __init__(self, data: bytes = b"", **options: object) -> None:
            self._hasher = blake2b(**options)
            self.digest, self.hexdigest = self._hasher.digest, self._hasher.hexdigest
            self.update(data)

        def update(self, data: bytes) -> None:
            if threading.get_ident() == thread:
                lengths.append(memoryview(data).nbytes)
            self._hasher.update(data)

    monkeypatch.setattr(hashlib, "blake2b", Counting)
    return lengths


class Upload:
    """The frames of ``CONTENT``, and an aggregator that has its ``Begin``."""

    def __init__(self) -> None:
        self.downlink = with_model()
        sender = Sender("n0", 1, CONTENT, LARGE_CHUNK_BYTES, window=99, airtime_seconds=1.0)
        self.begin, *self.chunks = map(pack, sender.due(0.0))
        self.send(self.begin)

    def send(self, *frames: bytes) -> list[object]:
        """Return the updates and the reasons of refusals that come of frames."""
        topic = topics.up("job", "cloud", "t1", "n0")
        events = [e for each in frames for e in self.downlink.received(topic, each, 1.0).events]
        return [e.reason if isinstance(e, FrameRefused) else e for e in events]

    def missing(self) -> list[int]:
        (answer,) = self.downlink.received(
            topics.up("job", "cloud", "t1", "n0"), self.begin, 1.0
        ).send
        return missing_chunks(unpack(answer.frame), NUM_CHUNKS)


def with_model() -> Downlink:
    downlink = Downlink("job", "cloud")
    downlink.announce(Model(Checkpoint(0, VECTOR, np.empty(0, np.int64)), CONFIG), 0.0)
    return downlink


def flipped(frame: bytes, bit: int) -> bytes:
    damaged = bytearray(frame)
    damaged[bit // 8] ^= 1 << bit % 8
    return bytes(damaged)


def test_a_large_update_is_hashed_twice(hashed: list[int]) -> None:
    """For the digest that its sender signs, and for the one by which a journal reads it back."""
    upload = Upload()
    hashed.clear()
    assert upload.send(*upload.chunks) == [UPDATE]
    assert sum(hashed) == 2 * len(CONTENT)


@pytest.mark.parametrize("damaged", [[0], [3], [1, 2]])
def test_damaged_chunks_are_counted_and_only_those_are_sent_again(damaged: list[int]) -> None:
    upload = Upload()
    frames = [flipped(f, -1) if i in damaged else f for i, f in enumerate(upload.chunks)]
    assert set(upload.send(*frames)) == {"frame_digest"}
    assert upload.missing() == damaged
    assert upload.send(*(upload.chunks[i] for i in damaged)) == [UPDATE]


@pytest.mark.slow
def test_no_flipped_bit_in_the_head_of_a_large_chunk_changes_an_update() -> None:
    for bit in range(8 * (len(Upload().chunks[1]) - LARGE_CHUNK_BYTES)):
        upload = Upload()
        first, second, *rest = upload.chunks
        events = upload.send(first, flipped(second, bit), *rest)
        for _ in range(2):  # With another index, it takes a second chunk's place.
            if UPDATE not in events:
                (index,) = upload.missing()
                events += upload.send(upload.chunks[index])
        *reasons, update = events
        assert update == UPDATE
        is_in_digest = HEAD.size - 8 <= bit // 8 < HEAD.size
        assert len(reasons) == (0 if is_in_digest else 1)


def test_intact_chunks_of_another_content_are_all_asked_for_again() -> None:
    upload = Upload()
    other = pack(Chunk(node="n0", seq=1, index=0, payload=bytes(LARGE_CHUNK_BYTES)))
    assert upload.send(other, *upload.chunks[1:]) == ["frame_content"]
    assert upload.missing() == list(range(NUM_CHUNKS))


def test_a_damaged_chunk_that_fills_no_gap_is_refused_at_once() -> None:
    upload = Upload()
    assert upload.send(upload.chunks[0], flipped(upload.chunks[0], -1)) == ["frame_digest"]


def test_a_chunk_that_many_nodes_are_given_is_hashed_once(hashed: list[int]) -> None:
    downlink, names = with_model(), [f"late{number}" for number in range(8)]
    heard(downlink, STATE)
    for now in range(2, 30):  # The tier's first broadcast ends.
        downlink.tick(now)
    digest = downlink.broadcaster.feeds["t1"].digest
    for name in names:  # Half of the nodes lack the model: too few for a broadcast.
        heard(downlink, replace(STATE, node=f"not-{name}", model=digest, version=0), 31.0)
        heard(downlink, replace(STATE, node=name), 31.0)
    hashed.clear()
    frames = [each.frame for each in downlink.tick(33.0).send]
    num_hashed = hashed.count(downlink.tiers["t1"].chunk_bytes)
    chunks = [each for each in map(unpack, frames) if isinstance(each, Chunk)]
    assert [each.index for each in chunks] == [0, 1] * len(names)
    assert num_hashed == 2


def test_a_version_is_hashed_once_for_history_and_checkpoint(hashed: list[int]) -> None:
    checkpoint = make_checkpoint()
    assert checkpoint.digest() == checkpoint.digest()
    assert sum(hashed) == checkpoint.vector.nbytes
    assert replace(checkpoint, vector=checkpoint.vector + 1).digest() != checkpoint.digest()


def test_one_pass_finds_the_peak_of_an_update_and_that_it_is_finite(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    update, sizes, peak_of = make_update("n0", 1), [], payload.peak_of
    monkeypatch.setattr(payload, "peak_of", lambda v: sizes.append(v.size) or peak_of(v))
    assert make_aggregator().handle(update, 0.0).verdict.outcome is UpdateOutcome.MERGED
    assert sizes == [codec.announced_size(update.payload)]


def written_bytes() -> int:
    return int(Path("/proc/thread-self/io").read_text().split("wchar:")[1].split()[0])


def test_a_large_record_is_not_copied_into_a_statement_and_is_written_once(tmp_path: Path) -> None:
    store, statements = Store(tmp_path / "state.db", log_bytes=1 << 30), list[str]()
    inbox = Inbox(store)
    store.write(lambda database: database.set_trace_callback(statements.append))
    inbox.append([b"before", memoryview(RECORD), b"after"])
    before = written_bytes()
    store.commit(0.0)
    assert written_bytes() - before < 1.2 * len(RECORD)
    assert max(map(len, statements)) < 1000
    store.abandon()  # As a kill does.

    store = Store(tmp_path / "state.db")
    assert list(Inbox(store).since(0)) == [b"before", RECORD, b"after"]
    store.close(0.0)


def test_a_large_record_is_stored_under_any_id(tmp_path: Path) -> None:
    store = Store(tmp_path / "state.db")
    store.write(lambda db: db.execute("INSERT INTO records VALUES (?, 0, x'')", (2**31 - 1,)))
    store.commit(0.0)
    inbox = Inbox(store)
    inbox.append([RECORD], 1)
    store.commit(0.0)
    assert list(inbox.since(1)) == [RECORD]
    store.close(0.0)


def test_a_large_record_that_the_disk_has_no_room_for_is_not_acknowledged(tmp_path: Path) -> None:
    store, acknowledged = Store(tmp_path / "state.db"), list[float]()
    inbox = Inbox(store)
    store.write(lambda database: database.execute("PRAGMA max_page_count = 64"))
    inbox.append([RECORD])
    store.then(acknowledged.append, 0.0)
    with pytest.raises(StoreError, match="full"):
        store.commit(0.0)
    assert (acknowledged, list(inbox.all())) == ([], [])
    store.close(0.0)
