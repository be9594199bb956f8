"""What operators are told about a private job that waits or has ended."""

from unittest.mock import MagicMock

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import why_waiting
from hetertrain_cloud.control.jobs.private_jobs import privacy_warnings
from hetertrain_cloud.control.nodes.fleet import NodeCounts
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.operator.releases import publishing
from tests.support.builders import make_status
from tests.support.cloud.alerts import LONG_AGO, ago, of_job
from tests.support.cloud.clients import stub_client
from tests.support.cloud.jobs.job_arguments import job

WEEK = 7 * 86_400


def test_overdue_reports_raise_an_alert_that_says_what_to_do():
    status = make_status(active=0, waiting_code="reports_overdue", waiting_for="batch 3")
    census, live = MagicMock(), MagicMock(broker_error="", **{"status.return_value": status})
    census.job.return_value = census.total = NodeCounts()
    census.num_assigned.return_value = (0, 0)
    code, _ = why_waiting(Job(name="co2", wanted="running", state="running"), census, live)
    (alert,) = of_job(code)
    assert (code, alert.code) == ("reports_overdue", "job_without_nodes")
    assert "stop the job" in alert.advice


@pytest.mark.parametrize("waiting", ["reports", "turns"])
def test_a_week_without_a_version_is_a_stall_although_the_broker_was_away_once(waiting):
    given = {"listens_seconds": 3600.0, "state_at": LONG_AGO.replace(year=2024)}
    assert of_job(waiting, ago(WEEK - 60), **given) == []
    assert [alert.code for alert in of_job(waiting, ago(WEEK), **given)] == ["job_stalled"]


def test_a_completed_private_job_is_not_said_to_continue():
    options = {"privacy": {}, "max_versions": 3}
    ended = Job(
        wanted="running",
        state="completed",
        reason="reached max_versions (3)",
        specification=options,
    )
    assert why_waiting(ended, MagicMock(), MagicMock())[1].endswith("needs another job")


def test_a_release_can_wait_for_the_end_of_a_budget(monkeypatch):
    monkeypatch.setattr(publishing, "POLL_SECONDS", 0)
    answers = [job("running", privacy={"epsilon": 4}), job("completed")]
    client = MagicMock(**{"get.side_effect": answers})
    publishing._wait_for_end(stub_client(client), "co2", 1e6)
    assert client.get.call_count == 2


@pytest.mark.parametrize(
    ("eligible", "days", "noise", "said"),
    [
        (1000, None, "independent", ""),
        (800, 4, "independent", ""),
        (700, None, "independent", "after 70 of 80, and it will wait for its deadline"),
        (50, None, "independent", "can make only one short batch"),
        (1000, 3, "independent", "need about 4 days for its 80 versions"),
        (1000, 5, "correlated", "need about 8 days for its 160 versions"),
    ],
)
def test_a_new_job_is_warned_of_a_fleet_or_a_deadline_too_small_for_its_versions(
    tmp_path, eligible, days, noise, said
):
    privacy = {"epsilon": 4, "vehicles": 1000, "noise": noise}
    new = Job(specification={"privacy": privacy, "deadline_days": days})
    warnings = privacy_warnings(new, eligible, KeyHolders(None, tmp_path))
    assert [said in each for each in warnings if "deadline" in each] == [True] * bool(said)


@pytest.mark.parametrize(("last", "is_warned"), [(40, True), (80, False), (None, False)])
def test_a_job_that_would_end_at_a_high_server_rate_is_warned(last, is_warned):
    made = Job(specification={"privacy": {"vehicles": 1000}, "max_versions": last})
    warnings = privacy_warnings(made, 1000, KeyHolders(None, None))
    assert any("has decayed" in each for each in warnings) == is_warned


def test_a_rule_that_pinned_vehicles_would_not_follow_is_named():
    rules = {"train_when": ["Vehicle.Speed < 1"], "send_when": ["network == wifi or Tank > 3"]}
    made = Job(specification={"privacy": {}} | rules)
    (warning,) = [w for w in privacy_warnings(made, 20, KeyHolders(None, None)) if "rules" in w]
    assert "would reveal Tank:" in warning
