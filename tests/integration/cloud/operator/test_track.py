"""A job is followed into trackers that people have, and taken up where it was left."""

from __future__ import annotations

from pathlib import Path

import mlflow
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hetertrain_cloud.console.screens import compare
from hetertrain_cloud.console.widgets.list_screen import ListTable
from hetertrain_cloud.operator.jobs.tracking import MlflowTracker, TensorBoardTracker, follow
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_lab.driving import LEARNING_RATE
from tests.support.builders import note_metrics, note_version
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, Bench
from tests.support.cloud.releases import keep_versions

pytestmark = pytest.mark.slow

CREATED = "2026-01-01T00:00:00Z"


@pytest.fixture
def client(bench: Bench) -> Client:
    made = bench.client()
    assert made.post("/api/v1/jobs", json=JOB).is_success
    keep_versions(bench, 3, 7)
    assert made.post("/api/v1/jobs/fleet/versions/7/promote").is_success
    return api_client(made)


def test_mlflow_has_the_metrics_and_a_registered_model_with_its_lineage(
    bench: Bench, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    address = f"sqlite:///{tmp_path}/mlflow.db"
    assert follow(client, "fleet", MlflowTracker("fleet", CREATED, address)) == 2
    note_version(bench.directory / "jobs" / "fleet", 8)
    note_metrics(bench.directory / "jobs" / "fleet", 8)
    assert follow(client, "fleet", MlflowTracker("fleet", CREATED, address)) == 1

    seen = mlflow.MlflowClient(address)
    (model,) = seen.search_model_versions("name = 'fleet'")
    assert model.tags["hetertrain.version"] == "7"
    params = seen.get_run(model.run_id).data.params
    assert (float(params["learning_rate"]), params["job.policy"]) == (LEARNING_RATE, "sap")
    steps = [each.step for each in seen.get_metric_history(model.run_id, "r2")]
    assert steps == [3, 7, 8]
    folder = mlflow.artifacts.download_artifacts(artifact_uri=model.source, tracking_uri=address)
    file = Path(folder) / "model.safetensors"
    assert file.stat().st_size > 20_000
    assert model.tags["hetertrain.digest"] == metadata_of(file)["digest"]


@pytest.mark.usefixtures("client")
def test_the_console_has_a_row_only_for_what_differs_between_jobs(bench: Bench) -> None:
    other = {"name": "other", "specification": JOB["specification"] | {"seed": 1}}
    assert bench.client().post("/api/v1/jobs", json=other).is_success
    note_version(bench.directory / "jobs" / "fleet", 7, parameters={"learning_rate": 0.5})

    async def look(page):
        table = next(each for each in page.having("parameters")[0] if isinstance(each, ListTable))
        default = {"text": str(LEARNING_RATE)}
        assert [row["cells"] for row in table.props["rows"]] == [
            ["learning_rate", default | {"note": "the best version had 0.5"}, default],
            ["job.seed", {"text": "0"}, {"text": "1"}],
        ]

    assert "job.policy" in visit(bench, compare.SCREEN, look)


def test_tensorboard_has_the_curve_once_after_two_starts(client: Client, tmp_path: Path) -> None:
    for _ in range(2):
        follow(client, "fleet", TensorBoardTracker("fleet", CREATED, str(tmp_path)))
    events = EventAccumulator(str(tmp_path / "fleet"))
    events.Reload()
    assert [each.step for each in events.Scalars("r2")] == [3, 7]
