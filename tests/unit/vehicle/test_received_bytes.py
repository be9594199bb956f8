"""Every byte that a vehicle downloads has one cause."""

from dataclasses import replace

import pytest

from hetertrain_core.evaluation.messages import BlobChunk
from hetertrain_core.link.service import first_state
from hetertrain_core.link.uplink.received import DownloadCause, ReceivedBytes, by_cause
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileChunk
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Chunk, Pull
from hetertrain_core.protocol.private import PrivateState
from tests.support.nodes.virtual_agent import Data, Run, plan

STATE = first_state(node="car", job="job", cell="cloud", tier="t2", role="vehicle")
INBOX, CHUNK = topics.inbox("car"), pack(Chunk(node="cloud", seq=1, index=0, payload=b"model"))


def piece(letter, kind=FileChunk):
    return pack(kind(file=letter * 64, start=0, size_bytes=4, payload=b"file"))


@pytest.mark.parametrize(
    ("topic", "frame", "cause"),
    [
        (INBOX, piece("a"), "package"),
        (INBOX, piece("b"), "release"),
        (topics.down("job", "cloud", "t2"), CHUNK, "versions"),
        (INBOX, CHUNK, "catch_up"),
        (INBOX, piece("a", BlobChunk), "evaluation"),
        (INBOX, pack(Pull()), "other"),
        (INBOX, piece("c"), "other"),
        (INBOX, piece("a")[:-9], "other"),
        (INBOX, b"HT", "other"),
        (INBOX, b"\xff" * 40, "other"),
    ],
    ids=lambda value: value if isinstance(value, str) else "frame",
)
def test_a_frame_counts_once_for_its_cause(topic, frame, cause):
    received = ReceivedBytes()
    received.files = {"a" * 64: DownloadCause.PACKAGE, "b" * 64: DownloadCause.RELEASE}
    received.count(topic, frame)
    split = by_cause(replace(STATE, bytes_down=len(frame), received=received.counts))
    assert {name: each for name, each in split.items() if each} == {cause: len(frame)}


@pytest.mark.parametrize("received", [(), (6, 5, 0, 0, 0)])
def test_missing_or_impossible_counts_give_no_split(received):
    assert by_cause(replace(STATE, bytes_down=10, received=received)) is None


def test_a_later_versions_cause_counts_as_other():
    assert by_cause(replace(STATE, bytes_down=10, received=(1, 1, 1, 1, 1, 3)))["other"] == 5


def test_a_private_vehicle_discloses_no_causes(tmp_path):
    run = Run(tmp_path, Data())
    run.invite(10.0, plan())
    run.live(30.0)
    assert any(run.agent._link.received.counts)
    assert {state.received for state in run.sent(PrivateState)} == {()}
