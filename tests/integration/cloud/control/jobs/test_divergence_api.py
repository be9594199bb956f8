"""A job that diverges says so: from its aggregator's evaluations to the API and the commands."""

from __future__ import annotations

import json
import math
import sqlite3
from collections.abc import Iterator
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain._cli import main
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens import alerts
from hetertrain_cloud.console.screens.alerts import job_findings
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.findings.divergence import judge
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.operator import calls
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path
from hetertrain_cloud.store.history import JobHistory, add_evaluation
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.evaluation.sample import Sample
from hetertrain_core.learning.metrics import check_metrics
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.store import FILE
from tests.support.builders import note_metrics, note_results, note_row, note_version
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import Visit, visit
from tests.support.cloud.control import TASK, Bench, control_plane
from tests.support.cloud.jobs import job_driver
from tests.support.cloud.jobs.job_driver import make_versions

FALLING = (0.0, 0.9, 0.98, 0.4, 0.35, 0.3)
"""Of versions 1 to 6."""


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with control_plane(tmp_path) as made:
        client = made.client()
        job = {"name": "fleet", "specification": {"task": TASK, "server_rate": 3.0}}
        assert client.post("/api/v1/jobs", json=job).is_success
        assert client.post("/api/v1/jobs/fleet/start").is_success
        set_state(made, "running")
        yield made


def set_state(bench: Bench, state: str) -> None:
    with bench.plane.database.begin() as transaction:
        transaction.get_one(Job, "fleet").state = state


def train(bench: Bench, *values: float, metric: str = "r2", direction: str = "max") -> None:
    """Run the job's aggregator until the cloud has measured these values, one for each version."""
    waiting: list[Checkpoint] = []
    options = JobOptions.model_validate(
        {"headline_metric": metric, "headline_direction": direction}
    )
    setup = EvaluationSetup(options, in_cloud=waiting.append)
    driver = job_driver.start(bench.directory / "jobs" / "fleet", evaluation=setup)
    driver.start(0.0)
    assert driver.evaluation is not None
    for value in values:
        if not waiting:
            make_versions(driver, 1)
        model = waiting.pop(0)
        result = Result(node="cloud", metrics={metric: value}, version=model.version)
        driver.evaluation.take_cloud(Evaluated(model, model.digest(), result), 0.0)
    driver.close(0.0)


def shown(bench: Bench) -> Any:
    return bench.client("viewer").get("/api/v1/jobs/fleet").json()["divergence"]


def alerted(bench: Bench) -> list[dict[str, Any]]:
    items = bench.client("viewer").get("/api/v1/alerts").json()["items"]
    return [alert for alert in items if alert["code"] == "job_diverging"]


@pytest.mark.slow
def test_status_and_alert_give_the_evidence_the_causes_and_the_way_back(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    train(bench, *FALLING)
    client = bench.client("viewer")
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(client)))

    assert main(["job", "status", "fleet"]) == 0
    printed = capsys.readouterr().out
    assert main(["job", "status", "fleet", "--json"]) == 0
    job = json.loads(capsys.readouterr().out)

    found, (alert,) = job["divergence"], alerted(bench)
    evidence = [found[key] for key in ("metric", "best_version", "best", "version", "value")]
    assert evidence == ["r2", 3, 0.98, 6, 0.3]
    assert found["text"].startswith("r2 is 0.3000 at version 6, and was 0.9800 at version 3")
    assert alert["text"] == f"fleet is diverging: {found['text']}."
    assert found["text"] in printed
    (finding,) = job_findings(parse(JobShown, job))
    assert found["text"] in finding.text
    assert finding.rollback_version == alert["rollback_version"] == 3
    assert alert["summary"].endswith("and was 0.9800 at version 3.")
    for advice in ("server_rate=3.0", "version rollback fleet 3"):
        assert advice in printed
        assert advice in alert["advice"]


def test_the_alerts_button_rolls_back_after_a_confirmation_and_only_once(bench: Bench) -> None:
    train(bench, *FALLING)

    async def act(page: Visit) -> None:
        assert "`" not in page.text
        await page.click("Roll back to version 3")
        assert shown(bench)["rollback_version"] == 3
        page.fill("Type 3 to confirm", "3")
        await page.click("Roll back")
        assert "Roll back to version 3" not in page.text

    assert "Roll back" not in visit(bench, alerts.SCREEN, role="viewer")
    visit(bench, alerts.SCREEN, act)
    assert bench.client().get("/api/v1/jobs/fleet").json()["rollback_to"] == 3


def test_a_job_with_the_default_momentum_is_told_how_to_train_without_it(bench: Bench) -> None:
    with bench.plane.database.begin() as transaction:
        job = transaction.get_one(Job, "fleet")
        job.specification = job.specification | {"server_rate": None}
    train(bench, 0.97, 1.56, 2.75, 9.67, 0.85, 6.12, 8.07, 4.89, metric="mae", direction="min")
    assert 'set strategy = "fedavg"' in alerted(bench)[0]["advice"]


def test_both_clear_when_the_job_recovers_but_not_when_it_restarts(bench: Bench) -> None:
    train(bench, *FALLING)
    train(bench, math.nan)
    assert "r2 is NaN, infinite or missing at version 7" in alerted(bench)[0]["text"]
    train(bench, 0.96, 0.97, 0.96, 0.97)
    assert (shown(bench), alerted(bench)) == (None, [])


def test_after_a_rollback_only_the_new_run_is_judged(bench: Bench) -> None:
    train(bench, *FALLING)
    order_rollback(bench.directory / "jobs" / "fleet", 3)
    train(bench)
    assert shown(bench) is None
    train(bench, 0.6, 0.6, 0.6, 0.6)
    assert shown(bench) is None
    train(bench, -1.0, -2.0, -3.0)
    assert shown(bench)["best"] == 0.6


@pytest.mark.slow
@pytest.mark.parametrize(("metric", "direction"), [("mae", "min"), ("r2", "min")])
def test_another_headline_is_not_judged_by_the_versions_before(
    bench: Bench, metric: str, direction: str
) -> None:
    train(bench, *FALLING)
    train(bench, 5.0, 5.0, 5.0, 5.0, metric=metric, direction=direction)
    assert shown(bench) is None
    train(bench, 50.0, 60.0, 70.0, metric=metric, direction=direction)
    assert (shown(bench)["metric"], shown(bench)["best"]) == (metric, 5.0)


@pytest.mark.slow
def test_a_job_that_has_ended_keeps_its_status_line_and_loses_its_alert(bench: Bench) -> None:
    train(bench, *FALLING)
    set_state(bench, "completed")
    assert "diverged before it completed" in alerted(bench)[0]["text"]
    bench.clock.move(hours=25)
    assert not alerted(bench)
    for action, num_alerts in (("start", 1), ("stop", 0)):
        assert bench.client().post(f"/api/v1/jobs/fleet/{action}").is_success
        assert len(alerted(bench)) == num_alerts
        assert shown(bench) is not None


def note_round(directory: Path, version: int, rate: float = 0.1, **values: float) -> None:
    note_version(directory, version, parameters={"learning_rate": rate})
    note_metrics(directory, version)
    results = [Result(node=node, metrics={"r2": value}) for node, value in values.items()]
    note_results(directory, version, "digest", *results)


def test_rounds_on_nodes_are_compared_on_common_nodes_and_causes_are_named(bench: Bench) -> None:
    train(bench)
    directory = bench.directory / "jobs" / "fleet"
    note_round(directory, 0, a=0.0, b=0.0)
    note_round(directory, 10, a=0.98, b=0.96)
    (directory / BEST).mkdir(exist_ok=True)
    checkpoint_path(directory / BEST, 10).touch()
    for version in (20, 30):
        note_round(directory, version, a=0.97, b=0.96, hard=-4.0)
    assert shown(bench) is None

    note_round(directory, 40, rate=5.0, a=0.3, b=0.2, hard=-9.0)
    note_results(directory, 45, "open", Result(node="a", metrics={"r2": 0.1}), is_complete=False)
    assert shown(bench) is None
    note_round(directory, 50, rate=5.0, a=0.3, hard=-9.0)
    refusal = {"at": 2.0, "count": 1, "node": "hard", "reason": "norm", "outcome": "quarantined"}
    note_row(directory, "refusals", **refusal)

    found = shown(bench)
    assert (found["best"], found["value"], found["common_nodes"]) == (0.98, 0.3, 1)
    causes = {cause["code"]: cause["text"] for cause in found["causes"]}
    assert list(causes) == ["parameters_changed", "nodes_quarantined", "rate_too_high"]
    assert "learning_rate from 0.1 to 5.0" in causes["parameters_changed"]
    assert "Updates of hard" in causes["nodes_quarantined"]


@pytest.mark.slow
def test_a_long_history_is_sampled_and_its_early_best_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    note_metrics(tmp_path, 4999)
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        for version in range(5000):
            r2 = min(version / 20, 0.98) if version < 100 else 0.3
            summary = summarise([Result(node="cloud", metrics={"r2": r2})])
            record = EvaluationRecord(version=version, source="cloud", digest="", summary=summary)
            add_evaluation(database, record)
    history, rows = JobHistory(tmp_path), list[object]()
    read = history._read

    def counted(query: str, **values: object) -> list[dict[str, Any]]:
        rows.extend(found := read(query, **values))
        return found

    monkeypatch.setattr(history, "_read", counted)
    found = judge(history, Headline("r2", "max"), None)

    assert found is not None
    assert (found.best, found.value) == (0.98, 0.3)
    assert len(rows) < 120


def note_pooled(directory: Path, version: int, **values: Any) -> None:
    note_version(directory, version)
    note_metrics(directory, version)
    results = [Result(node=n, metrics=check_metrics({"r2": v})) for n, v in values.items()]
    note_results(directory, version, "digest", *results)


def test_a_pooled_auc_diverges_though_no_node_has_a_value_of_its_own(bench: Bench) -> None:
    train(bench)
    directory, scores = bench.directory / "jobs" / "fleet", np.linspace(0, 1, 20)
    sound = {name: metrics.auc(scores, np.zeros(20)) for name in "ab"}
    for version, shift in enumerate((0, 2, 2, 2, -0.5, -0.5)):
        assert shown(bench) is None
        note_pooled(directory, 10 * version, **sound, c=metrics.auc(scores + shift, np.ones(20)))
    found = shown(bench)
    assert (found["best"], found["value"]) == (1.0, pytest.approx(0.125, abs=0.02))


@pytest.mark.slow
def test_one_node_that_ruins_a_pooled_r2_raises_no_divergence_but_all_do(bench: Bench) -> None:
    train(bench)
    directory, targets = bench.directory / "jobs" / "fleet", np.linspace(0, 1, 20)
    rounds = [(0.3,) * 3, (0.01,) * 3, *[(0.01, 0.01, 50)] * 2, *[(0.3,) * 3] * 2]
    for version, errors in enumerate(rounds):
        assert shown(bench) is None
        values = (metrics.r2(targets + error, targets) for error in errors)
        note_pooled(directory, 10 * version, **dict(zip("abc", values, strict=True)))
    assert shown(bench)["value"] == pytest.approx(1 - 0.09 / targets.var())


@pytest.mark.parametrize(("rival", "diverges"), [(None, False), (0.0, False), (0.9, True)])
def test_samples_that_give_neither_model_a_score_are_no_divergence(
    tmp_path: Path, rival: float | None, diverges: bool
) -> None:
    note_metrics(tmp_path, 6)
    sample = Sample(start=0, width=1, counted_width=1, fleet=3000)
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        for version in range(1, 7):
            result = Result(node="car", metrics={"f1": 0.9 if version == 1 else math.nan})
            summary = replace(summarise([result]), sample=sample)
            record = EvaluationRecord(version=version, source="nodes", digest="", summary=summary)
            add_evaluation(database, replace(record, rival=rival))
    assert bool(judge(JobHistory(tmp_path), Headline("f1", "max"), 1)) == diverges
