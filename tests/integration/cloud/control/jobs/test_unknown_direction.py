"""A job whose headline metric has no direction trains on, chooses nothing, and says so."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from hetertrain._cli import main
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.operator import calls
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.checkpoints import BEST, kept_versions
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import note_text
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import TASK, Bench, control_plane
from tests.support.cloud.jobs import job_driver
from tests.support.cloud.jobs.reported_job import ReportedJob

JOB = "/api/v1/jobs/fleet"
REMEDY = "hetertrain job change fleet --headline-direction"
CARS = [f"car-{number}" for number in range(5)]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with control_plane(tmp_path) as made:
        client = made.client()
        job = {"name": "fleet", "specification": {"task": TASK}}
        assert client.post("/api/v1/jobs", json=job).is_success
        assert client.post(f"{JOB}/start").is_success
        with made.plane.database.begin() as transaction:
            transaction.get_one(Job, "fleet").state = "running"
        yield made


def folder(bench: Bench) -> Path:
    return bench.directory / "jobs" / "fleet"


def declare(bench: Bench, **options: str) -> None:
    client = bench.client()
    read = client.get(JOB)
    specification = read.json()["specification"] | options
    answer = client.put(JOB, json=specification, headers={"If-Match": read.headers["ETag"]})
    assert answer.is_success, answer.text


def train(bench: Bench, *values: float, metric: str = "deviation", **options: str) -> None:
    """Run the job's aggregator until the cloud has measured these values, of versions 1, 2, …"""
    waiting: list[Checkpoint] = []
    setup = EvaluationSetup(JobOptions.model_validate(options), in_cloud=waiting.append)
    driver = job_driver.start(folder(bench), evaluation=setup)
    driver.start(0.0)
    assert driver.evaluation is not None
    for value in values:
        if not waiting:
            job_driver.make_versions(driver, 1)
        model = waiting.pop(0)
        result = Result(node="cloud", metrics={metric: value}, version=model.version)
        driver.evaluation.take_cloud(Evaluated(model, model.digest(), result), 0.0)
    driver.close(0.0)


def train_by_guess(bench: Bench, *values: float, metric: str, warning: str = "") -> None:
    """Leave the store as 0.9.0 did when it maximised a metric."""
    train(bench, *values, metric=metric, headline_direction="max")
    note = {"name": metric, "direction": "max", "warning": warning}
    note_text(folder(bench), HEADLINE_NOTE.name, json.dumps(note))
    declare(bench, headline_metric=metric)


def status(bench: Bench) -> Any:
    return bench.client("viewer").get(JOB).json()


def alerts(bench: Bench) -> list[str]:
    codes = [each["code"] for each in bench.client().get("/api/v1/alerts").json()["items"]]
    return [code for code in codes if code in ("job_direction_unknown", "job_diverging")]


@pytest.mark.slow
def test_the_job_names_no_best_version_and_every_place_gives_the_remedy(bench, monkeypatch, capsys):
    declare(bench, headline_metric="deviation")
    train(bench, 1.3, 0.9, 0.5, 0.3, 0.2, 0.2)
    job = status(bench)
    assert (job["best"], job["headline"], job["version"]) == (None, None, 6)
    assert job["newest"]["metrics"] == {"deviation": 0.2}
    assert alerts(bench) == ["job_direction_unknown"]
    assert not kept_versions(folder(bench) / BEST)

    refusal = bench.client().post("/api/v1/releases", json={"job": "fleet"})
    assert (refusal.status_code, refusal.json()["code"]) == (409, "direction_unknown")
    assert REMEDY in refusal.json()["detail"]
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(bench.client())))
    assert main(["job", "status", "fleet"]) == 0
    assert REMEDY in " ".join("".join(capsys.readouterr()).split())
    assert main([*REMEDY.split()[1:], "min"]) == 0
    assert (status(bench)["best"], alerts(bench)) == (6, [])


def test_a_declared_direction_gives_a_best_version_with_and_without_the_aggregator(bench):
    declare(bench, headline_metric="deviation")
    train(bench, 1.3, 0.9, 0.2)
    declare(bench, headline_direction="min")
    assert (status(bench)["best"], alerts(bench)) == (3, [])
    train(bench, headline_direction="min")
    assert kept_versions(folder(bench) / BEST) == [3]
    train(bench, 0.5, headline_direction="min")
    assert status(bench)["best"] == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metric", "sign", "warning"), [("deviation", 1, ""), ("nll", -1, "nll is negative")]
)
def test_a_stored_guess_stops_choosing_and_its_version_is_kept(bench, metric, sign, warning):
    values = [1.3, 0.9, 0.5, 0.3, 0.2, 0.1]
    train_by_guess(bench, *(v - 2 * (sign < 0) for v in values), metric=metric, warning=warning)
    for _ in ("before the aggregator starts", "after it has trained on"):
        job = status(bench)
        assert (job["best"], job["divergence"]) == (None, None)
        assert any("version 1, which was chosen earlier" in each for each in job["warnings"])
        assert alerts(bench) == ["job_direction_unknown"]
        assert kept_versions(folder(bench) / BEST) == [1]
        train(bench, -5.0, metric=metric)
    assert status(bench)["version"] == 8
    declare(bench, headline_direction="min")
    assert status(bench)["best"] == 8


def test_a_stored_guess_about_a_known_error_is_corrected(bench):
    train_by_guess(bench, 1.3, 0.9, 0.2, metric="epe")
    for _ in ("before the aggregator starts", "after"):
        job = status(bench)
        assert (job["best"], job["headline"]["direction"], alerts(bench)) == (3, "min", [])
        train(bench, metric="epe")
    assert kept_versions(folder(bench) / BEST) == [3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metric", "declared"), [("accuracy", {}), ("grip", {"headline_direction": "max"})]
)
def test_a_stored_direction_that_was_known_or_declared_stays(bench, metric, declared):
    train_by_guess(bench, 0.1, 0.9, 0.8, metric=metric)
    declare(bench, **declared)
    for _ in ("before the aggregator starts", "after"):
        assert (status(bench)["best"], alerts(bench)) == (2, [])
        train(bench, metric=metric, **declared)


def test_the_nodes_stored_results_choose_once_there_is_a_direction(tmp_path):
    job = ReportedJob(tmp_path, "deviation")
    job.report(CARS, metrics={"deviation": 9.0})
    for value in (3.0, 1.0, 2.0):
        job.next_round()
        job.report(CARS[1:], metrics={"deviation": value})
        job.report(CARS[:1], metrics={"deviation": 1000 * value, AGREEMENT: 0.0})
    job.next_round()
    assert not kept_versions(tmp_path / BEST)
    assert not job.on_nodes.watch.suspects

    job.options |= {"headline_direction": "min"}
    for _ in range(2):
        job.restart()
        job.settle()
        assert (kept_versions(tmp_path / BEST), job.rounds.incumbent) == ([2], 2)
    job.report(CARS, factor=-1.0)  # The open round asks for both models, and version 4 wins.
    assert kept_versions(tmp_path / BEST) == [4]
