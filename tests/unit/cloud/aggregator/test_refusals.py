"""What is refused is written down with its reason, in bounded space, and each reason explained."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.refusals import (
    DETAIL_CHARACTERS_MAX,
    GATHER_SECONDS,
    GROUPS_MAX,
    RefusalLog,
)
from hetertrain_cloud.store.history import ALL, JobHistory, open_store
from hetertrain_cloud.text.refusal_help import EXPLANATIONS
from hetertrain_core import codec
from hetertrain_core.aggregation.update import DELTA_MAX
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS
from hetertrain_core.link.cell import Refusal
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused, Outgoing
from hetertrain_core.protocol.messages import Begin, Chunk, NodeState, Reason, Update, UpdateOutcome
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.storage.store import WAIT_SECONDS
from hetertrain_core.transport import mqtt
from tests.support.builders import SIZE, make_aggregator, make_checkpoint, make_update, refusal
from tests.support.paths import ROOT

CORE = ROOT / "shared/hetertrain_core"
READERS = """
    protocol/frames.py protocol/transfer.py protocol/exchanges/*.py evaluation/messages.py
    identity/signing.py link/downlink/*.py link/private_reports.py link/outdated.py
"""
"""The modules that read frames for an aggregator."""


class Book:
    """What one life of an aggregator refuses."""

    def __init__(self, directory: Path) -> None:
        self.store = open_store(directory)
        self.log = RefusalLog(self.store)

    def note(self, refusal: Refusal, at: float) -> None:
        self.log.note(refusal, at)

    def flush(self, now: float, *, is_last: bool = False) -> None:
        self.log.flush(now, is_last=is_last)
        self.store.commit(now)
        self.store.commit(now + WAIT_SECONDS)


def counts(directory: Path) -> list[tuple[str, str, int]]:
    rows = JobHistory(directory).refusals(ALL)
    return [(row["node"], row["reason"], row["count"]) for row in rows]


def test_a_refusal_is_written_at_once_and_a_flood_shares_a_row_a_minute(tmp_path: Path) -> None:
    log = Book(tmp_path)
    log.note(refusal("n0", "norm"), 1000.0)
    log.flush(5.0)
    assert counts(tmp_path) == [("n0", "norm", 1)]
    for second in range(50):
        log.note(refusal("n0", "norm", seq=second), 1001.0 + second)
        log.flush(6.0 + second)
    log.note(refusal("n0", "lag"), 1060.0)
    log.flush(60.0)
    assert counts(tmp_path) == [("n0", "lag", 1), ("n0", "norm", 1)]
    log.flush(5.0 + GATHER_SECONDS)

    (newest,) = JobHistory(tmp_path).refusals(1)
    assert (newest["count"], newest["seq"]) == (50, 49)
    assert (newest["first_at"], newest["at"]) == (1001.0, 1050.0)


def test_a_flood_of_many_nodes_is_bounded(tmp_path: Path) -> None:
    log = Book(tmp_path)
    for number in range(10 * GROUPS_MAX):
        log.note(refusal(f"n{number}", "norm"), 1.0)
    log.flush(1.0)
    found = counts(tmp_path)
    assert len(found) == GROUPS_MAX + 1
    assert sum(count for *_, count in found) == 10 * GROUPS_MAX
    assert found[0] == ("", "norm", 9 * GROUPS_MAX)


def test_the_newest_refusals_are_kept_and_numbers_go_on_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hetertrain_cloud.aggregator.refusals.ROWS_MAX", 100)
    for life in range(3):
        log = Book(tmp_path)
        for number in range(70):
            log.note(FrameRefused("norm", "x" * 5000, f"n{number}"), 1.0 + life)
        log.flush(1.0, is_last=True)
        log.store.close(1.0)
    history = JobHistory(tmp_path)

    assert [row["number"] for row in history.refusals(ALL)] == list(range(210, 110, -1))
    assert history.refusals_since() == 2.0
    assert history.refused_by_reason(None, None) == {"norm": 100}
    assert history.refused_by_reason("n0", "norm") == {"norm": 1}
    (shown,) = history.refusals(1)
    assert len(shown["detail"]) == DETAIL_CHARACTERS_MAX


def update(**changes: object) -> Update:
    return replace(make_update("n0", 1), **changes)


LARGER = codec.encode(np.full(SIZE, 2000.0, np.float32), None).payload
NOT_FINITE = LARGER[: -4 * SIZE] + np.full(SIZE, np.nan, "<f4").tobytes()


@pytest.mark.parametrize(
    ("changes", "outcome", "reason"),
    [
        ({"layout": "other"}, UpdateOutcome.REJECTED, Reason.LAYOUT),
        ({"run_id": "other"}, UpdateOutcome.REJECTED, Reason.RUN_ID),
        ({"steps": 0}, UpdateOutcome.QUARANTINED, Reason.COUNTS),
        ({"base_version": 9}, UpdateOutcome.REJECTED, Reason.BASE_AHEAD),
        ({"payload": b"?"}, UpdateOutcome.QUARANTINED, Reason.PAYLOAD),
        ({"payload": NOT_FINITE}, UpdateOutcome.QUARANTINED, Reason.NON_FINITE),
        ({"payload": LARGER}, UpdateOutcome.QUARANTINED, Reason.TOO_LARGE),
        ({"covers": (0, 3)}, UpdateOutcome.QUARANTINED, Reason.PAYLOAD),
        ({"covers": (0, 1 << 40)}, UpdateOutcome.QUARANTINED, Reason.PAYLOAD),
    ],
)
def test_the_gate_names_the_reason(
    changes: dict[str, object], outcome: UpdateOutcome, reason: Reason
) -> None:
    machine = make_aggregator()
    machine.handle(make_update("n1", 1), 0.0)
    assert machine.checkpoint.version == 1

    base = {"base_version": 1} | changes
    verdict = machine.handle(update(**base), 1.0).verdict

    assert (verdict.outcome, verdict.reason) == (outcome, reason)
    if reason is Reason.TOO_LARGE:
        assert verdict.measured == pytest.approx(2000)
        assert verdict.limit == DELTA_MAX
        assert verdict.base_version == 1


def test_every_reason_is_explained() -> None:
    literal = re.compile(r'FrameError\(\s*"([a-z_]+)"')
    frames = {
        f"frame_{reason}"
        for pattern in READERS.split()
        for path in CORE.glob(pattern)
        for reason in literal.findall(path.read_text(encoding="utf-8"))
    }
    assert {"frame_signature", "frame_chunk"} <= frames
    frames |= {"frame_unsigned", "frame_results"}  # Of the job's evaluation, or stored.
    assert {"frame_version", "frame_outdated", "state_copied"} | frames | set(Reason) == set(
        EXPLANATIONS
    )


class Wire:
    bytes_up = bytes_down = 0

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        del outgoing

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        del subscriptions


def test_an_aggregator_writes_down_whom_it_refused_and_why(tmp_path: Path) -> None:
    layout = ParameterLayout.of({"w": np.zeros(SIZE, np.float32)}, {"w"}, ())
    driver = JobDriver(
        downlink=Downlink("job", "cloud"),
        layout=layout,
        initial=make_checkpoint(),
        policy=SYNC_PRESETS["sap"],
        weights=WEIGHT_PRESETS["sap"],
        run_id="run",
        directory=tmp_path,
        link=Wire(),
        on_version=lambda _new_version: None,
        wall_seconds=lambda: 77.0,
        log=silent_logger(),
    )
    driver.start(0.0)
    topic = topics.up("job", "cloud", "t1", "n0")
    content = pack(make_update("n0", 1))
    digest, size = content_digest(content), len(content)
    begin = Begin(node="n0", seq=1, size_bytes=size, chunk_bytes=4096, digest=digest)
    driver.take(mqtt.Received(topic, pack(begin)), 1.0)
    driver.take(mqtt.Received(topic, pack(Chunk(node="n0", seq=1, index=0, payload=content))), 1.0)
    state = NodeState(node="n1", job="job", cell="cloud", tier="t1", role="vehicle", is_online=True)
    driver.take(mqtt.Received(topics.state("n0", "job", "cloud"), pack(state)), 1.0)
    driver.tick(1.0)
    driver.tick(1.0 + WAIT_SECONDS)

    assert counts(tmp_path) == [("n0", "frame_identity", 1), ("n0", "layout", 1)]
    row = JobHistory(tmp_path).refusals(ALL)[1]
    assert (row["seq"], row["base_version"], row["at"]) == (1, 0, 77.0)
    assert "layout" in row["detail"]
    assert driver.status(2.0, {}).uplink_bytes == size
    assert driver.status(2.0, {}).uplink_dense_bytes == 4 * SIZE
    driver.close(9.0)
