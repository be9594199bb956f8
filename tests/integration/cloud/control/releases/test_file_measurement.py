"""A release states the metrics of its file, and a worse or unmeasured file is not signed."""

import json
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain._export import file_figures
from hetertrain._export.check import open_session
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.console.screens import releases as screens
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.operator.releases import publishing, release_measuring
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.store.checkpoints import BEST, EVALUATED, checkpoint_path
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import note_version
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.jobs import comparisons
from tests.support.cloud.releases import PATH, create, run, signature, weights_only
from tests.support.tasks import personal_line
from tests.support.tasks.exported import exporting

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.forks_tasks
needs_sandbox = pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
SLEEP = time.sleep
LINE = f"{exporting.__name__}:Line"
FIGURES = {"file": "model.safetensors", "headline": "mae", "direction": "min", "examples": 400}
SOUND = file_figures.FileMeasurement(**FIGURES, metrics={"mae": 0.5}, before_export={"mae": 0.5})


@pytest.fixture(autouse=True)
def only_the_command_waits_for_exports(run, monkeypatch):
    """``run`` exports at each sleep, and waiting for a real export's process sleeps too."""
    del run
    monkeypatch.setattr(publishing, "time", SimpleNamespace(**vars(time)))
    monkeypatch.setattr(time, "sleep", SLEEP)


def shown(bench, name="fleet-1"):
    release = bench.client().get(f"{PATH}/{name}").json()
    return release | {"manifest": json.loads(release["manifest"])}


class SameWeights(comparisons.Rounds):
    """Each version has the weights that the task builds."""

    def _of(self, version):
        return Checkpoint(version, self._vector, self._integers)


def train(bench, **parameters):
    """Let four cars report an error of 1 for version 7."""
    enrol(bench, bench.client(), [f"car-{number}" for number in range(4)])
    rounds = SameWeights(bench)
    package = bench.client().get("/api/v1/jobs/fleet").json()["specification"]["package"]
    note_version(rounds.directory, 7, package=package, parameters=parameters)
    path = checkpoint_path(rounds.directory / EVALUATED, 7)
    rounds.play(7, {7: [1.0] * 4})
    path.parent.mkdir(exist_ok=True)
    shutil.copy(checkpoint_path(rounds.directory / BEST, 7), path)
    return rounds


@pytest.fixture
def packaged(bench, run, tmp_path, monkeypatch):
    """Create a job whose code and sample are on the operator's machine."""
    monkeypatch.setattr(comparisons, "TASK", LINE)
    monkeypatch.chdir(tmp_path)
    shutil.copy(exporting.__file__, "line.py")
    exporting.write_sample(Path("sample"))

    def packaged(flags, **parameters):
        ran = run(f"job create fleet --task line.py --skip-export {flags}")
        assert ran.code == 0, ran.err
        monkeypatch.chdir(bench.directory.parent)
        return train(bench, **parameters)

    return packaged


@pytest.fixture
def doubted(bench, weights_only, monkeypatch):
    """A job whose exports leave these files in doubt, which the cloud has no data to measure."""
    del weights_only
    doubts, plain = (
        {"model.safetensors": "its tensor is not the model's"},
        release_files.export_task,
    )

    def export(*arguments, on_doubts, **_):
        on_doubts(doubts)
        return plain(*arguments)

    def measure(*_):
        raise release_files.TaskError("evaluate returns no finite mae")

    monkeypatch.setattr(release_files, "export_task", export)
    monkeypatch.setattr(release_files, "measure_task", measure)
    assert bench.client().post("/api/v1/jobs", json=JOB).is_success
    return doubts, train(bench)


def send(bench, mae, name="fleet-1", **more):
    files = {n: file["sha256"] for n, file in shown(bench, name)["manifest"]["files"].items()}
    found = FIGURES | {"metrics": {"mae": mae}, "before_export": {"mae": 0.5}}
    body = {"files": files, "measurement": found} | more
    return bench.client().put(f"{PATH}/{name}/measurement", json=body)


@pytest.fixture
def exported(bench, doubted):
    del doubted
    create(bench.client())
    release_files.export_next(bench.plane)


@pytest.mark.slow
@needs_sandbox
def test_a_sound_int8_file_is_released_with_its_own_error(bench, run, packaged, tmp_path):
    packaged("--sample sample")
    ran = run("release create fleet")
    assert (ran.code, f"on the sample {tmp_path / 'sample'}" in ran.err) == (0, True), ran.err
    manifest, rows = shown(bench)["manifest"], np.load(tmp_path / "sample" / "rows.npy")
    file = bench.plane.files.fetch(manifest["files"]["model.onnx"]["sha256"])
    (found,) = open_session(file).run(None, {"input": rows[:, :3]})
    assert manifest["metrics"] == {"mae": pytest.approx(np.abs(found - rows[:, 3:]).mean())}
    basis = "model.onnx on a sample of 1 vehicle, 400 examples"
    assert (manifest["basis"]["mae"]["text"], manifest["caveat"]) == (basis, "")
    assert basis in ran.out
    assert str(tmp_path / "sample") not in json.dumps(shown(bench))
    assert run(f"release card fleet-1 --directory {tmp_path}").code == 0
    assert basis in (tmp_path / "fleet-1.md").read_text()
    assert basis in visit(bench, screens.ONE, name="fleet-1")


@pytest.mark.slow
@needs_sandbox
def test_a_file_that_is_calibrated_on_zeros_is_not_signed(bench, run, packaged, tmp_path):
    packaged("--set file=zeros", file="zeros")
    ran = run(f"release create fleet --sample {tmp_path / 'sample'}")
    assert (ran.code, "file_worse: model.onnx is clearly worse" in ran.err) == (11, True), ran.err
    assert "The likely cause is its quantisation" in ran.err
    assert (shown(bench)["state"], shown(bench)["publisher"]) == ("failed", None)

    Keys.here().remove("anna")
    Keys.here().add("bert")
    ran = run(f"release create fleet --sample {tmp_path / 'sample'}")
    assert ("signed its task was revoked" in ran.err, "file_unmeasured" in ran.err) == (True, True)


@pytest.mark.slow
def test_the_cloud_measures_on_its_own_data(bench, run, monkeypatch, request):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath), prepend=":")
    monkeypatch.setattr(comparisons, "TASK", LINE)
    job = {"name": "fleet", "specification": {"task": LINE}}
    assert bench.client().post("/api/v1/jobs", json=job).is_success
    train(bench)
    assert (ran := run("release create fleet")).code == 0, ran.err
    manifest = shown(bench)["manifest"]
    assert manifest["basis"]["mae"]["text"] == "model.onnx on the cloud's data, 500 examples"
    assert manifest["metrics"]["mae"] == pytest.approx(0.3 * np.sqrt(2 / np.pi), rel=0.1)


@pytest.mark.slow
def test_an_unmeasured_file_is_refused_and_does_not_block_the_next_release(bench, run, doubted):
    del doubted
    ran = run("release create fleet --if-better 0%")
    assert (ran.code, shown(bench)["state"]) == (11, "failed")
    assert [
        each for each in ("file_unmeasured", "--sample", "--shadow") if each not in ran.err
    ] == []
    assert run("release create fleet --if-better 0% --accept file_unmeasured").code == 0
    release = shown(bench, "fleet-2")
    assert [each["code"] for each in release["origin"]["accepted"]] == ["file_unmeasured"]
    stated = release["manifest"], release["origin"]
    assert [each["metrics"] for each in stated] == [{}, {}]
    assert (stated[0]["basis"], stated[1]["groups"], stated[1]["evaluation"]) == ({}, {}, None)


@pytest.mark.slow
def test_waived_metrics_do_not_clear_an_unmeasured_file(bench, run, doubted):
    del doubted
    assert "file_unmeasured" in run("release create fleet --without-metrics").err
    assert shown(bench)["state"] == "failed"
    assert run("release create fleet --without-metrics --accept file_unmeasured").code == 0
    release = shown(bench, "fleet-2")
    assert release["manifest"]["caveat"] == "released without metrics, as asked"
    assert [each["code"] for each in release["origin"]["accepted"]] == ["file_unmeasured"]


def test_waived_metrics_are_not_stated_after_a_measurement(bench, run, doubted, monkeypatch):
    del doubted
    monkeypatch.setattr(release_measuring, "_attempt", lambda *_: SOUND)
    assert run("release create fleet --without-metrics").code == 0
    assert shown(bench)["manifest"]["metrics"] == {}


@pytest.mark.slow
def test_personal_tensors_in_the_default_export_only_need_their_metrics_waived(
    bench, run, monkeypatch, request
):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath), prepend=":")
    monkeypatch.setattr(comparisons, "TASK", task := f"{personal_line.__name__}:Personal")
    job = {"name": "fleet", "specification": {"task": task}}
    assert bench.client().post("/api/v1/jobs", json=job).is_success
    train(bench)
    assert (ran := run("release create fleet --without-metrics")).code == 0, ran.err
    release = shown(bench)
    assert "model.onnx" in release["manifest"]["files"]
    assert (release["origin"]["unverified"], release["origin"]["accepted"]) == (None, [])


def claim(monkeypatch, **fields):
    """Let the cloud keep the version's metrics in each manifest, and change its origin."""

    def restated(origin, told):
        stated = {"unverified": told.unverified, "metrics": {"mae": 0.1}}
        return origin.changed(**stated | fields)

    monkeypatch.setattr(release_files, "_restated", restated)


@pytest.mark.variations
@pytest.mark.parametrize(
    ("flags", "fields", "found"),
    [
        ("", {"without_metrics": True}, SOUND),
        ("--without-metrics", {}, SOUND),
        ("--without-metrics", {"unverified": None}, None),
        ("--accept file_unmeasured", {}, None),
    ],
)
@pytest.mark.usefixtures("doubted")
def test_metrics_that_nobody_has_measured_are_not_signed(
    bench, run, monkeypatch, flags, fields, found
):
    claim(monkeypatch, **fields)
    monkeypatch.setattr(release_measuring, "_attempt", lambda *_: found)
    assert "may be compromised" in run(f"release create fleet {flags}").err
    assert shown(bench)["publisher"] is None


@pytest.mark.usefixtures("doubted")
def test_a_sample_that_goes_unused_is_named(run, monkeypatch, tmp_path):
    claim(monkeypatch, unverified=None)
    ran = run(f"release create fleet --sample {tmp_path}")
    assert (ran.code, "warning: --sample" in ran.err) == (0, True)


@pytest.mark.slow
def test_only_the_promotion_of_an_unmeasured_shadow_needs_release_metrics(bench, run, doubted):
    run("release create fleet --accept file_unmeasured")
    doubted[1].set_state("fleet-1", "complete")
    with bench.plane.database.begin() as transaction:
        job = transaction.get(Job, "fleet")
        job.specification = job.specification | {"release_metrics": ["mae"]}
    ran = run("release create fleet --shadow")
    assert (ran.code, "this shadow cannot be promoted" in ran.err) == (0, True), ran.err
    assert "figure_missing" in run("release promote fleet-2 --accept file_unmeasured").err
    assert shown(bench, "fleet-2")["state"] == "shadow"


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "--without-metrics"])
def test_an_unmeasured_shadow_is_not_promoted_before_a_comparison(bench, run, doubted, flags):
    run("release create fleet --accept file_unmeasured")
    doubted[1].set_state("fleet-1", "complete")
    assert run(f"release create fleet --shadow {flags}").code == 0
    assert shown(bench, "fleet-2")["manifest"]["metrics"] == {}
    assert "no vehicle has compared the shadow" in run("release promote fleet-2").err
    assert shown(bench, "fleet-2")["state"] == "shadow"


@pytest.mark.usefixtures("exported")
def test_the_cloud_refuses_the_signature_of_an_unmeasured_file(bench):
    client = bench.client()
    answer = client.put(f"{PATH}/fleet-1/signature", json=signature(client, "fleet-1"))
    assert (answer.status_code, "file_unmeasured" in answer.text) == (409, True)
    assert create(client)["name"] == "fleet-2"


@pytest.mark.usefixtures("exported")
def test_a_backend_measures_and_another_person_signs(bench, run):
    assert "file_unmeasured" in run("release sign fleet-1").err
    assert "other_files" in send(bench, 0.5, files={"model.safetensors": "0" * 64}).text
    assert send(bench, 0.505).is_success
    assert run("release sign fleet-1").code == 0
    assert shown(bench)["manifest"]["metrics"] == {"mae": 0.505}


@pytest.mark.usefixtures("exported")
def test_a_worse_file_that_is_accepted_states_its_own_figure(bench, run):
    assert send(bench, 2.0, accept=["file_worse"]).is_success
    assert "mae is 0.5 with the model, and 2 with" in run("release sign fleet-1").err
    assert run("release sign fleet-1 --accept file_worse").code == 0
    release = shown(bench)
    assert (release["manifest"]["metrics"], len(release["origin"]["accepted"])) == ({"mae": 2}, 1)


@pytest.mark.usefixtures("exported")
def test_a_manifest_with_other_figures_than_the_measured_ones_is_not_signed(
    bench, run, monkeypatch, tmp_path
):
    honest, better = file_figures.with_figures, SOUND.model_copy(update={"metrics": {"mae": 0.1}})
    monkeypatch.setattr(release_measuring, "_attempt", lambda *_: SOUND)
    monkeypatch.setattr(file_figures, "with_figures", lambda manifest, _: honest(manifest, better))
    assert "may be compromised" in run(f"release sign fleet-1 --sample {tmp_path}").err
    assert shown(bench)["publisher"] is None
