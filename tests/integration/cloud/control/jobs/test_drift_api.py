"""Status and alerts tell drift from divergence, and give the advice that fits."""

from __future__ import annotations

import argparse
import re
from math import nan

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards.evaluations import headline_stats
from hetertrain_cloud.console.screens.alerts import job_findings
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.doubts import release_doubts
from hetertrain_cloud.operator.summaries import show_job
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.text.comparison_text import released_models
from tests.support.builders import note_version
from tests.support.cloud.control import JOB
from tests.support.cloud.jobs.comparisons import Rounds


@pytest.fixture
def rounds(bench):
    """A running job whose best version is 8, with an error of 0.5."""
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    assert client.post("/api/v1/jobs/fleet/start").is_success
    made = Rounds(bench)
    made.play(8, {8: [0.5] * 3})
    return made


def status(rounds):
    """Return the job, and its alerts of drift and divergence."""
    client = rounds.bench.client("viewer")
    alerts = client.get("/api/v1/alerts").json()["items"]
    mine = [each for each in alerts if each["code"] in ("job_data_drifted", "job_diverging")]
    return client.get("/api/v1/jobs/fleet").json(), mine


@pytest.mark.slow
def test_drift_is_reported_until_a_better_model_is_released(rounds, capsys):
    rounds.release()
    for version in (20, 30):
        rounds.play(8, {version: [3.2] * 3, 8: [3.0] * 3})
    job, (alert,) = status(rounds)
    assert (job["divergence"], job["best_metrics"]) == (None, {"mae": 3.0})
    assert (alert["code"], alert["severity"]) == ("job_data_drifted", "info")
    assert job["drift"]["text"] == (
        "the median mae of version 8 (fleet-1) was 0.5000, and is 3 on the current data"
    )
    assert "keep training" in alert["advice"]

    rounds.play(40, {40: [1.5] * 3, 8: [3.0] * 3})
    job, (alert,) = status(rounds)
    show_job(argparse.Namespace(json=False, url=None), parse(JobShown, job))
    printed = " ".join(capsys.readouterr().out.split())
    assert (job["divergence"], alert["severity"]) == (None, "warning")
    assert "fleet-1, version 8; version 40 is 50% better than this release in mae, on" in printed
    for text in (printed, alert["advice"], job_findings(parse(JobShown, job))[0].advice):
        assert "hetertrain release create fleet --if-better 3%" in text
    assert headline_stats(parse(JobShown, job))[-1][:2] == (
        "Released mae (held-out), version\xa08",
        "3",
    )

    name = rounds.release("rolling_out")
    _, (alert,) = status(rounds)
    assert "It is released as fleet-2" in alert["advice"]
    rounds.set_state(name, "complete")
    job, alerts = status(rounds)
    assert (job["drift"], alerts) == (None, [])


def printed_status(rounds, capsys):
    show_job(
        argparse.Namespace(json=False, url=None),
        parse(JobShown, status(rounds)[0] | {"state": "running"}),
    )
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("terms", "options"),
    [
        ({}, ""),
        (
            {"labels": {"region": "north"}, "share": 0.1, "watch": "mae <= 1 for 2h"},
            " --to label:region=north",
        ),
    ],
)
def test_advice_to_release_keeps_the_audience_of_the_present_release(
    rounds, capsys, terms, options
):
    command = f"hetertrain release create fleet --if-better 3%{options}"
    rounds.release(**terms)
    rounds.play(20, {20: [0.55] * 3, 8: [0.5] * 3})
    assert printed_status(rounds, capsys).endswith(f"Next: {command}")
    rounds.play(40, {40: [1.5] * 3, 8: [3.0] * 3})
    assert f"`{command}`" in status(rounds)[1][0]["advice"]


@pytest.mark.slow
def test_a_stopped_job_reports_no_drift_of_a_release_that_was_replaced(rounds):
    rounds.release()
    rounds.play(40, {40: [1.5] * 3, 8: [3.0] * 3})
    assert rounds.bench.client().post("/api/v1/jobs/fleet/stop").is_success
    assert status(rounds)[0]["drift"]["version"] == 8
    rounds.release()
    assert status(rounds)[0]["drift"] is None


def diverge_after_drift(rounds, fourth):
    """Let the data drift, and then new versions get worse; ``fourth`` is the error on car-3."""
    rounds.release()
    for version, error in ((20, 3.0), (30, 9.0), (40, 9.0)):
        rounds.play(8, {version: [error] * 3 + [fourth], 8: [3.0] * 3 + [fourth]})


def test_drift_and_divergence_together_get_one_sequence_of_advice(rounds, capsys):
    diverge_after_drift(rounds, 6.0)
    job, alerts = status(rounds)
    assert job["divergence"]["causes"][0]["code"] == "rate_too_high"
    for text in (printed_status(rounds, capsys), " ".join(each["advice"] for each in alerts)):
        assert "version rollback fleet 8" in text
        assert "follow the advice on that first" in text
        assert "Neither a rollback" not in text
        assert "keep training" not in text


def test_a_node_that_dominates_is_the_first_cause_of_a_divergence(rounds):
    diverge_after_drift(rounds, 90.0)
    job, alerts = status(rounds)
    first, second = job["divergence"]["causes"]
    assert (first["code"], second["code"]) == ("node_stands_out", "rate_too_high")
    assert "`hetertrain job exclude fleet car-3`" in first["text"]
    assert any(each["advice"].startswith(first["text"]) for each in alerts)

    with rounds.bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").excluded = {"car-3": None}
    text = status(rounds)[0]["divergence"]["causes"][0]["text"]
    assert "updates from before the exclusion of car-3" in text


@pytest.mark.variations
@pytest.mark.parametrize(
    ("errors", "text"),
    [
        ([0.4], "20% better than this release in mae, on the only vehicle that evaluated both"),
        (
            [0.1, 0.65],
            "30% worse than this release in mae, on the less favourable of the 2 vehicles that "
            "evaluated both (worse on 1 of 2); the best version need not win on every vehicle",
        ),
        (
            [0.1, 0.4, 0.6],
            "20% better than this release in mae, on the median vehicle (worse on 1 of 3)",
        ),
    ],
)
def test_status_and_console_say_whose_gain_they_show(rounds, errors, text):
    rounds.release()
    rounds.play(20, {20: errors, 8: [0.5] * len(errors)})
    job, _ = status(rounds)
    assert list(released_models(parse(JobShown, job))) == [
        f"fleet-1, version 8; version 20 is {text}"
    ]
    assert text.split(";")[0] in headline_stats(parse(JobShown, job))[-1][2]


@pytest.mark.slow
def test_no_rollback_is_advised_to_a_version_that_was_taken_back_or_fails_too(rounds):
    for version in (20, 30):
        rounds.play(8, {version: [9.0] * 3, 8: [0.5] * 3})
    job, (alert,) = status(rounds)
    assert (job["drift"], alert["code"]) == (None, "job_diverging")
    assert "version rollback fleet 8" in alert["advice"]

    name = rounds.release("taken_back")
    assert "version rollback" not in status(rounds)[1][0]["advice"]

    rounds.set_state(name, "complete")
    rounds.play(8, {40: [nan] * 3, 8: [nan] * 3})
    assert all("version rollback" not in each["advice"] for each in status(rounds)[1])


def test_the_warning_of_an_untrained_release_names_the_best_version(tmp_path):
    note_version(tmp_path, 10)
    (warning,) = release_doubts(JobHistory(tmp_path), "fleet", 0, best=10)
    assert re.findall(r"version (\d+)", warning) == ["0", "10"]


def test_a_best_version_that_has_beaten_a_recent_one_is_not_called_far_behind(rounds):
    rounds.play(8, {303: [0.58] * 3, 8: [0.5] * 3})
    note_version(rounds.directory, 307)
    assert status(rounds)[0]["warnings"] == []
    note_version(rounds.directory, 900)
    (warning,) = status(rounds)[0]["warnings"]
    assert warning.endswith("no later version has beaten it, and the last to be evaluated was 303")
