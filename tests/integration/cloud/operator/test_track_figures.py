"""Real trackers end up with the API's figures, despite late answers, outages and restarts."""

from __future__ import annotations

import sys
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.hparams import metadata

from hetertrain_cloud.operator.jobs import tracking
from hetertrain_cloud.operator.jobs.tracking import (
    MlflowTracker,
    TensorBoardTracker,
    follow,
    run_track,
)
from hetertrain_core.base.errors import ControlError, SettingsError
from tests.support.cloud.jobs.tracking import AT, Api, curve

pytestmark = pytest.mark.slow


def row(version: int, mae: float = 1.0, **more: Any) -> dict[str, Any]:
    return {"version": version, "at": AT, "metrics": {"mae": mae}} | more


def options(folder: Path, *, once: bool = False) -> Namespace:
    return Namespace(job="job", to="tensorboard", at=str(folder), once=once, experiment=None)


@pytest.fixture(scope="module")
def empty_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """MLflow's database after its migrations, which cost more than a test."""
    folder = tmp_path_factory.mktemp("mlflow")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
        import mlflow

        patch.chdir(folder)
        mlflow.MlflowClient(f"sqlite:///{folder}/mlflow.db")
    return folder / "mlflow.db"


@pytest.fixture
def store(empty_store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    import mlflow

    monkeypatch.chdir(tmp_path)
    empty_store.copy_into(tmp_path)
    return mlflow.MlflowClient(f"sqlite:///{tmp_path}/mlflow.db")


def restart(api: Api, store: Any, created_at: str = AT) -> int:
    return follow(api.client, "job", MlflowTracker("job", created_at, store.tracking_uri))


def run_of(store: Any) -> Any:
    return store.search_runs([store.get_experiment_by_name("job").experiment_id])[0]


def test_every_metric_name_keeps_a_key_of_its_own(store: Any) -> None:
    names = ("mAP@0.5", "error (kWh)", "error [kWh]", "../up", "..a", "/a//b/", "val/größe")
    for version, order in enumerate((names, names[::-1])):
        restart(Api([row(version, metrics={n: float(names.index(n)) for n in order})]), store)
    data = run_of(store).data
    found = {data.tags[f"hetertrain.metric.{key}"]: value for key, value in data.metrics.items()}
    assert found == {name: index for index, name in enumerate(names)}
    assert {"mAP_at_0.5", "val/größe"} <= data.metrics.keys()


def test_mlflow_shows_a_figure_that_late_answers_lowered(store: Any) -> None:
    rows = [row(1, 9.0, is_open=True, nodes=2)]
    api = Api(rows, {"headline": {"name": "mae", "direction": "min"}})
    assert [restart(api, store), restart(api, store)] == [1, 0]
    api.rows = [row(1, 4.0, nodes=3, examples=30), row(2, nodes=None, metrics={"r2": 0.5})]
    assert [restart(api, store), restart(api, store)] == [2, 0]
    data = run_of(store).data
    assert data.metrics == {"mae": 4.0, "r2": 0.5, "hetertrain/nodes": 3, "hetertrain/examples": 30}
    assert data.tags["hetertrain.headline.name"] == "mae"
    assert data.tags["hetertrain.headline.direction"] == "min"


def test_tensorboard_replaces_a_figure_and_keeps_later_ones(tmp_path: Path) -> None:
    api = Api([row(0), row(1, 9.0, is_open=True, nodes=2), row(2)], {"promoted": [7]})
    tracker = TensorBoardTracker("job", AT, str(tmp_path))
    assert [follow(api.client, "job", tracker), follow(api.client, "job", tracker)] == [3, 0]
    api.rows[1] = row(1, 4.0, nodes=3)
    assert follow(api.client, "job", tracker) == 1
    assert curve(tmp_path) == [(0, 1.0), (1, 4.0), (2, 1.0)]
    assert curve(tmp_path, "hetertrain/nodes") == [(1, 3)]


def test_all_rows_that_the_cloud_offers_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracking, "METRICS_MAX", 5)
    run_track(Api([row(v) for v in range(12)]).client, options(tmp_path, once=True))
    assert [step for step, _ in curve(tmp_path)] == list(range(12))


def test_an_outage_is_reported_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tracking, "LOOK_SECONDS", 0)
    outage = ControlError("control_unreachable", "connection refused")
    run_track(
        Api([row(1)], errors=[outage, outage, None, KeyboardInterrupt()]).client, options(tmp_path)
    )
    assert curve(tmp_path) == [(1, 1.0)]
    assert capsys.readouterr().err.count("retrying") == 1


@pytest.mark.parametrize(("problem", "once"), [("http_401", False), ("http_502", True)])
def test_a_refusal_or_a_single_run_is_not_retried(problem: str, once: bool, tmp_path: Path) -> None:
    api = Api([], errors=[ControlError(problem, ""), KeyboardInterrupt()])
    with pytest.raises(ControlError):
        run_track(api.client, options(tmp_path, once=once))


def test_a_job_created_again_registers_its_own_versions(store: Any) -> None:
    for created_at in (AT, AT, "2026-02-01T00:00:00Z"):
        restart(Api([], {"promoted": [7]}), store, created_at)
    assert len(store.search_model_versions("name = 'job'")) == 2


def test_a_deleted_experiment_is_explained(store: Any) -> None:
    running = MlflowTracker("job", AT, store.tracking_uri)
    store.delete_experiment(run_of(store).info.experiment_id)
    with pytest.raises(SettingsError, match="deleted"):
        follow(Api([row(1)]).client, "job", running)
    with pytest.raises(SettingsError, match="mlflow experiments restore"):
        restart(Api([]), store)


def test_the_install_hint_names_a_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tensorboard.summary.writer.event_file_writer", None)
    with pytest.raises(SettingsError, match=r"pip install .*'\.\[tensorboard\]'"):
        run_track(Api([]).client, options(tmp_path))


class Parameters(BaseModel):
    rate: float = 0.1
    decay: float = 0.0
    head: dict[str, Any] = {"sizes": [8, 4], "api_key": "s3cret"}
    login: SecretStr | None = None


def job_with(**parameters: Any) -> Api:
    job = {"specification": {"parameters": parameters, "seed": 2**62 + 1, "pace_steps": None}}
    return Api([row(0)], job, schema=Parameters.model_json_schema(), trained_with=dict(parameters))


def test_mlflow_keeps_the_first_parameters_and_tags_later_ones(store: Any) -> None:
    api, tracker = job_with(decay=1), MlflowTracker("job", AT, store.tracking_uri)
    for rate, steps in ((0.5, None), (0.1, 8)):
        api.job["specification"]["parameters"]["rate"] = rate
        api.job["specification"]["pace_steps"] = steps
        follow(api.client, "job", tracker)
        assert run_of(store).data.tags["hetertrain.changed.rate"] == str(rate)
    restart(api, store)
    data = run_of(store).data
    first = {"rate": "0.1", "decay": "1.0", "head.sizes": "[8, 4]", "job.pace_steps": "unset"}
    assert first.items() <= data.params.items()
    assert {key: text for key, text in data.tags.items() if "changed" in key} == {
        "hetertrain.changed.rate": "0.1",
        "hetertrain.changed.job.pace_steps": "8",
    }


def test_odd_parameters_stay_apart_and_secrets_stay_out(store: Any) -> None:
    odd = {"a(": "x" * 9000, "a)": "x" * 9001, "a_": "\0", "": "", "../" + "n" * 300: "é"}
    api = job_with(login="s3cret", hub_token="s3cret", source="s3://me:s3cret@data", **odd)
    api.job["promoted"] = [7]
    restart(api, store)
    params, (model,) = run_of(store).data.params, store.search_model_versions()
    assert len({text for key, text in params.items() if key.startswith(("a_", "_"))}) == len(odd)
    assert "s3cret" not in f"{params} {model.tags}"


def test_jobs_share_an_experiment_with_a_run_from_before_parameters(store: Any) -> None:
    place = store.create_experiment("job")
    old = store.create_run(place, tags={"hetertrain.created_at": AT}, run_name="job")
    for name, rate in 2 * (("other", 0.2), ("job", 0.3)):
        asked = Namespace(job=name, to="mlflow", at=store.tracking_uri, once=True, experiment="job")
        run_track(job_with(rate=rate).client, asked)
    assert sorted(run.data.params["rate"] for run in store.search_runs([place])) == ["0.2", "0.3"]
    assert store.get_run(old.info.run_id).data.params["rate"] == "0.3"


def test_tensorboard_has_the_hparams_with_which_this_job_began(tmp_path: Path) -> None:
    unstarted = job_with(rate=0.3)
    unstarted.job["version"] = None
    for at, api in (("earlier", job_with(rate=0.2)), (AT, unstarted), (AT, job_with())):
        follow(api.client, "job", TensorBoardTracker("job", at, str(tmp_path)))
    events = EventAccumulator(str(tmp_path / "job")).Reload()
    (content,) = events.PluginTagToContent("hparams").values()
    found = metadata.parse_session_start_info_plugin_data(content).hparams
    assert (found["rate"].number_value, found["job.seed"].string_value) == (0.1, str(2**62 + 1))


def test_the_training_loss_is_a_curve_where_it_is_known(tmp_path: Path) -> None:
    api = Api([row(0), row(1, relative_training_loss=0.5)])
    run_track(api.client, options(tmp_path, once=True))
    assert curve(tmp_path, "hetertrain/relative_training_loss") == [(1, 0.5)]


def test_tensorboard_refuses_an_experiment(tmp_path: Path) -> None:
    asked = Namespace(**vars(options(tmp_path, once=True)) | {"experiment": "all"})
    with pytest.raises(SettingsError, match="is for MLflow"):
        run_track(Api([]).client, asked)
