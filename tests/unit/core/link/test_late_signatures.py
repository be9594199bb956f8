"""A node whose signatures are late keeps its heartbeats on time, and loses nothing."""

import threading
from itertools import pairwise

import pytest

from hetertrain_core.base.errors import TpmError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.messages import EvaluationReport, Result
from hetertrain_core.identity.signing import SignaturePendingError, check_signature
from hetertrain_core.protocol.exchanges.queries import Reply
from hetertrain_core.protocol.frames import pack, unpack, unpack_as
from hetertrain_core.protocol.messages import Content, NodeState, Verdict
from hetertrain_vehicle.link import background_signer
from hetertrain_vehicle.link.background_signer import BackgroundSigner
from hetertrain_vehicle.queries.queries import Queries
from tests.support.cloud.queries import vehicle
from tests.support.nodes.conversation import Conversation, content_of
from tests.support.nodes.signatures import by, check
from tests.support.privacy.queries import question
from tests.support.waiting import WAIT_SECONDS, wait_until


class LateConversation(Conversation):
    """Each new signature takes ``seconds`` of virtual time. ``sent`` has times and messages."""

    def __init__(self, seconds, failure=""):
        self.sent, asked_at = [], {}
        super().__init__(seed=1, loss=0.0)

        def sign(data):
            if self.now < asked_at.setdefault(data, self.now) + seconds:
                raise SignaturePendingError(failure)
            return by("n0")(data)

        self.node.sign, self.aggregator.check = sign, check

    def up(self, ready):
        self.sent += [(self.now, unpack(item.frame)) for item in ready.send]
        super().up(ready)

    def said(self, kind):
        return [(at, message) for at, message in self.sent if isinstance(message, kind)]


@pytest.mark.parametrize("seconds", [0.3, 120.0])
def test_an_update_and_a_report_wait_for_their_signatures_and_heartbeats_do_not(seconds):
    talk = LateConversation(seconds)
    talk.node.evaluation.deliver(Result(node="n0", metrics={"mae": 1.0}))
    offered = talk.node.offer(1, content_of(1, 50_000), talk.now)
    assert offered.wake_at <= talk.now + 0.05
    talk.up(offered)
    talk.run(seconds + 2)

    assert [each.seq for each in talk.of(Content)] == [each.seq for each in talk.of(Verdict)] == [1]
    ((_, report),) = talk.said(EvaluationReport)
    check_signature(report, "job", "cloud", check)
    assert max(b[0] - a[0] for a, b in pairwise(talk.said(NodeState))) <= 2.5
    assert talk.node.state.goodput_bits_per_second == pytest.approx(1e6, rel=0.2)


def test_heartbeats_name_a_signatures_failure_until_it_is_over():
    talk = LateConversation(10.0, "the TPM is gone")
    talk.up(talk.node.offer(1, content_of(1, 500), talk.now))
    talk.run(20)
    said = [(each.failure, "signature" in (each.reasons or ())) for _, each in talk.said(NodeState)]
    assert (said[2], said[-1]) == (("the TPM is gone", True), ("", False))


def test_a_reply_goes_out_once_its_signature_is_ready(tmp_path):
    is_ready = []

    def sign(data):
        if not is_ready:
            raise SignaturePendingError
        return by("car")(data)

    settings = vehicle(tmp_path, "car", None, statistics_files=())
    questions = Queries(settings, pytest.fail, (sign, None), silent_logger())
    for _ in range(2):
        assert questions.take(pack(question()), may_send=True) == ()
    is_ready.append(True)
    (sent,) = questions.poll(1.0, may_evaluate=False)
    check_signature(unpack_as(Reply, sent.frame), "", "", check)


def test_the_background_signer_never_blocks_retries_and_reuses_its_result(monkeypatch):
    monkeypatch.setattr(background_signer, "RETRY_SECONDS_MIN", 0.001)
    may_end, calls, answers = threading.Event(), [], []

    def slow(data):
        calls.append(data)
        assert may_end.wait(WAIT_SECONDS)
        if len(calls) == 1:
            raise TpmError("it failed")
        return by("car")(data)

    def ask():
        try:
            answers.append(signer.sign(b"data"))
        except SignaturePendingError as pending:
            answers.append(str(pending))
        return isinstance(answers[-1], tuple)

    signer = BackgroundSigner(slow, silent_logger())
    assert not any(ask() for _ in range(3))
    may_end.set()
    wait_until(ask, "the signature")
    assert "it failed" in answers
    assert signer.sign(b"data") == by("car")(b"data")
    assert len(calls) == 2
