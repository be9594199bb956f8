"""A node's answer with its log is not lost because it is slow, or because the node has moved."""

from __future__ import annotations

import pytest

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.nodes.node_logs import ANSWER_SECONDS, NodeLogs
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.frames import pack
from tests.support.builders import make_state
from tests.support.cloud.control import Bench
from tests.support.cloud.depot import relay


class Asking:
    """A control plane that asks through the gateway ``first``, and whose requests time out."""

    def __init__(self, bench: Bench) -> None:
        self.now, self.meanwhile, self._live = 0.0, lambda: None, bench.plane.live
        self.logs = NodeLogs(self._send, lambda: self.now)
        self._listener = Listener(bench.plane, None, self.logs, lambda *_: False, None)
        self.report("first")

    def _send(self, _node: str, _number: int) -> str:
        self.meanwhile()
        self.now += ANSWER_SECONDS
        return "first"

    def report(self, gateway: str) -> None:
        relay(self._live, gateway, make_state("car"))
        assert self._live.node("car").via == gateway

    def answer(self, number: int, gateway: str = "first") -> None:
        lines = LogLines(node="car", number=number, is_shared=True, lines=(f"answer {number}",))
        self._listener._take(topics.log(gateway), pack(lines))

    def read(self, number: int, node: str = "car") -> tuple[str, ...] | str:
        try:
            return self.logs.read(node, number).lines
        except ProblemError as problem:
            return problem.problem


@pytest.fixture
def asking(bench: Bench) -> Asking:
    made = Asking(bench)
    assert made.read(1) == "node_silent"
    return made


@pytest.mark.parametrize(("via", "read"), [("first", ("answer 1",)), ("other", "node_silent")])
def test_the_gateway_that_was_asked_may_answer_for_a_vehicle_that_has_left(asking, via, read):
    asking.report("second")
    asking.answer(1, via)
    assert asking.read(2) == read


def test_a_late_answer_serves_the_next_attempt_and_no_further_one(asking):
    assert asking.read(1, "other-car") == "node_silent"
    asking.answer(1)
    asking.now += 10
    assert [asking.read(2), asking.read(3)] == [("answer 1",), "node_silent"]


def test_a_late_answer_serves_an_attempt_that_waits(asking):
    """The node ignores the second request, which closely follows its answer."""
    asking.meanwhile = lambda: asking.answer(1)
    assert asking.read(2) == ("answer 1",)


def test_an_old_answer_is_not_shown(asking):
    asking.answer(1)
    asking.now += 3600
    assert asking.read(2) == "node_silent"


def test_an_answer_to_an_old_request_is_not_taken(asking):
    asking.now += 3600
    asking.answer(1)
    assert asking.read(2) == "node_silent"
