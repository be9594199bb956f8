"""What operators are told about a vehicle in a private job."""

from unittest.mock import MagicMock

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens import node
from hetertrain_cloud.control.alerts.jobs import refusal_alerts
from hetertrain_cloud.control.findings.diagnosis import explain
from hetertrain_cloud.schemas.nodes import LiveState
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.protocol.messages import NOT_ELIGIBLE, STANDBY
from tests.support.builders import make_state
from tests.support.cloud.diagnosis import NOW, case, job
from tests.support.cloud.events import Fleet
from tests.support.privacy.diagnosis import private

ALL_SENT = Coded.of(Code.REPORTS_SENT, "it has sent all 10 reports of the plan")


def first_fault(known):
    return next(check for check in explain(known).checks if check.state != "ok")


def test_a_private_jobs_ordinary_life_is_told_by_its_reports_and_never_in_amber():
    fleet = Fleet()
    fleet.settle()
    for state in (
        private("no_job", "a job that it is wanted for", job="none"),
        private(STANDBY, "its privacy ledger"),
        private("training", "its masked report to be made"),
        private("flushing", "its masked report to be acknowledged", updates=1),
        private(STANDBY, "its privacy ledger", updates=1),
        private(NOT_ELIGIBLE, ALL_SENT, updates=1),
        private("resting", "the job's start", updates=1),
    ):
        fleet.live.see(state)
    told = fleet.told()
    assert told == [
        ("online", "cell cloud, bandwidth class t2; it has no job"),
        ("job_changed", "from none to fleet"),
        ("report_made", "a masked report for job fleet"),
        ("reports_completed", ALL_SENT),
    ]
    assert {node.EVENT_TONES.get(kind, "quiet") for kind, _ in told} == {"good", "quiet"}


def test_nobody_is_told_to_start_a_completed_private_job_again():
    ended = job(state="completed", reason="its privacy budget is spent")
    ended.specification["privacy"] = {}
    found = first_fault(case(private("resting", "the job's start"), jobs=(ended,)))
    assert (found.state, "create another job" in found.advice) == ("waiting", True)


@pytest.mark.parametrize(
    ("said", "state", "text"),
    [
        (private(), "waiting", "is waiting for an invitation to report. nothing to do: a private"),
        (private(NOT_ELIGIBLE, ALL_SENT), "waiting", "has done its part of job fleet"),
        (
            private(NOT_ELIGIBLE, "its owner has pinned another"),
            "failing",
            "not reporting at the moment: its",
        ),
        (private("joining", "the newest version"), "waiting", "is waiting for the newest version"),
        (private("link_closed", "its rules", is_online=False), "waiting", "because of its rules"),
    ],
)
def test_a_private_vehicle_is_not_explained_as_a_plain_one(said, state, text):
    found = first_fault(case(said))
    assert (found.state, text in f"{found.detail} {found.advice}") == (state, True)


def test_a_budget_is_remembered_over_a_last_will_and_a_plain_job():
    live = Fleet().live
    live.see(private(epsilon_spent=0.0, epsilon_left=8.0, is_online=False))
    assert live.node("car-1").epsilon_left == 8
    live.see(private(epsilon_spent=4.0, epsilon_left=6.5))
    live.see(private(epsilon_spent=0.0, epsilon_left=8.0, is_online=False))
    live.see(make_state("car-1"))
    assert (live.node("car-1").epsilon_spent, live.node("car-1").epsilon_left) == (4, 6.5)


@pytest.mark.parametrize(
    ("spent", "left", "shown"),
    [
        (None, None, []),
        (0.0, None, ["0.00 in total", "no limit set by the owner"]),
        (3.991, 6.5, ["4.00 in total", "6.50 for a further job"]),
        (None, 0.0, ["unbounded", "0.00 for a further job"]),
    ],
)
def test_a_nodes_page_shows_its_epsilon(spent, left, shown):
    live = {"epsilon_spent": spent, "epsilon_left": left}
    assert list(node.privacy_budget(parse(LiveState, live)).values()) == shown


def test_an_alert_that_accuses_a_node_quotes_the_evidence():
    detail = "car-1 sent PrivateState on ht/1/node/car-1/state/other/cloud"
    row = {"at": NOW.timestamp(), "reason": "frame_identity", "node": "car-1", "count": 1}
    history = MagicMock(**{"refusals.return_value": [row | {"detail": detail}]})
    (alert,) = refusal_alerts("fleet", history, NOW)
    assert detail in alert.text
