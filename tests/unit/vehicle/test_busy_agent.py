"""An agent that is short of processor time keeps its owner's rules, and still ends promptly."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from hetertrain._data.live.table import SignalsHeard
from hetertrain_core.link.service import MAILBOX_EVENTS_MAX, Mailbox
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import NodeState
from hetertrain_vehicle.assembly import rule_check, signal_feed
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said
from tests.support.nodes.virtual_agent import NODE, Data, Run, plan

CHECK_SECONDS = 1.5
"""What a check takes on the starved computer: more than its period."""
PROBE = topics.probe(NODE, "cloud")


@pytest.fixture
def run(tmp_path, monkeypatch) -> Run:
    """A starved agent whose bus reports ten times a second. Its car drives off after 100 s."""
    run = Run(
        tmp_path, Data(), key_holder_fingerprint=None, send_when=("Speed < 1",), signals="file:a"
    )
    run.source = SimpleNamespace(want=lambda *_: None, stop=lambda: None, late_seconds=0.0)
    monkeypatch.setattr(signal_feed, "source_of", lambda *_: run.source)
    monkeypatch.setattr(rule_check, "resident_mib", lambda: run.sleep(CHECK_SECONDS) or 0)
    for tenth in range(1200):
        speed = tenth % 9 / 10 + 50 * (tenth >= 1000)
        run.put(SignalsHeard({"Speed": speed}, is_whole=False), tenth / 10)
    return run


def closed_at(run: Run) -> float:
    said = ((at, each) for at, _, each in run.transcript if isinstance(each, NodeState))
    return next((at for at, each in said if at > 20 and each.doing == "link_closed"), math.inf)


def test_an_agent_that_is_short_of_time_goes_by_the_newest_signal(run):
    assert 101 < closed_at(run.live(130)) <= 101 + 3 * CHECK_SECONDS


def test_a_late_source_closes_the_link_before_a_waiting_frame_is_answered(run):
    def stall() -> None:
        run.now, run.source.late_seconds = run.now + 20, 20.0

    run.after(50, stall)
    run.send(50, b"", PROBE)
    after = [each for at, _, each in run.live(90).transcript if at > 70]
    assert [each.doing for each in after] == ["link_closed"]


def test_neither_signals_nor_frames_delay_the_news_of_a_dead_trainer(run):
    failed_at = []
    run.invite(10, plan())
    for _ in range(MAILBOX_EVENTS_MAX):
        run.send(60, b"", PROBE)
    run.after(61, lambda: Said(run.agent._trainer._life, None))
    run.trainers.ending = lambda: failed_at.append(run.now) or "killed"
    run.live(130)
    assert failed_at[0] <= 62 + 3 * CHECK_SECONDS


def test_an_agent_that_is_to_end_answers_no_frame_that_waits(run):
    run.after(50, lambda: setattr(run, "is_stopping", True))
    run.send(50, b"", PROBE)
    run.live(50.1)
    assert [each.is_online for at, _, each in run.transcript if at >= 51] == [False]


def test_a_full_mailbox_blocks_nobody_who_wakes_its_owner():
    mailbox: Mailbox[int] = Mailbox()
    for number in range(MAILBOX_EVENTS_MAX):
        mailbox.put(number)
    for _ in range(3):
        mailbox.wake()
    events = [mailbox.take(0.0) for _ in range(MAILBOX_EVENTS_MAX + 1)]
    assert events == [*range(MAILBOX_EVENTS_MAX), None]
    assert mailbox.is_empty
