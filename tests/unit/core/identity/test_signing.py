"""What is signed, and what is not taken without."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.base.errors import FrameError
from hetertrain_core.evaluation.messages import EvaluationPlan
from hetertrain_core.identity.signing import check_signature, signed
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.model_content import head_of
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import Assignment, Begin, JobOrder, Sync
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.private import MaskedReport
from tests.support.nodes.conversation import CONFIG, Conversation
from tests.support.nodes.files import uplink
from tests.support.nodes.signatures import by, check


def toy_signature(data: bytes) -> tuple[bytes, bytes]:
    return hashlib.sha256(b"secret" + data).digest(), b"certificate"


def toy_check(
    signer: str, role: str | None, data: bytes, signature: bytes, certificate: bytes
) -> bool:
    del role
    return signer == "aggregator" and (signature, certificate) == toy_signature(data)


BEGIN = Begin(node="n0", seq=1, size_bytes=3, chunk_bytes=512, digest="x")


def reasons(announced: Begin) -> list[str]:
    """Announce to an aggregator; return why it refuses, if it does."""
    aggregator = Downlink("job", "cloud", check=check)
    checkpoint = Checkpoint(0, np.zeros(9, np.float32), np.empty(0, np.int64))
    aggregator.announce(Model(checkpoint, CONFIG), 0.0)
    ready = aggregator.received(topics.up("job", "cloud", "t1", "n0"), pack(announced), 0.0)
    return [event.reason for event in ready.events if isinstance(event, FrameRefused)]


def test_a_node_that_asks_for_signatures_takes_the_versions_and_notices_that_have_them() -> None:
    talk = Conversation(1, 0.0, sign=toy_signature, check=toy_check)
    talk.run(5.0)
    talk.move()
    talk.run(30.0)
    talk.down(talk.aggregator.begin_sync(Sync(sync=3, deadline_seconds=1.0), talk.now))

    assert talk.of(Model)[-1].version == 1
    assert [(each.sync, each.deadline_seconds) for each in talk.of(Sync)] == [(3, 1.0)]
    assert talk.of(FrameRefused) == []


def test_unsigned_versions_and_notices_are_refused_where_signatures_are_asked_for() -> None:
    talk = Conversation(1, 0.0, check=toy_check)
    talk.run(10.0)
    talk.down(talk.aggregator.begin_sync(Sync(sync=3, deadline_seconds=1.0), talk.now))

    assert talk.of(Model) == talk.of(Sync) == []
    assert {event.reason for event in talk.of(FrameRefused)} == {"frame_signature"}


def test_an_announcement_that_its_node_did_not_sign_is_refused() -> None:
    assert reasons(BEGIN) == ["frame_signature"]
    assert reasons(signed(BEGIN, "job", "cloud", by("n1"))) == ["frame_signature"]
    good = signed(BEGIN, "job", "cloud", by("n0"))
    assert reasons(replace(good, digest="another")) == ["frame_signature"]
    assert reasons(good) == []


def test_other_nodes_work_is_taken_from_one_whose_certificate_says_gateway() -> None:
    begin = replace(BEGIN, relays=True)
    assert reasons(signed(begin, "job", "cloud", by("n0"))) == ["frame_signature"]
    assert reasons(signed(begin, "job", "cloud", by("n0", "vehicle"))) == ["frame_signature"]
    good = signed(begin, "job", "cloud", by("n0", "edge"))
    assert reasons(good) == []
    assert reasons(replace(good, relays=False)) == ["frame_signature"]


def test_a_cells_versions_and_notices_are_signed_by_one_whose_certificate_says_gateway() -> None:
    notice = Sync(sync=3, deadline_seconds=1)
    check_signature(signed(notice, "job", "e1", by("e1", "edge")), "job", "e1", check)
    with pytest.raises(FrameError, match="as edge"):
        check_signature(signed(notice, "job", "e1", by("e1", "vehicle")), "job", "e1", check)


def test_a_signature_is_for_one_job_one_cell_and_every_field() -> None:
    notice = signed(Sync(sync=3, deadline_seconds=1), "job", "cloud", toy_signature)
    check_signature(notice, "job", "cloud", toy_check)
    others = [
        (replace(notice, sync=4), "job", "cloud"),
        (notice, "another", "cloud"),
        (notice, "job", "edge-1"),
        (replace(notice, certificate=b"another"), "job", "cloud"),
    ]
    for message, job, cell in others:
        with pytest.raises(FrameError, match="signature"):
            check_signature(message, job, cell, toy_check)


def test_an_older_run_or_a_much_older_version_that_is_sent_again_is_refused() -> None:
    talk = Conversation(1, 0.0, sign=toy_signature, check=toy_check)
    talk.run(5.0)
    held = talk.of(Model)[-1]
    config = replace(held.config, run_id="00000002")
    held = Model(replace(held.checkpoint, version=500), config)
    talk.node.hold(held)

    def age(run_id: str, version: int) -> None:
        config = replace(held.config, run_id=run_id)
        model = Model(replace(held.checkpoint, version=version), config)
        talk.node._check_age(head_of(model))

    for run_id, version in (("00000001", 900), ("00000002", 400)):
        with pytest.raises(FrameError, match="age"):
            age(run_id, version)
    age("00000003", 0)
    age("00000002", 499)
    # One that was taken though it is a little older opens no way back, a step at a time.
    talk.node.hold(Model(replace(held.checkpoint, version=499), config))
    assert talk.node.version_floor.version == 500


@pytest.mark.parametrize(
    ("message", "signer"),
    [
        (JobOrder(number=1, state="paused"), "control"),
        (Assignment(node="car", number=1), "control"),
        (EvaluationPlan(description="0" * 64), "aggregator"),
    ],
)
def test_a_node_takes_orders_and_plans_only_from_their_own_signer(message, signer) -> None:
    def refusals(sign):
        node = uplink()
        node.check = check
        frame = pack(signed(message, "job", "cloud", sign))
        events = node.received(topics.inbox("car"), frame, 0.0).events
        return [event.reason for event in events if isinstance(event, FrameRefused)]

    assert refusals(by(signer)) == []
    for sign in (None, *map(by, {"control", "aggregator", "car"} - {signer})):
        assert refusals(sign) == ["frame_signature"]


def test_a_gateways_name_counts_as_no_vehicle_in_a_private_batch():
    report = MaskedReport(
        node="n", seq=1, sync=None, run_id="", base_version=0, digest="0", payload=b""
    )
    for role in ("vehicle", ""):
        check_signature(signed(report, "job", "", by("n", role)), "job", "", check)
    with pytest.raises(FrameError, match="as vehicle"):
        check_signature(signed(report, "job", "", by("n", "edge")), "job", "", check)
